/**
 * A session, which waits for one lock and then holds it.
 *
 * Each lock has its own session. So two tasks of a program exclude each other, and closing the
 * session undoes everything that a request without a response may have done.
 *
 * The client counts how long the session certainly exists. This time always ends before the cluster
 * ends the session: it starts before a renewal is sent, and is 1 % shorter, because clocks drift.
 * After that, the session is lost, even if another renewal would succeed.
 */

import { debuglog } from "node:util";

import { bootTime } from "./clock.js";
import type { Answer, Cluster } from "./cluster.js";
import { LockLostError, LockTimeoutError, RefusedError, UnavailableError } from "./errors.js";
import { beginLife } from "./life.js";

const debug = debuglog("lockring");
/** When a wait has lasted this long, the client logs who holds the lock. */
const LONG_WAIT_MS = 30_000;
const DRIFT = 0.01;
/** The longest wait that the cluster accepts. */
const WAIT_MS_MAX = 86_400_000;
/** Timers stop while the machine is suspended, so the clock is read at least this often. */
const TIMER_MS_MAX = 5_000;
/** How long the client tries to close a session that is lost, or that remains after an outage. */
const CLOSE_MS_MIN = 1_000;
const CLOSE_MS_MAX = 3_600_000;

interface Renewed {
  expires_in_ms: number;
  /** Leases of the session that end earlier, because an operator has revoked them. */
  revoked?: { ends_in_ms: number; reason: string }[];
}

export interface Opened extends Renewed {
  session: string;
  ttl_ms: number;
}

interface Closed {
  released: unknown[];
  /** Whether an earlier attempt has closed the session. Then `released` is empty. */
  replayed: boolean;
}

export class Session {
  readonly name: string;
  readonly #cluster: Cluster;
  readonly #sessions: Set<Session>;
  readonly #id: string;
  readonly #ttlMs: number;
  readonly #lost = new AbortController();
  readonly #revoked = new AbortController();
  /** Resolves to a function that removes the life file. */
  readonly #life: Promise<() => void>;
  #fence?: number;
  /** When the session ends if it is not renewed, and when that is due, by `bootTime`. */
  #endsAt = 0;
  #renewsAt = 0;
  #timer?: NodeJS.Timeout;
  #closed?: Promise<void>;

  /** `sessions` contains this session until it is closed. */
  constructor(cluster: Cluster, sessions: Set<Session>, name: string, opened: Answer<Opened>) {
    this.#cluster = cluster;
    this.#sessions = sessions.add(this);
    this.name = name;
    this.#id = opened.body.session;
    this.#ttlMs = opened.body.ttl_ms;
    this.#life = beginLife(cluster.number, this.#id);
    this.#extend(opened);
    this.#tick();
  }

