/** Reads the client's settings from the same environment variables as the `lockring` command. */

import fs from "node:fs";

import { DEFAULT_ENDPOINTS } from "./endpoints.js";
import type { ClientOptions } from "./options.js";
import { variable } from "./text.js";

export function readEnvironment(): { endpoints: string; options: ClientOptions } {
  const ca = readFile("LOCKRING_CACERT");
  const certFile = variable("LOCKRING_CERT");
  const keyFile = variable("LOCKRING_KEY");
  if (Boolean(certFile) !== Boolean(keyFile)) {
    throw new TypeError("LOCKRING_CERT and LOCKRING_KEY must be set together");
  }
  const token = variable("LOCKRING_TOKEN");
  const tokenFile = variable("LOCKRING_TOKEN_FILE");
  const endpoints = variable("LOCKRING_ENDPOINTS") ?? DEFAULT_ENDPOINTS;
  return { endpoints, options: { token, tokenFile, ca, certFile, keyFile } };
}

function readFile(name: string): Buffer | undefined {
  const path = variable(name);
  return path ? fs.readFileSync(path) : undefined;
}
