/** Keeps secrets out of errors. */

import fs from "node:fs";

import { clean } from "./text.js";

/** Must precede all errors that quote an endpoint. A password can contain a comma. */
export function rejectSecrets(endpoints: string): void {
  if (!/[@?#]/.test(endpoints)) return;
  throw new TypeError("endpoint must not contain credentials, a query or a fragment (@, ? or #)");
}

/** Reads and cleans a file. An error omits the path, which by mistake may be the secret itself. */
export function readSecret(what: string, path: string): string {
  try {
    return clean(fs.readFileSync(path));
  } catch (error) {
    const { code } = error as NodeJS.ErrnoException;
    throw Object.assign(new Error(`cannot read ${what}: ${code}`), { code });
  }
}
