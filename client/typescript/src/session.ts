/**
 * The client-side state of a session that waits for locks and then holds them.
 *
 * Each acquisition has its own session. As a result, two tasks in the same process exclude each
 * other, and closing the session undoes anything that a request without a response may have done.
 * If no request can still be in flight, the next acquisition may reuse the session ID (see
 * `pool.ts`).
 *
 * The client tracks a local deadline for the session, which always passes before the session
 * expires in the cluster: the TTL is counted from before the renewal was sent, and is reduced by 1%
 * to allow for clock drift. Once the local deadline has passed, the session is treated as lost,
 * even if a later renewal would succeed.
 */

import { isDeepStrictEqual } from "node:util";

import { bootTime, checkAt } from "./clock.js";
import { type Call, type Cluster, isRefused, lockPath, type Response } from "./cluster.js";
import { LockLostError, LockReleasedError, LockRevokedError, UnavailableError } from "./errors.js";
import type { Liveness } from "./liveness.js";
import type { SessionPool, UnusedSession } from "./pool.js";
import type { Grant, LeaseCheck, Renewable, Renewal, Renewer } from "./renewer.js";
import { clearTimeout, setTimeout } from "./timers.js";
import { TIMER_MS_MAX } from "./waiting.js";

/** The fraction that is subtracted from durations to allow for clock drift. */
const DRIFT = 0.01;
/** The minimum time for which a release is retried, even if the local deadline has passed. */
const CLOSE_MS_MIN = 1_000;
/** How long the client keeps trying to close a session in the background during an outage. */
const CLOSE_MS_MAX = 3_600_000;
/** The maximum number of leases that the response to closing a session lists. */
const LISTED_MAX = 100;

/** The components that all sessions of a client share. */
export interface Context {
  cluster: Cluster;
  renewer: Renewer;
  liveness: Liveness;
  pool: SessionPool;
  /** The sessions that are neither closed nor idle. */
  sessions: Set<Pick<Session, "onClientClosed">>;
  warn: (message: string) => void;
}

export interface OpenResponse {
  session: string;
  ttl_ms: number;
  expires_in_ms: number;
}

interface CloseResponse {
  released: unknown[];
  /** Whether an earlier attempt had already closed the session. If so, `released` is empty. */
  replayed: boolean;
}

export class Session implements Renewable {
  readonly id: string;
  readonly ttlMs: number;
  /** A description of the session's locks, for warnings and error messages. */
  readonly label: string;
  /** The fencing token of each granted lock, by lock name. */
  readonly fences = new Map<string, number>();
  /** The permit index of each lease that has exactly one permit, by lock name. */
  readonly indexes = new Map<string, number>();
  /**
   * Whether the locks have been handed to the application. Until then, a lost session causes no
   * warning, and is closed without `gave_up`.
   */
  isHeld = false;
  /**
   * Whether the session was reused from the idle pool and is not yet known to be alive. The flag is
   * cleared when an acquire request is rejected with `held` or `delayed`, because these errors
   * prove that the session is alive.
   */
  mayHaveEndedWhileIdle = false;
  /** Why the session ended in the cluster, if a response has reported the cause. */
  cause?: unknown;
  readonly #context: Context;
  readonly #key: string;
  /** See `UnusedSession.released`. */
  readonly #released: number;
  readonly #ended = new AbortController();
  readonly #revoked = new AbortController();
  /** The local deadline, as a `bootTime` value. Each successful renewal extends it. */
  #expiresAt: number;
  /**
   * The earliest deadline that renewals cannot extend, set by `maxHoldMs` or by a revocation, and
   * the error to report when that deadline passes.
   */
  #hardDeadline?: { endsAt: number; error: LockLostError };
  #timer?: NodeJS.Timeout;
  #isLost = false;
  /**
   * Whether the session may return to the idle pool. This requires that the session is for a single
   * lock, and that each request received a final response on its first attempt. Otherwise, a
   * delayed copy of a request could still arrive and acquire a lock that nobody would release.
   */
  #isReusable: boolean;
  #closed?: Promise<void>;
  /** The lock that a request is waiting for, and the function that ends the wait with a grant. */
  #awaited?: { lock: string; mode: unknown; grant: (response: Response<Grant>) => void };

