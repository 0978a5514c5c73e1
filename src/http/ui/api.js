// Calls the API of the node that served this page.

const TIMEOUT_MS = 5000;

/** The node is unreachable, or did not respond within the timeout. */
export class NoAnswer extends Error {}
/**
 * The request lacks a valid access token or a permission, or the node rejects this page's host
 * name.
 */
export class Denied extends Error {}

export const get = async (path) => {
  const call = `GET ${path.split("?")[0]}`;
  const token = sessionStorage.getItem("token");
  const headers = token ? { authorization: `Bearer ${token}` } : {};
  const signal = AbortSignal.timeout(TIMEOUT_MS);
  const response = await fetch(path, { headers, signal, cache: "no-store" }).catch(() => {
    throw new NoAnswer(`${call} failed: no response from the node`);
  });
  if (response.ok) return response;
  // No message is needed, because the login form already states that an access token is required.
  if (response.status === 401 && !token) throw new Denied("");
  if (response.status === 401) throw new Denied("The access token is not valid.");
  const problem = await response.json().catch(() => ({}));
  const isFromProxy = response.status >= 500 && !problem.detail;
  if (isFromProxy) throw new NoAnswer(`${call} failed with status ${response.status}`);
  const why = problem.detail || problem.title || response.statusText;
  if (response.status === 403) throw new Denied(why);
  throw new Error(`${call} failed with status ${response.status}: ${why}`);
};

/**
 * Whether the browser would resolve `name` as a relative path segment, and so request a different
 * resource. Percent-encoding the dots does not prevent this.
 */
export const isDotSegment = (name) => name === "." || name === "..";
/** Encodes a name as one segment of a path. Throws an error if that is impossible. */
export const segment = (name) => {
  if (!isDotSegment(name)) return encodeURIComponent(name);
  throw new Error(`The dashboard cannot show "${name}", because browsers remove this name from ` +
    "URL paths. Use the lockring command instead.");
};

/** Sends a GET request and parses the JSON response. Parameters with a falsy value are omitted. */
export const read = async (path, parameters = {}) => {
  const given = Object.entries(parameters).filter(([, value]) => value);
  const query = given.map(([name, value]) => `${name}=${encodeURIComponent(value)}`).join("&");
  return (await get(query ? `${path}?${query}` : path)).json();
};
