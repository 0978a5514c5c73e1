/** The settings of clients and locks. */

export interface ClientOptions {
  /** The access token, if the cluster requires one. White space around it is ignored. */
  token?: string;
  /** The path of a file with the access token. The file can change while the client runs. */
  tokenFile?: string;
  /** The CA certificate of the nodes (PEM), for https://. Default: the roots of Node.js. */
  ca?: string | Buffer;
  /** The certificate of this client (PEM), if the nodes or a proxy require one. */
  cert?: string | Buffer;
  /** The private key of `cert` (PEM). */
  key?: string | Buffer;
  /** @internal `LOCKRING_CERT`, which is read for each new connection. */
  certFile?: string;
  /** @internal `LOCKRING_KEY`. */
  keyFile?: string;
  /** Logs that renewals fail, or that a lock is lost. Default: `process.emitWarning`. */
  onWarning?: (message: string) => void;
}

export interface LockOptions {
  /** How long to wait for the lock. 0: do not wait. Default: without a limit. */
  waitMs?: number;
  /** Cancels the wait. It has no effect on a lock that was acquired. */
  signal?: AbortSignal;
  /** Who can hold the lock at the same time. Each holder takes some `permits` `of` all. */
  mode?: "exclusive" | "shared" | { permits: number; of: number };
  /** How long others wait for the lock if this machine dies. Default: 10 s. */
  ttlMs?: number;
  /** How long nobody gets the lock after it was lost instead of released. Default: 0. */
  lockDelayMs?: number;
  /** The lock is lost after this time, even if it is renewed. Default: without a limit. */
  maxHoldMs?: number;
  /** Shown to others. Default: the host name and the process id. */
  owner?: string;
  /** A text that is shown to others, such as the address of a leader. */
  value?: string;
}

export const LOCK_OPTIONS: (keyof LockOptions)[] = [
  "waitMs",
  "signal",
  "mode",
  "ttlMs",
  "lockDelayMs",
  "maxHoldMs",
  "owner",
  "value",
];

export interface ReleaseOptions {
  /**
   * For a job that runs once per period: nobody gets the lock until this time has passed since it
   * was granted. Omit it if the job has failed, so that it can be repeated at once.
   */
  oncePerMs?: number;
}

/** Without a compiler, another value in the place of the options would be ignored. */
export function checkOptions(options: unknown): void {
  const type = Object.prototype.toString.call(options).slice("[object ".length, -1);
  if (type !== "Object") throw new TypeError(`the options must be a plain object, got ${type}`);
}

export function checkKeys(options: object, known: string[]): void {
  const unknown = Object.keys(options).find((key) => !known.includes(key));
  if (unknown === undefined) return;
  throw new TypeError(`unknown option "${unknown}"; the options are: ${known.join(", ")}`);
}

export function checkString(what: string, value: unknown): void {
  if (typeof value === "string") return;
  throw new TypeError(`${what} must be a string, got ${typeof value}`);
}