  constructor(context: Context, names: string[], unused: UnusedSession) {
    const { id, key, ttlMs, expiresAt } = unused;
    this.#released = unused.released;
    this.id = id;
    this.ttlMs = ttlMs;
    this.label = `the lock "${names.join('" + "')}"`;
    this.#context = context;
    this.#key = key;
    this.#expiresAt = expiresAt;
    this.#isReusable = names.length === 1;
    context.sessions.add(this);
    // Invert `localDeadline` to find the time at which the current TTL started.
    context.renewer.add(this, expiresAt - ttlMs * (1 - DRIFT));
    this.#watchClock();
  }

  get leases(): number {
    return this.fences.size;
  }

  get check(): LeaseCheck {
    const held = Array.from(this.fences, ([lock, fence]) => ({ lock, fence }));
    return { held, awaited: this.#awaited?.lock };
  }

  /** Aborts when the session is lost or released. Reading it also checks the local deadline. */
  get signal(): AbortSignal {
    if (bootTime() >= this.#endsAt) {
      const hardDeadline =
        this.#hardDeadline?.endsAt === this.#endsAt ? this.#hardDeadline : undefined;
      this.#lose(
        hardDeadline?.error ?? this.#lostError("the session could not be renewed within its TTL"),
      );
    }
    return this.#ended.signal;
  }

  /** Aborts when an operator revokes one of the session's locks. */
  get revoked(): AbortSignal {
    return this.#revoked.signal;
  }

  get #endsAt(): number {
    return Math.min(this.#expiresAt, this.#hardDeadline?.endsAt ?? Infinity);
  }

  /** Sends an acquire or release request, and tracks whether the session remains reusable. */
  call<Body>(call: Call): Promise<Response<Body>> {
    const onFailure = (error: unknown): void => {
      this.#isReusable &&= isRefused(error, "held", "delayed");
      if (isRefused(error, "held", "delayed")) this.mayHaveEndedWhileIdle = false;
      if (isRefused(error, "session_gone")) this.cause = error.problem.cause;
    };
    return this.#context.cluster.call<Body>({ ...call, once: true, onFailure });
  }

