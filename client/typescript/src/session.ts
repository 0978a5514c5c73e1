/**
 * The client-side state of a session that waits for locks and then holds them.
 *
 * Each acquisition has its own session. As a result, two tasks in the same process exclude each
 * other, and closing the session undoes anything that a request without a response may have done.
 *
 * The client tracks a local deadline for the session, which always passes before the session
 * expires in the cluster: the TTL is counted from before the renewal was sent, and is reduced by an
 * allowance for a slow clock. Once the local deadline has passed, the session is treated as
 * lost, even if a later renewal would succeed.
 */

import { Checkpoint } from "./checkpoint.js";
import { bootTime, checkAt } from "./clock.js";
import { type Call, type Cluster, isRefused, lockPath, type Response } from "./cluster.js";
import { TIMEOUT_MS } from "./cluster.js";
import { LockLostError, LockReleasedError, LockRevokedError, UnavailableError } from "./errors.js";
import type { Liveness } from "./liveness.js";
import { randomId } from "./random.js";
import type { Grant, LeaseCheck, Renewable, Renewal, Renewer } from "./renewer.js";
import { clearTimeout, setTimeout } from "./timers.js";
import { type Signals, TIMER_MS_MAX } from "./waiting.js";

/**
 * The allowance for a slow clock is the sum of two fractions of the reported time. The first covers
 * drift. The second covers a time daemon that slews the clock, which it does only for a while.
 */
const DRIFT = 0.01;
const SLEW = 0.09;
const SLEW_MS_MAX = 10_000;
/** The minimum time for which the client waits to close a session that it has given up. */
const CLOSE_MS_MIN = 1_000;
/** How long the client keeps trying to close a session in the background during an outage. */
const CLOSE_MS_MAX = 3_600_000;

/** The components that all sessions of a client share. */
export interface Context {
  cluster: Cluster;
  renewer: Renewer;
  liveness: Liveness;
  /** The sessions that are not closed. */
  sessions: Set<Pick<Session, "onClientClosed">>;
  warn: (message: string) => void;
}

export interface OpenResponse {
  session: string;
  ttl_ms: number;
  expires_in_ms: number;
}

interface CloseResponse {
  broken_fence?: number | null;
}

export class Session implements Renewable {
  readonly id = randomId();
  readonly ttlMs: number;
  /** A description of the session's locks, for warnings and error messages. */
  label: string;
  /** The fencing token of each granted lock, by lock name. */
  readonly fences = new Map<string, number>();
  /** The permit index of each lease that has exactly one permit, by lock name. */
  readonly indexes = new Map<string, number>();
  /** The checkpoints that a grant has included or that the holder has written, by lock name. */
  checkpoints?: Map<string, Checkpoint>;
  /**
   * Whether the locks have been handed to the application. Until then, a lost session causes no
   * warning, and is closed without `gave_up`.
   */
  isHeld = false;
  /** Whether a response has shown that the session was opened. */
  isOpen = false;
  /** Why the session ended in the cluster, if a response has reported the cause. */
  cause?: unknown;
  readonly #context: Context;
  /** The request that opens the session, unless its rejection has shown that there is none. */
  #opening?: Call;
  /** Why the session has ended. `reason` is unset after a release, until somebody reads it. */
  #ending?: { reason?: unknown };
  // Most applications never read the signals, so they are created on demand.
  #ended?: AbortController;
  #revoked?: AbortController;
  /** Aborts the saves after a loss. Unlike `#ended`, it lets them finish during a release. */
  #saves?: AbortController;
  /** The local deadline, as a `bootTime` value. Each successful renewal extends it. */
  #expiresAt = Infinity;
  /**
   * The earliest deadline that renewals cannot extend, set by `maxHoldMs` or by a revocation, and
   * the error to report when that deadline passes.
   */
  #hardDeadline?: { endsAt: number; error: LockLostError };
  #timer?: NodeJS.Timeout;
  #isLost = false;
  #closed?: Promise<void>;
  /** The period with which the release has begun. */
  #oncePerMs?: number;
  /** Set while a release with a checkpoint is in progress. Never rejects. */
  #lastWrite?: Promise<unknown>;
  /**
   * The lock that a request is waiting for, which is unset for any lock of a list, and the function
   * that ends the wait with a grant.
   */
  #awaited?: { lock?: string; grant: (response: Response<Grant>) => void };

  /** Creates a session that the first call to `acquire` opens. */
  constructor(context: Context, label: string, ttlMs: number) {
    this.ttlMs = ttlMs;
    this.label = label;
    this.#context = context;
    context.sessions.add(this);
  }

  get leases(): number {
    return this.fences.size;
  }

