/** The one parser for endpoints, whether they come from code or from the environment. */

/** The endpoints of the local cluster that `lockring dev` starts. */
export const DEFAULT_ENDPOINTS =
  "http://127.0.0.1:7420,http://127.0.0.1:7430,http://127.0.0.1:7440";

interface Credentials {
  hasToken: boolean;
  hasTls: boolean;
}

/** Returns the endpoints in the form of `normalize`. */
export function parseEndpoints(text: string, credentials: Credentials): string[] {
  // This must precede all errors that quote an endpoint. A password can contain a separator.
  if (/[@?#]/.test(text)) {
    throw new TypeError("endpoint must not contain credentials, a query or a fragment (@, ? or #)");
  }
  const endpoints = text.replaceAll("\ufeff", "").match(/[^,\p{White_Space}]+/gu);
  if (!endpoints) throw new TypeError("at least one endpoint is required");
  return endpoints.map((endpoint) => parseEndpoint(endpoint, credentials));
}

/** Returns a URL with its scheme and host in lower case, and no default port or trailing slash. */
export function normalize(url: URL): string {
  return url.origin + url.pathname.replace(/\/+$/, "");
}

function parseEndpoint(endpoint: string, { hasToken, hasTls }: Credentials): string {
  const hasScheme = endpoint.includes("://");
  const url = URL.parse(hasScheme ? endpoint : `${hasTls ? "https" : "http"}://${endpoint}`);
  const hasHost = url && /^([\w.-]+|\[.*\])$/.test(url.hostname) && url.port !== "0";
  if (!hasHost || !["http:", "https:"].includes(url.protocol)) {
    throw new TypeError(`endpoint must be [http[s]://]HOST[:PORT][/PATH], got ${endpoint}`);
  }
  if (/\/v1\/*$/.test(url.pathname)) {
    throw new TypeError(`endpoint ${endpoint} must not end with /v1, which the client adds`);
  }

  if (url.protocol === "http:" && hasTls) {
    throw new TypeError(
      `endpoint ${endpoint} is not encrypted, but TLS is configured; use https://`,
    );
  }
  const isLoopback = /^(localhost|127(\.\d+){3}|\[::1\])$/.test(url.hostname);
  if (url.protocol === "http:" && hasToken && !hasScheme && !isLoopback) {
    throw new TypeError(
      `endpoint ${endpoint} needs a scheme; use https://${endpoint}, or http://${endpoint} to ` +
        "send the access token unencrypted",
    );
  }
  return normalize(url);
}