  /**
   * Sends a request that waits for `lock`. Returns its response, or the grant if a renewal reports
   * that first. The request may get stuck at a frozen node, which the health probes cannot detect
   * behind a load balancer.
   */
  waitFor(lock: string, mode: unknown, call: Call): Promise<Response<Grant>> {
    const granted = new AbortController();
    return new Promise<Response<Grant>>((resolve, reject) => {
      const grant = (response: Response<Grant>): void => {
        this.#isReusable = false;
        resolve(response);
        granted.abort();
      };
      this.#awaited = { lock, mode, grant };
      const signals = [...(call.signals ?? []), granted.signal];
      this.call<Grant>({ ...call, signals }).then(resolve, reject);
    }).finally(() => (this.#awaited = undefined));
  }

  onRenewal(renewal: Renewal, sentAt: number): void {
    this.cause ??= renewal.cause;
    const expiresAt = Math.max(this.#expiresAt, localDeadline(sentAt, renewal.expires_in_ms));
    // A response that arrives during the release still extends the deadline, which the next
    // acquisition inherits. Otherwise, a session whose locks are held only briefly would never be
    // renewed.
    if (this.#closed && !renewal.cause) this.#expiresAt = expiresAt;
    // A loss is final even if this renewal succeeded: the holder may already have stopped its work.
    if (this.signal.aborted) return;
    if (renewal.cause) return this.#lose(this.#lostError(`the session ended: ${renewal.cause}`));
    if (renewal.missing?.length) {
      const reason = "the lease no longer exists, usually because an operator broke the lock";
      return this.#lose(this.#lostError(reason));
    }

    this.#expiresAt = expiresAt;
    for (const { lock, reason, ends_in_ms } of renewal.revoked ?? []) {
      const endsAt = localDeadline(sentAt, ends_in_ms);
      const deadline = new Date(Date.now() + endsAt - bootTime());
      const error = new LockRevokedError(lock, reason, deadline);
      this.#shorten(endsAt, error);
      this.#revoked.abort(error);
    }
    const { granted } = renewal;
    if (!granted || granted.lock !== this.#awaited?.lock) return;
    // A restore can bring back a lease or a queued request of an earlier acquisition.
    if (isDeepStrictEqual(granted.mode, this.#awaited.mode) && granted.fence > this.#released) {
      this.#awaited.grant({ status: 200, body: granted, sentAt });
    }
  }

  /** Records a lease from the response to an acquire request. */
  add(lock: string, { fence, index }: { fence: number; index?: number | null }): void {
    this.fences.set(lock, fence);
    if (index != null) this.indexes.set(lock, index);
    if (fence <= this.#released) {
      this.#lose(this.#lostError("a restore brought back a lease that had been released"));
    }
  }

  /** Records that a lease reaches its maximum hold time `ms` after `sentAt`. */
  limitHold(sentAt: number, ms: number): void {
    this.#shorten(
      localDeadline(sentAt, ms),
      this.#lostError("the lease reached its maximum hold time"),
    );
  }

  /** Releases the locks. Throws a `LockLostError` if the locks had already been lost. */
  async release(oncePerMs?: number): Promise<void> {
    const { signal } = this;
    if (signal.aborted && !(signal.reason instanceof LockReleasedError)) {
      const abandoned = this.abandon(signal.reason);
      // `Client.close` no longer waits for this release, and the process is probably about to exit.
      if (this.#context.cluster.closed.aborted) await abandoned;
      throw signal.reason;
    }
    const closed = this.#close(oncePerMs);
    // `#close` has not sent its request yet, so the signal aborts before the lock is free. An abort
    // listener that calls `release` again waits for the same `#closed` promise.
    this.#ended.abort(new LockReleasedError(`${this.label} was released`));
    await closed;
  }

  /** Aborts `signal` with `reason` and closes the session. Never rejects. */
  async abandon(reason: unknown): Promise<void> {
    this.#isReusable = false;
    if (!this.signal.aborted) this.#ended.abort(reason);
    await this.#close().catch(() => undefined);
  }

  /** Closes the session, unless its holder may still be working. Never rejects. */
  async onClientClosed(reason: unknown): Promise<void> {
    if (this.isHeld && !this.#closed) {
      this.#lose(
        new LockLostError(`${this.label} was lost: the client is closed`, { cause: reason }),
      );
    }
    // An abort listener may have released the lock.
    if (!this.isHeld || this.#closed) await this.abandon(reason);
  }

  /**
   * Called when the session's `Lock` has been garbage collected. The locks are not released,
   * because a `Lock` can be collected after its last use while the protected work is still running.
   */
  onCollected(): void {
    const { signal } = this;
    // If the lock is lost, the application can no longer release it. Clean up one TTL after the
    // loss, when the session has had time to expire in the cluster.
    const closeLater = (): void => {
      const close = (): void => void this.abandon(signal.reason);
      setTimeout(close, Math.min(this.ttlMs, TIMER_MS_MAX)).unref();
    };
    if (signal.aborted) return closeLater();
    signal.addEventListener("abort", closeLater);
    this.#context.warn(
      `${this.label} was garbage collected; it is renewed until the client is closed`,
    );
  }

  #shorten(endsAt: number, error: LockLostError): void {
    if (this.#hardDeadline && this.#hardDeadline.endsAt <= endsAt) return;
    this.#hardDeadline = { endsAt, error };
    this.#watchClock();
  }

  #watchClock(): void {
    clearTimeout(this.#timer);
    if (this.#closed || this.signal.aborted) return;
    this.#timer = checkAt(this.#endsAt, () => this.#watchClock());
  }

  #lostError(reason: string): LockLostError {
    return new LockLostError(`${this.label} was lost: ${reason}`);
  }

  #lose(error: LockLostError): void {
    if (this.#closed || this.#ended.signal.aborted) return;
    this.#isLost = true;
    this.#stopRenewing();
    if (this.isHeld) this.#context.warn(error.message);
    this.#ended.abort(error);
  }

  #stopRenewing(): void {
    clearTimeout(this.#timer);
    this.#context.renewer.remove(this);
  }

  #close(oncePerMs?: number): Promise<void> {
    this.#stopRenewing();
    this.#closed ??= this.#end(oncePerMs).finally(() => this.#context.sessions.delete(this));
    return this.#closed;
  }

  /**
   * Releases the locks, and then returns the session to the pool or closes it. Closing alone is
   * enough, unless the session is to be reused or a once-per period has to be started.
   */
  async #end(oncePerMs?: number): Promise<void> {
    if (oncePerMs === undefined && !this.#isReusable) return this.#delete();
    try {
      for (const [name, fence] of this.fences) {
        const body = (): object => ({ session: this.id, fence, once_per_ms: oncePerMs });
        await this.#sendRelease({ method: "POST", path: `${lockPath(name)}/release`, body });
      }
    } catch (error) {
      if (oncePerMs === undefined && endedDuringRelease(error)) return;
      if (!isRefused(error, "fence_stale", "session_gone")) throw error;
      throw new LockLostError(`${this.label} was lost before it was released`, { cause: error });
    } finally {
      const { id, ttlMs } = this;
      const released = Math.max(this.#released, ...this.fences.values());
      const unused = { id, key: this.#key, ttlMs, expiresAt: this.#expiresAt, released };
      if (this.#isReusable) this.#context.pool.keep(unused);
      else await this.#delete().catch(() => undefined);
    }
  }

  /**
   * Closes the session in the cluster, which releases its leases and cancels its queued request.
   * Throws a `LockLostError` if the response shows that a lease had already been lost.
   */
  async #delete(): Promise<void> {
    // Without `gave_up`, the cluster would treat a lost lock as released, and skip the lock delay.
    const query = this.#isLost && this.isHeld ? "?gave_up=true" : "";
    const call = { method: "DELETE", path: `/v1/sessions/${this.id}${query}` } as const;
    try {
      const { body } = await this.#sendRelease<CloseResponse>(call);
      if (body.replayed || body.released.length >= Math.min(this.leases, LISTED_MAX)) return;
    } catch (error) {
      if (error instanceof UnavailableError) {
        // An outage can postpone the session's expiry, so the session may outlive its local
        // deadline. Keep trying to close it in the background.
        this.#sendRelease({ ...call, timeoutMs: CLOSE_MS_MAX, background: true }).catch(
          () => undefined,
        );
      }
      if (!isRefused(error, "session_gone")) throw error;
      if (endedDuringRelease(error)) return;
    } finally {
      this.#context.liveness.remove(this.id);
    }
    throw new LockLostError(`${this.label} was lost before it was released`);
  }

  /** Sends a release or close request, and retries it until the session's local deadline. */
  #sendRelease<Body>(call: Call): Promise<Response<Body>> {
    const timeoutMs = Math.max(this.#endsAt - bootTime(), CLOSE_MS_MIN);
    return this.call<Body>({ timeoutMs, isRelease: true, ...call });
  }
}

/**
 * Whether the session expired or was closed while the release was in flight. The lease was still
 * valid when the application finished its work, so this is not reported as a loss.
 */
function endedDuringRelease(error: unknown): boolean {
  // The cause is `closed` if an earlier attempt closed the session and the cluster has since
  // discarded that attempt's idempotency key.
  const causes: unknown[] = ["closed", "expired"];
  return isRefused(error, "session_gone") && causes.includes(error.problem.cause);
}

/**
 * Converts a duration from a response to a local deadline. The duration is counted from when the
 * request was sent, and is shortened to allow for clock drift.
 */
export function localDeadline(sentAt: number, ms: number): number {
  return sentAt + ms * (1 - DRIFT);
}