  /** Aborts when the session is lost. Reading this property checks the clock. */
  get signal(): AbortSignal {
    if (this.#leftMs() === 0) this.#lose("it was not renewed in time");
    return this.#lost.signal;
  }

  /** Aborts when an operator asks for the lock. */
  get revoked(): AbortSignal {
    return this.#revoked.signal;
  }

  /**
   * Waits for the lock until `endsAt`, by `performance.now()`, and returns the fence. An error
   * closes the session, because the cluster may have granted the lock nevertheless.
   */
  async acquire(settings: object, endsAt: number, cancelled?: AbortSignal): Promise<number> {
    const timer = setTimeout(() => void this.#logHolders(), LONG_WAIT_MS).unref();
    const cancel = (): void => void this.abandon(cancelled?.reason);
    cancelled?.addEventListener("abort", cancel);
    if (cancelled?.aborted) cancel();
    try {
      await this.#life;
      const waitMs = (): number => Math.max(0, Math.min(endsAt - performance.now(), WAIT_MS_MAX));
      const { body } = await this.#cluster.call<{ fence: number }>({
        method: "POST",
        path: `${lockPath(this.name)}/acquire`,
        body: () => ({ ...settings, session: this.#id, wait_ms: Math.ceil(waitMs()) }),
        once: true,
        waitMs: waitMs(),
        signal: this.signal,
      });
      this.signal.throwIfAborted();
      return (this.#fence = body.fence);
    } catch (error) {
      void this.abandon(error);
      if (isGone(error)) throw new LockLostError(error.message, { cause: error });
      if (!isHeld(error)) throw error;
      const message = `the lock "${this.name}" was not free in time: ${error.problem.detail}`;
      throw new LockTimeoutError(message, { cause: error });
    } finally {
      clearTimeout(timer);
      cancelled?.removeEventListener("abort", cancel);
    }
  }

  /** Releases the lock. Throws a `LockLostError` if it was lost before. */
  async release(): Promise<void> {
    const { signal } = this;
    if (signal.aborted) void this.abandon(signal.reason);
    signal.throwIfAborted();
    await this.#close();
  }

  /** Closes the session, and aborts `signal` unless the lock was released. This never fails. */
  async abandon(reason: unknown): Promise<void> {
    if (!this.#closed) this.#lost.abort(reason);
    await this.#close().catch(() => undefined);
  }

  #close(): Promise<void> {
    clearTimeout(this.#timer);
    return (this.#closed ??= this.#delete().finally(async () => {
      this.#sessions.delete(this);
      (await this.#life)();
    }));
  }

  /** Ends the session, and with it the lease or the wait. Tries this until its time is over. */
  async #delete(): Promise<void> {
    const call = { method: "DELETE", path: `/v1/sessions/${this.#id}`, once: true } as const;
    const timeoutMs = Math.max(this.#leftMs(), CLOSE_MS_MIN);
    try {
      const { body } = await this.#cluster.call<Closed>({ ...call, timeoutMs });
      if (body.replayed || body.released.length > 0) return;
    } catch (error) {
      if (error instanceof UnavailableError) {
        // The cluster does not count the time of an outage, so the session may exist for longer.
        const later = { ...call, timeoutMs: CLOSE_MS_MAX, background: true };
        this.#cluster.call(later).catch(() => undefined);
      }
      if (!isGone(error)) throw error;
      // `closed`: by an earlier attempt that the cluster has forgotten.
      if (["closed", "expired"].includes(`${error.problem.cause}`)) return;
    }
    throw new LockLostError(`the lock "${this.name}" was lost before its release`);
  }

  /** Milliseconds for which the session certainly exists. */
  #leftMs(): number {
    return Math.max(0, this.#endsAt - bootTime());
  }

  /** Renews the session when that is due, and notices when it is lost. */
  #tick(): void {
    clearTimeout(this.#timer);
    if (this.#closed || this.signal.aborted) return;
    if (bootTime() >= this.#renewsAt) {
      this.#renewsAt = Infinity;
      void this.#renew();
    }
    const nextMs = Math.min(this.#leftMs(), this.#renewsAt - bootTime(), TIMER_MS_MAX);
    this.#timer = setTimeout(() => this.#tick(), nextMs).unref();
  }

  async #renew(): Promise<void> {
    try {
      // This needs no key, because it does no harm to renew a session twice.
      const renewed = await this.#request<Renewed>("POST", `/v1/sessions/${this.#id}/renew`);
      // If the time is over, the holder may have stopped its work already.
      this.signal.throwIfAborted();
      this.#extend(renewed);
      await this.#check();
    } catch (error) {
      debug("the lock %j was not renewed: %s", this.name, error);
      if (isGone(error)) this.#lose(`${error.problem.detail}`);
      this.#renewsAt = bootTime() + this.#ttlMs / 24;
    }
    this.#tick();
  }

  #extend({ body, sentAt }: Answer<Renewed>): void {
    const [revoked] = body.revoked ?? [];
    const leftMs = Math.min(body.expires_in_ms, revoked?.ends_in_ms ?? Infinity);
    this.#endsAt = sentAt + leftMs * (1 - DRIFT);
    this.#renewsAt = sentAt + body.expires_in_ms / 3;
    if (!revoked) return;
    const message = `the lock "${this.name}" is revoked: ${revoked.reason}`;
    this.#revoked.abort(new LockLostError(message));
  }

  /** Notices that an operator has ended the lease, but not the session. */
  async #check(): Promise<void> {
    if (this.#fence === undefined) return;
    const path = `${lockPath(this.name)}/check?fence=${this.#fence}`;
    // The token may lack the permission to read. Then the lease counts as long as the session.
    const answer = await this.#request<{ current: boolean }>("GET", path).catch(() => undefined);
    if (answer?.body.current === false) this.#lose("an operator has broken it");
  }

  #request<Body>(method: "GET" | "POST", path: string): Promise<Answer<Body>> {
    const timeoutMs = this.#ttlMs / 6;
    return this.#cluster.call<Body>({ method, path, timeoutMs, background: true });
  }

  /** Shows programs that wait for each other. */
  async #logHolders(): Promise<void> {
    if (!debug.enabled) return;
    const lock = this.#request<{ holders: unknown[] }>("GET", lockPath(this.name));
    const holders = await lock.then(({ body }) => body.holders, String);
    debug("still waiting for the lock %j, held by %O", this.name, holders);
  }

  #lose(why: string): void {
    if (this.#closed) return;
    const error = new LockLostError(`the lock "${this.name}" is lost: ${why}`);
    this.#lost.abort(this.#revoked.signal.reason ?? error);
  }
}

export const lockPath = (name: string): string => `/v1/locks/${encodeURIComponent(name)}`;

export function isGone(error: unknown): error is RefusedError {
  return error instanceof RefusedError && error.code === "session_gone";
}

function isHeld(error: unknown): error is RefusedError {
  const codes = ["held", "wait_timeout", "delayed"];
  return error instanceof RefusedError && codes.includes(error.code);
}
