/** Builds the client's TLS context, and reloads the client certificate when its files change. */

import { createPrivateKey, X509Certificate } from "node:crypto";
import { resolve } from "node:path";
import { createSecureContext, type SecureContext } from "node:tls";

import type { ClientOptions } from "./options.js";
import { readSecret } from "./secrets.js";
import { clean } from "./text.js";

/** Returns the TLS context to use for a new connection. */
export type Certificates = () => SecureContext;

/** Returns the source of TLS contexts, or `undefined` if `options` contains no TLS settings. */
export function certificateSource(options: ClientOptions): Certificates | undefined {
  const { ca, cert, key, certFile, keyFile } = options;
  // Resolve the paths now, because the application may change its working directory later.
  if (certFile && keyFile) return followFiles(ca, resolve(certFile), resolve(keyFile));
  if (!ca && !cert && !key) return undefined;

  const fixed = createContext({ ca, cert, key });
  return () => fixed;
}

/** Creates a context in which an intermediate certificate can be the only CA. */
function createContext(pems: Pick<ClientOptions, "ca" | "cert" | "key">): SecureContext {
  // Node.js also accepts arrays.
  const [ca, cert, key] = [pems.ca, pems.cert, pems.key].map((pem) =>
    pem && !Array.isArray(pem) ? `${clean(pem)}\n` : pem,
  );
  // Node.js ignores text that is not a certificate, and would then trust no node.
  if (typeof ca === "string" && !/-----BEGIN [A-Z0-9 ]*CERTIFICATE-----/.test(ca)) {
    throw new TypeError("the CA (LOCKRING_CACERT or ca) contains no certificate in PEM format");
  }
  return createSecureContext({ ca, cert, key, allowPartialTrustChain: true });
}

function followFiles(ca: ClientOptions["ca"], certFile: string, keyFile: string): Certificates {
  let last: { cert: string; key: string; context: SecureContext };
  const load = (): void => {
    const cert = readSecret("the file in LOCKRING_CERT", certFile);
    const key = readSecret("the file in LOCKRING_KEY", keyFile);
    if (cert === last?.cert && key === last.key) return;

    // Check the pair explicitly: `createSecureContext` accepts an empty file, and a key whose
    // algorithm differs from the certificate's.
    if (!new X509Certificate(cert).checkPrivateKey(createPrivateKey(key))) {
      throw new TypeError(`${keyFile} does not match the certificate ${certFile}`);
    }
    last = { cert, key, context: createContext({ ca, cert, key }) };
  };

  load();
  return () => {
    try {
      load();
    } catch {
      // The two files are not replaced atomically, so they can be missing or mismatched during a
      // rotation. Keep using the last valid pair.
    }
    return last.context;
  };
}
