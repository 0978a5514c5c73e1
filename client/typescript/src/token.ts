/** Provides the client's access token, either as a fixed string or from a file. */

import { resolve } from "node:path";

import { readSecret } from "./secrets.js";
import { clean } from "./text.js";

/**
 * Returns a function that provides the current access token, if any. A token file is read again on
 * each call.
 */
export function tokenSource(token?: string, file?: string): () => string | undefined {
  if (file === undefined) {
    const fixed = token === undefined ? undefined : parse(token);
    return () => fixed;
  }
  if (token !== undefined) throw new TypeError("set either token or tokenFile, not both");

  // Resolve the path now, because the application may change its working directory later.
  const path = resolve(file);
  let last = parse(readSecret("the access token file", path));
  return () => {
    try {
      last = parse(readSecret("the access token file", path));
    } catch {
      // The file can be missing or empty while it is being replaced. Keep using the last token.
    }
    return last;
  };
}

function parse(text: string): string {
  const token = clean(text);
  if (/^[!-~]+$/.test(token)) return token;
  throw new TypeError(
    "the access token must be non-empty and contain only visible ASCII characters",
  );
}
