/** The `Client` class, which is the entry point of the public API. */

import { Acquisition, type Kind } from "./acquisition.js";
import { certificateSource } from "./certificates.js";
import { Cluster } from "./cluster.js";
import { DEFAULT_ENDPOINTS, parseEndpoints } from "./endpoints.js";
import { readEnvironment } from "./environment.js";
import { ClientClosedError } from "./errors.js";
import { Liveness } from "./liveness.js";
import { Lock } from "./lock.js";
import { type Holder, observe, readHolders } from "./observer.js";
import { checkKeys, checkOptions, checkString, LOCK_OPTIONS } from "./options.js";
import type { ClientOptions, LockOptions } from "./options.js";
import { Renewer } from "./renewer.js";
import { Ring } from "./ring/ring.js";
import type { Context } from "./session.js";
import { tokenSource } from "./token.js";

const ANY_LOCKS_MAX = 128;

const emitWarning = (message: string): void => process.emitWarning(message, "LockringWarning");

/** A client for a lockring cluster. One client is enough for each process or worker thread. */
export class Client {
  readonly #context: Context;
  readonly #closed = new AbortController();

  /**
   * Creates a client from the same environment variables that the `lockring` command reads:
   * `LOCKRING_ENDPOINTS`, `LOCKRING_TOKEN` or `LOCKRING_TOKEN_FILE`, `LOCKRING_CACERT`,
   * `LOCKRING_CERT` and `LOCKRING_KEY`. If `LOCKRING_ENDPOINTS` is not set, the client connects to
   * the local cluster of `lockring dev`.
   */
  static fromEnv({ onWarning }: Pick<ClientOptions, "onWarning"> = {}): Client {
    const { endpoints, options } = readEnvironment();
    return new Client(endpoints, { ...options, onWarning });
  }

