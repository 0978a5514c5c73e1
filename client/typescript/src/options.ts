/** The option types of the public API, and their validation at run time. */

/** Options for the `Client` constructor. */
export interface ClientOptions {
  /** The access token, if the cluster requires one. Surrounding whitespace is ignored. */
  token?: string;
  /** The path of a file that contains the access token. The file can be replaced at run time. */
  tokenFile?: string;
  /**
   * The CA certificate (PEM) for verifying `https://` endpoints. Default: the root certificates
   * that Node.js trusts.
   */
  ca?: string | Buffer;
  /** The client certificate (PEM) for mTLS, if the nodes or a proxy require one. */
  cert?: string | Buffer;
  /** The private key of `cert` (PEM). */
  key?: string | Buffer;
  /** @internal The path in `LOCKRING_CERT`. The file is read for each new connection. */
  certFile?: string;
  /** @internal The path in `LOCKRING_KEY`. The file is read for each new connection. */
  keyFile?: string;
  /**
   * Called with each warning, for example when renewals start to fail or a lock is lost. Default:
   * `process.emitWarning`.
   */
  onWarning?: (message: string) => void;
}

/** Options for acquiring a lock. All durations are in milliseconds. */
export interface LockOptions {
  /** How long to wait for the lock. With 0, the call does not wait. Default: no limit. */
  waitMs?: number;
  /** Cancels the wait. Aborting the signal has no effect once the lock has been acquired. */
  signal?: AbortSignal;
  /**
   * The lock mode. `"exclusive"` allows one holder, and `"shared"` allows multiple holders but no
   * exclusive holder. `{ permits: k, of: n }` treats the lock as a semaphore and acquires k of its
   * n permits. Default: `"exclusive"`.
   */
  mode?: "exclusive" | "shared" | { permits: number; of: number };
  /**
   * The TTL: how long the lock lasts without a renewal, and therefore how long other clients wait
   * for the lock if this host fails. Default: 10 s.
   */
  ttlMs?: number;
  /** How long the lock cannot be acquired after it is lost rather than released. Default: 0. */
  lockDelayMs?: number;
  /** The maximum hold time, after which the lock is lost despite renewals. Default: no limit. */
  maxHoldMs?: number;
  /** A label for the holder, shown to other clients. Default: the hostname and the process ID. */
  owner?: string;
  /** A string that other clients can read, such as the address of a leader. */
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

/** Options for `Lock.release`. */
export interface ReleaseOptions {
  /**
   * For a job that runs once per period: the lock cannot be acquired again until this many
   * milliseconds have passed since it was granted. Omit this option if the job has failed, so that
   * the job can be retried immediately.
   */
  oncePerMs?: number;
}

/** Options for `Lock.save` and `Lock.clearCheckpoint`. */
export interface SaveOptions {
  /** Selects one of the locks of `lockAll`. Default: `Lock.name`. */
  name?: string;
  /** Stops waiting for the write, which may still take effect. */
  signal?: AbortSignal;
}

/**
 * Throws unless `options` is a plain object. In JavaScript without type checking, a different value
 * passed in place of the options, such as a number, would otherwise be silently ignored.
 */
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