  get check(): LeaseCheck {
    const held = Array.from(this.fences, ([lock, fence]) => ({ lock, fence }));
    if (this.#awaited && this.#awaited.lock === undefined) return { held, awaits_any: true };
    return { held, awaited: this.#awaited?.lock };
  }

  /** Whether the session is lost or released. Reading this also checks the local deadline. */
  get hasEnded(): boolean {
    if (!this.#ending && bootTime() >= this.#endsAt) {
      const hardDeadline =
        this.#hardDeadline?.endsAt === this.#endsAt ? this.#hardDeadline : undefined;
      this.#lapse(
        hardDeadline?.error ?? this.#lostError("the session could not be renewed within its TTL"),
      );
    }
    return this.#ending !== undefined;
  }

  /** Whether the client has begun to close the session. */
  get isClosed(): boolean {
    return this.#closed !== undefined;
  }

  /** Aborts when the session has ended. */
  get signal(): AbortSignal {
    this.#ended ??= new AbortController();
    if (this.hasEnded) this.#finish();
    return this.#ended.signal;
  }

  /** Aborts when an operator revokes one of the session's locks. */
  get revoked(): AbortSignal {
    return (this.#revoked ??= new AbortController()).signal;
  }

  get #endsAt(): number {
    return Math.min(this.#expiresAt, this.#hardDeadline?.endsAt ?? Infinity);
  }

  /** Sends a request in this session, and records the cause if the session has ended. */
  async call<Body>(call: Call): Promise<Response<Body>> {
    call.once = true;
    try {
      return await this.#context.cluster.call<Body>(call);
    } catch (error) {
      if (isRefused(error, "session_gone")) this.cause = error.problem.cause;
      const leftNothing = isRefused(error, "held", "delayed", "wait_timeout", "session_gone");
      if (leftNothing && call === this.#opening) this.#opening = undefined;
      throw error;
    }
  }

  /** Sends the acquire request that opens the session, and starts to renew the session. */
  async open<Body>(call: Call): Promise<Response<Body>> {
    const { liveness, renewer } = this.#context;
    this.#opening = call;
    const response = await this.call<Body & { opened: OpenResponse }>(call);
    const leftMs = response.body.opened.expires_in_ms;
    this.isOpen = true;
    this.#expiresAt = localDeadline(response.sentAt, leftMs);
    if (this.#closed) return response;

    // Part of the TTL has passed if the request has waited or was retried.
    renewer.add(this, response.sentAt + Math.min(0, leftMs - this.ttlMs));
    this.#watchClock();
    await liveness.add(this.id);
    return response;
  }

  /**
   * Runs `poll`, which waits for `lock`. Returns its response, or the grant if a renewal reports
   * that first. The request may get stuck at a frozen node, which the health probes cannot detect
   * behind a load balancer, or get no file descriptor.
   */
  waitFor(
    lock: string | undefined,
    poll: (granted: AbortSignal) => Promise<Response<Grant>>,
  ): Promise<Response<Grant>> {
    const granted = new AbortController();
    return new Promise<Response<Grant>>((resolve, reject) => {
      const grant = (response: Response<Grant>): void => {
        resolve(response);
        granted.abort();
      };
      this.#awaited = { lock, grant };
      poll(granted.signal).then(resolve, reject);
    }).finally(() => (this.#awaited = undefined));
  }

  onRenewal(renewal: Renewal, sentAt: number): void {
    this.cause ??= renewal.cause;
    // A loss is final even if this renewal succeeded: the holder may already have stopped its work.
    if (this.hasEnded) return;
    if (renewal.cause) return this.#lapse(this.#lostError(`the session ended: ${renewal.cause}`));
    if (renewal.missing?.length) {
      const reason = "the lease no longer exists, usually because an operator broke the lock";
      return this.#lapse(this.#lostError(reason));
    }

    this.#expiresAt = Math.max(this.#expiresAt, localDeadline(sentAt, renewal.expires_in_ms));
    for (const { lock, reason, ends_in_ms } of renewal.revoked ?? []) {
      const endsAt = localDeadline(sentAt, ends_in_ms);
      const deadline = new Date(Date.now() + endsAt - bootTime());
      const error = new LockRevokedError(lock, reason, deadline);
      this.#shorten(endsAt, error);
      (this.#revoked ??= new AbortController()).abort(error);
    }
    const { granted } = renewal;
    if (granted && this.#awaited && granted.lock === (this.#awaited.lock ?? granted.lock)) {
      this.#awaited.grant({ status: 200, body: granted, sentAt });
    }
  }

  /** Records a lease from the response to an acquire request. */
  add({ lock, fence, index, checkpoint, checkpoint_version }: Grant): void {
    this.fences.set(lock, fence);
    if (index != null) this.indexes.set(lock, index);
    if (checkpoint_version) {
      (this.checkpoints ??= new Map()).set(lock, new Checkpoint(checkpoint, checkpoint_version));
    }
  }

  /** Writes the checkpoint of a lock, or deletes it if `text` is `undefined`. */
  async save(name: string, text: string | undefined, signal?: AbortSignal): Promise<void> {
    this.signal.throwIfAborted();
    if (this.#lastWrite) throw new LockReleasedError(`${this.label} is being released`);
    const signals = [(this.#saves ??= new AbortController()).signal, signal];
    await this.#write(name, text, signals, (change) => {
      const body = { session: this.id, fence: this.fences.get(name), ...change };
      return { method: "PUT", path: `${lockPath(name)}/checkpoint`, body, isSave: true };
    });
  }

  /**
   * Waits for the newest save of each lock whose call is still waiting, and throws the first of
   * their errors. Returns `undefined` if there are no such saves.
   */
  finishSaves(): Promise<void> | undefined {
    const pending = [...(this.checkpoints?.values() ?? [])].filter((it) => it.hasPendingSaves);
    if (pending.length === 0) return undefined;
    return Promise.allSettled(pending.map((it) => it.finishSaves())).then((results) => {
      const failure = results.find((result) => result.status === "rejected");
      if (failure) throw this.#toSaveError(failure.reason);
    });
  }

  /** Releases the only lock with a last write. If that is refused, the lock stays held. */
  async saveAndRelease(name: string, text: string): Promise<void> {
    if (this.#lastWrite) throw new LockReleasedError(`${this.label} is being released`);
    if (this.hasEnded) {
      await this.release();
      throw this.signal.reason;
    }

    let call!: Call;
    const released = this.#write(name, text, [], (checkpoint) => {
      const body = { session: this.id, fence: this.fences.get(name), checkpoint };
      return (call = { method: "POST", path: `${lockPath(name)}/release`, body, isRelease: true });
    }).finally(() => {
      this.#lastWrite = undefined;
      // The lock stays valid only if no attempt can have released it.
      if (!this.hasEnded && !call.doubts) return;
      this.#close().catch(() => undefined);
      this.#finish();
    });
    this.#lastWrite = released.catch(() => undefined);
    await released;
  }

  async #write(
    name: string,
    text: string | undefined,
    signals: Signals,
    request: (change: object) => Call,
  ): Promise<void> {
    const checkpoint = this.checkpoints?.get(name) ?? new Checkpoint();
    (this.checkpoints ??= new Map()).set(name, checkpoint);
    try {
      await checkpoint.save(this.#context.cluster, text, request, signals);
    } catch (failure) {
      const error = this.#toSaveError(failure);
      if (error !== failure) this.#lose(error as LockLostError);
      throw error;
    }
  }

  #toSaveError(error: unknown): unknown {
    if (!isRefused(error, "fence_stale", "session_gone")) return error;
    return this.#lostError("the lease ended before the save was confirmed");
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
    const reason = this.hasEnded && this.#ending?.reason;
    if (reason && !(reason instanceof LockReleasedError)) {
      const abandoned = this.abandon(reason);
      // `Client.close` no longer waits for this release, and the process is probably about to exit.
      if (this.#context.cluster.closed.aborted) await abandoned;
      throw reason;
    }
    if (oncePerMs !== undefined && (this.#closed || this.#lastWrite) && !this.#oncePerMs) {
      throw new LockReleasedError(`${this.label} was already released without a period`);
    }
    this.#oncePerMs ??= oncePerMs;
    const closed = this.#close();
    // `#close` has not sent its request yet, so the signal aborts before the lock is free. An abort
    // listener that calls `release` again waits for the same `#closed` promise.
    this.#finish();
    await closed;
  }

  /** Aborts `signal` with `reason` and closes the session. Never rejects. */
  async abandon(reason: unknown): Promise<void> {
    if (!this.hasEnded) this.#finish(reason);
    await this.#close().catch(() => undefined);
  }

  /** Finishes the saves, and closes the session unless its holder may still be working. */
  async onClientClosed(reason: unknown): Promise<void> {
    const saved = this.#closed ? undefined : this.finishSaves();
    if (saved) await saved.catch((error: Error) => this.#warnOfFailedSave(error));
    if (this.#lastWrite) await this.#lastWrite;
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

  warnOfFailedRelease({ message }: Error): void {
    this.#context.warn(`${this.label} may remain held until its TTL expires: ${message}`);
  }

  #shorten(endsAt: number, error: LockLostError): void {
    if (this.#hardDeadline && this.#hardDeadline.endsAt <= endsAt) return;
    this.#hardDeadline = { endsAt, error };
    this.#watchClock();
  }

  #watchClock(): void {
    clearTimeout(this.#timer);
    if (this.#closed || this.hasEnded) return;
    this.#timer = checkAt(this.#endsAt, () => this.#watchClock());
  }

  #lostError(reason: string): LockLostError {
    return new LockLostError(`${this.label} was lost: ${reason}`);
  }

  #warnOfFailedSave({ message }: Error): void {
    this.#context.warn(
      `the client closed, and the last checkpoint of ${this.label} may not have been saved: ` +
        message,
    );
  }

  /** Handles the end of a lease. Once a release has been called, only its response shows a loss. */
  #lapse(error: LockLostError): void {
    if (!this.#lastWrite) return this.#lose(error);
    this.#stopRenewing();
    this.#finish();
  }

  #lose(error: LockLostError): void {
    if (this.#closed || this.#ending) return;
    this.#isLost = true;
    this.#stopRenewing();
    if (this.isHeld) this.#context.warn(error.message);
    this.#saves?.abort(error);
    this.#finish(error);
  }

  /** Ends the session unless it has ended, and aborts the signal if there is one. */
  #finish(reason?: unknown): void {
    this.#ending ??= { reason };
    if (!this.#ended || this.#ended.signal.aborted) return;
    this.#ending.reason ??= new LockReleasedError(`${this.label} was released`);
    this.#ended.abort(this.#ending.reason);
  }

  #stopRenewing(): void {
    clearTimeout(this.#timer);
    this.#context.renewer.remove(this);
  }

  #close(): Promise<void> {
    this.#closed ??= this.#end().finally(() => this.#context.sessions.delete(this));
    return this.#closed;
  }

  /** Finishes the saves, starts the once-per period if there is one, and closes the session. */
  async #end(): Promise<void> {
    const saved = this.finishSaves();
    if (!saved) this.#stopRenewing();
    try {
      // This always yields, which lets the caller abort the signal first.
      await saved?.finally(() => this.#stopRenewing());
      if (this.#oncePerMs !== undefined) await this.#startPeriods(this.#oncePerMs);
    } catch (error) {
      await this.#delete().catch(() => undefined);
      throw error;
    }

    if (!this.#opening?.doubts) return this.#context.liveness.remove(this.id);
    // After the releases with a period, the session has no lease that could be lost.
    if (this.#oncePerMs !== undefined) return await this.#delete().catch(() => undefined);
    await this.#delete();
  }

  /** Releases each lease with a period, even if another one has already ended. */
  async #startPeriods(oncePerMs: number): Promise<void> {
    let cause;
    for (const [name, fence] of this.fences) {
      const body = { session: this.id, fence, once_per_ms: oncePerMs };
      try {
        await this.#sendRelease({ method: "POST", path: `${lockPath(name)}/release`, body });
      } catch (error) {
        if (!isRefused(error, "fence_stale", "session_gone")) throw error;
        cause ??= error;
      }
    }
    if (cause) throw new LockLostError(`${this.label} was lost before it was released`, { cause });
  }

  /**
   * Closes the session in the cluster, which releases its leases and cancels its queued request.
   * Throws a `LockLostError` unless the response confirms that no lease was taken away.
   */
  async #delete(): Promise<void> {
    // Without `gave_up`, the cluster would treat a lost lock as released, and skip the lock delay.
    const query = this.#isLost && this.isHeld ? "?gave_up=true" : "";
    const call = { method: "DELETE", path: `/v1/sessions/${this.id}${query}` } as const;
    try {
      const { body } = await this.#sendRelease<CloseResponse>(call);
      if (body.broken_fence == null) return;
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

  /** Sends a release or close request, and retries it at least until the local deadline. */
  #sendRelease<Body>(call: Call): Promise<Response<Body>> {
    const timeoutMsMin = this.isHeld && !this.#isLost ? TIMEOUT_MS : CLOSE_MS_MIN;
    const timeoutMs = Math.max(this.isOpen ? this.#endsAt - bootTime() : 0, timeoutMsMin);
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
  if (!isRefused(error, "session_gone")) return false;
  return causes.includes(error.problem.cause) && error.problem.broken_fence == null;
}

/**
 * Converts a duration from a response to a local deadline. The duration is counted from when the
 * request was sent, and is shortened to allow for a slow clock.
 */
export function localDeadline(sentAt: number, ms: number): number {
  return sentAt + ms - ms * DRIFT - Math.min(ms * SLEW, SLEW_MS_MAX);
}