  /**
   * Creates a client. Connections are opened when they are first needed.
   *
   * `endpoints` is an array of API URLs, or a string like that in `LOCKRING_ENDPOINTS`. List all
   * nodes, or a load balancer. A URL can include a path, such as `https://gateway/lockring`. The
   * default is the local cluster of `lockring dev`.
   */
  constructor(endpoints: string | string[] = DEFAULT_ENDPOINTS, options: ClientOptions = {}) {
    checkOptions(options);
    const { onWarning = emitWarning } = options;
    const token = tokenSource(options.token, options.tokenFile);
    const certificates = certificateSource(options);
    const urls = parseEndpoints([endpoints].flat().join(), {
      hasToken: token() !== undefined,
      hasTls: certificates !== undefined,
    });
    // Call `onWarning` asynchronously, so that an exception in it cannot interrupt a renewal.
    const warn = (message: string): void => void Promise.resolve(message).then(onWarning);
    const cluster = new Cluster(urls, token, certificates, this.#closed.signal, warn);
    const renewer = new Renewer(cluster, warn);
    const liveness = new Liveness(cluster);
    this.#context = { cluster, renewer, liveness, sessions: new Set(), warn };
  }

  /**
   * Acquires a lock, waiting until it is free. The client then renews the lock in the background
   * until it is released.
   *
   * Throws a `LockTimeoutError` if the lock is not free within `waitMs`. If `signal` aborts, throws
   * the signal's reason.
   *
   * During an outage, or while a quota is exhausted, the call retries and then throws an
   * `UnavailableError`, usually 10 s after `waitMs` has elapsed. Without `waitMs`, the call retries
   * indefinitely, unless no node has ever responded to this client. In that case, the endpoints are
   * probably wrong, and the call throws an `UnavailableError` after 10 s.
   */
  lock(name: string, options: LockOptions = {}): Promise<Lock> {
    return this.#acquire("lock", [name], options);
  }

  /**
   * Like `lock`, but acquires up to 128 locks, which are released together and lost together.
   * Duplicate names are merged, except with permits, where they are an error.
   *
   * If the locks are not all free, the client waits for them one at a time in name order, so
   * callers that list the same locks in different orders cannot deadlock.
   */
  lockAll(names: readonly string[], options: Omit<LockOptions, "value"> = {}): Promise<Lock> {
    return this.#acquire("lock", names, options);
  }

  /**
   * Like `lock`, but acquires exactly one of up to 128 locks, exclusively. The caller gets the
   * first lock in `names` that is free, or else waits for all of them and gets the first that
   * becomes free. `Lock.name` is that lock.
   */
  lockAny(names: readonly string[], options: Omit<LockOptions, "mode"> = {}): Promise<Lock> {
    return this.#acquire("any", names, options);
  }

  /**
   * Waits until this caller is the leader of an election. An election is a lock, and the holder of
   * the lock is the leader. Observers see `value`, which is typically the leader's address.
   *
   * Unlike `lock`, a campaign keeps waiting if an operator terminates its session.
   */
  async campaign(
    election: string,
    value?: string,
    options: Omit<LockOptions, "value"> = {},
  ): Promise<Lock> {
    if (value !== undefined) checkString("the value", value);
    checkOptions(options);
    if ("value" in options) throw new TypeError("pass the value as the second argument");

    return this.#acquire("campaign", [election], { ...options, value });
  }

  /**
   * Yields the current leader of an election, and then each change of leader. Yields `null` if
   * there is no leader. If leaders change in quick succession, some of them can be skipped.
   *
   * During an outage, the observer keeps retrying, like a call to `lock` without `waitMs`. If
   * `signal` aborts, the generator throws the signal's reason.
   */
  observe(
    election: string,
    options: { signal?: AbortSignal } = {},
  ): AsyncGenerator<Holder | null, void> {
    checkString("the name", election);
    checkOptions(options);
    return observe(this.#context.cluster, election, options.signal);
  }

  /** Returns the current holders of a lock. The holder of an election's lock is the leader. */
  holders(name: string): Promise<Holder[]> {
    return readHolders(this.#context.cluster, name);
  }

  /**
   * Fetches a local copy of a ring, and keeps the copy up to date until the ring or the client is
   * closed. The ring does not need to have members yet.
   *
   * @experimental The ring API can change in any 0.1.x release.
   */
  followRing(name: string): Promise<Ring> {
    return Ring.follow(this.#context, name);
  }

  /**
   * Closes the client, and completes the saves and releases in progress. Call this before
   * `process.exit()`.
   *
   * A lock that is still held is reported as lost and is no longer renewed. Other clients can
   * acquire it once it is released or expires.
   *
   * Calls that are waiting for a lock, and all later calls, throw a `ClientClosedError`. Ring
   * members leave their rings without handing off their slots.
   *
   * During an outage, `close` stops waiting after 10 s and emits a warning. The locks then remain
   * held until their TTL expires. A save that fails causes a warning too.
   */
  async close(): Promise<void> {
    const { cluster, liveness, sessions } = this.#context;
    const reason = new ClientClosedError("the client is closed");
    this.#closed.abort(reason);

    const abandoned = Promise.all([...sessions].map((session) => session.onClientClosed(reason)));
    await cluster.close(abandoned.then());
    await liveness.deleteIfUnused();
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.close();
  }

  async #acquire(kind: Kind, names: readonly string[], options: LockOptions): Promise<Lock> {
    if (!Array.isArray(names)) throw new TypeError(`names must be an array, got ${typeof names}`);
    for (const name of names) checkString("the name", name);
    checkOptions(options);
    checkKeys(options, LOCK_OPTIONS);
    if (typeof options.mode === "object" && new Set(names).size < names.length) {
      throw new TypeError(
        `a semaphore must not be listed twice, got ${names.join(", ")}; raise mode.permits instead`,
      );
    }

    const isExclusive = (options.mode ?? "exclusive") === "exclusive";
    if (kind === "any") {
      if (!isExclusive) throw new TypeError("lockAny is exclusive; remove the option mode");
      const { size } = new Set(names);
      if (size === 0 || size > ANY_LOCKS_MAX) {
        throw new RangeError(`names must have 1 to ${ANY_LOCKS_MAX} locks, got ${size}`);
      }
    }

    const [first] = names;
    const session = await new Acquisition(this.#context, kind, names, options).run();
    const [name] = kind === "any" ? session.fences.keys() : [first];
    return new Lock(name, session, isExclusive);
  }
}
