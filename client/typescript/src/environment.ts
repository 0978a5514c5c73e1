/** Reads the client's settings from the same environment variables as the `lockring` command. */

import fs from "node:fs";

import type { ClientOptions } from "./options.js";
import { rejectSecrets } from "./secrets.js";
import { variable } from "./text.js";

/** The endpoints of the local cluster that `lockring dev` starts. */
export const DEFAULT_ENDPOINTS =
  "http://127.0.0.1:7420,http://127.0.0.1:7430,http://127.0.0.1:7440";

export function readEnvironment(): { endpoints: string[]; options: ClientOptions } {
  const ca = readFile("LOCKRING_CACERT");
  const certFile = variable("LOCKRING_CERT");
  const keyFile = variable("LOCKRING_KEY");
  if (Boolean(certFile) !== Boolean(keyFile)) {
    throw new TypeError("LOCKRING_CERT and LOCKRING_KEY must be set together");
  }
  const token = variable("LOCKRING_TOKEN");
  const tokenFile = variable("LOCKRING_TOKEN_FILE");
  const withScheme = (endpoint: string): string => {
    if (endpoint.includes("://")) return endpoint;
    if (ca || certFile) return `https://${endpoint}`;
    const url = `http://${endpoint}`;
    if (!(token || tokenFile) || isLoopback(url)) return url;
    throw new TypeError(
      `endpoint ${endpoint} needs a scheme; use https://${endpoint}, or ${url} to send the ` +
        "access token unencrypted",
    );
  };
  const list = variable("LOCKRING_ENDPOINTS") ?? DEFAULT_ENDPOINTS;
  rejectSecrets(list);
  const endpoints = list.split(/[,\s]/).filter(Boolean).map(withScheme);
  return { endpoints, options: { token, tokenFile, ca, certFile, keyFile } };
}

function isLoopback(url: string): boolean {
  return URL.canParse(url) && /^(localhost|127(\.\d+){3}|\[::1\])$/.test(new URL(url).hostname);
}

function readFile(name: string): Buffer | undefined {
  const path = variable(name);
  return path ? fs.readFileSync(path) : undefined;
}
