/** Keeps secrets out of errors. */

import fs from "node:fs";

import { clean } from "./text.js";

/** Reads and cleans a file. An error omits the path, which by mistake may be the secret itself. */
export function readSecret(what: string, path: string): string {
  try {
    return clean(fs.readFileSync(path));
  } catch (error) {
    const { code } = error as NodeJS.ErrnoException;
    throw Object.assign(new Error(`cannot read ${what}: ${code}`), { code });
  }
}
