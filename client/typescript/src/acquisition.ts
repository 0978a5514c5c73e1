/**
 * Acquires the locks of one call to `lock`, `lockAll` or `campaign`.
 *
 * An acquisition takes an idle session from the pool or opens a new session, and then requests the
 * locks in that session. If the session is lost before all locks are granted, the acquisition
 * starts over with a new session, because a late response could grant a lease that has already
 * ended. Retries of individual requests are left to `cluster.ts`.
 */

import os from "node:os";
import { debuglog } from "node:util";

import { bootTime, keepAlive } from "./clock.js";
import { type Call, Deadline, isRefused, lockPath, type Response } from "./cluster.js";
import { reserveDescriptor } from "./descriptors.js";
import { checkDuration, checkTimeout } from "./durations.js";
import { LockLostError, LockringError, LockTimeoutError, UnavailableError } from "./errors.js";
import { RefusedError } from "./errors.js";
import { readHolders } from "./observer.js";
import type { LockOptions } from "./options.js";
import type { UnusedSession } from "./pool.js";
import type { Grant } from "./renewer.js";
import { type Context, localDeadline, type OpenResponse, Session } from "./session.js";
import { clearTimeout, performance, setTimeout } from "./timers.js";
import { abortable, sleep, type Signals, throwIfAborted } from "./waiting.js";

const debug = debuglog("lockring");
/** With `NODE_DEBUG=lockring`, the client logs a lock's holders after waiting this long. */
const LONG_WAIT_MS = 30_000;
/** The highest `wait_ms` that the cluster accepts. */
const WAIT_MS_MAX = 86_400_000;
/**
 * Once this many requests are waiting for locks, a new call first tries its lock without waiting.
 * The call then joins the lock's queue only if the process has a file descriptor to spare.
 */
const TRY_FIRST_THRESHOLD = 16;
/**
 * A call that cannot get a file descriptor polls its lock instead of joining the queue. The delay
 * between attempts is `1000 + n * POLL_INTERVAL_MS` milliseconds, where `n` is the number of other
 * calls that are polling.
 */
const POLL_INTERVAL_MS = 10;
/** How many times a lost session is still replaced after `waitMs` has elapsed. */
const LATE_REPLACEMENTS_MAX = 2;
/**
 * How long a failed acquisition waits for the release of the locks that it had already acquired.
 */
const UNDO_MS_MAX = 1_000;
const DEFAULT_TTL_MS = 10_000;
const OWNER_BYTES_MAX = 128;
const DEFAULT_OWNER = defaultOwner();

/** The number of calls in this thread that are sleeping between two polls of a lock. */
let pollingCalls = 0;

interface MultiGrant extends Pick<Grant, "hold_ends_in_ms"> {
  leases: { lock: string; fence: number; index?: number | null }[];
}

export class Acquisition {
  readonly #context: Context;
  /**
   * The lock names, sorted by their UTF-8 bytes. All clients wait for multiple locks in this order,
   * which prevents deadlocks between them.
   */
  readonly #names: string[];
  readonly #options: LockOptions;
  /** The body of the request that opens a session: the TTL, the lock delay and the owner. */
  readonly #settings: object;
  /** The `performance.now()` time at which the caller's `waitMs` elapses. */
  readonly #endsAt: number;
  readonly #deadline: Deadline;

  constructor(context: Context, names: readonly string[], options: LockOptions) {
    options = {
      ...options,
      waitMs: checkTimeout("waitMs", options.waitMs),
      ttlMs: checkDuration("ttlMs", options.ttlMs),
      lockDelayMs: checkDuration("lockDelayMs", options.lockDelayMs),
      maxHoldMs: checkDuration("maxHoldMs", options.maxHoldMs),
    };
    this.#context = context;
    this.#names = [...new Set(names)].sort(compareBytes);
    this.#options = options;
    const { ttlMs = DEFAULT_TTL_MS, lockDelayMs = 0, owner = DEFAULT_OWNER } = options;
    this.#settings = { ttl_ms: ttlMs, lock_delay_ms: lockDelayMs, owner };
    this.#endsAt = performance.now() + (options.waitMs ?? Infinity);
    this.#deadline = new Deadline(context.cluster, this.#leftMs);
  }

  get #leftMs(): number {
    return Math.max(0, this.#endsAt - performance.now());
  }

  /**
   * Acquires the locks and returns the session that holds them. If an operator terminates the
   * session while it is waiting, a `lock` call fails, whereas a campaign starts over.
   */
  async run(kind: "lock" | "campaign"): Promise<Session> {
    const { cluster, pool } = this.#context;
    throwIfAborted([this.#options.signal, cluster.closed]);

    const key = JSON.stringify(this.#settings);
    let lateReplacementsLeft = LATE_REPLACEMENTS_MAX;
    let abandoned: Session | undefined;
    // Only the first attempt uses an idle session.
    for (let idle = pool.take(key); ; idle = undefined) {
      if (abandoned && kind === "lock") await this.#closeAndCheckCancelled(abandoned);
      const unused = idle ?? (await this.#open(key));
      const session = new Session(this.#context, this.#names, unused);
      session.mayHaveEndedWhileIdle = idle !== undefined;

      try {
        await this.#acquireIn(session);
        throwIfAborted(this.#signals(session));
        session.isHeld = true;
        return session;
      } catch (failure) {
        const error = toPublicError(failure, session);
        // Always clean up the session: the cluster may have granted a lock despite the failure.
        const closed = isNotFree(failure)
          ? session.release().catch(() => {})
          : session.abandon(error);
        if (error instanceof UnavailableError) throw error;
        // Wait briefly for the release of any locks that were granted, because the process may exit
        // as soon as this call throws.
        if (session.leases > 0) await sleep(UNDO_MS_MAX, [], closed);
        if (kind === "lock") throwIfCancelled(session);

        // After `held` or `delayed`, the session may have returned to the pool and be in use by
        // another acquisition, so `#closeAndCheckCancelled` must not close it.
        abandoned = isRefused(failure, "held", "delayed") ? undefined : session;
        if (idle && failure instanceof RefusedError && !isNotFree(failure)) {
          // The access token may have been replaced since the idle sessions were opened, in which
          // case the cluster would reject all of them. Retry with a new session.
          pool.clear();
          continue;
        }

        const isLost = error instanceof LockLostError;
        const wasNotFree = error instanceof LockTimeoutError;
        if (this.#leftMs > 0) {
          // The cluster can end a wait early, for example after `WAIT_MS_MAX`. While the caller has
          // time left, start over both in that case and after a lost session.
          if (!isLost && !wasNotFree) throw error;
        } else {
          // The wait time has elapsed, but a lost session does not show whether the lock is free.
          // Start over a limited number of times to find out.
          if (!isLost || lateReplacementsLeft === 0) throw error;
          lateReplacementsLeft--;
        }
        debug("replacing the session: %s", error);
      }
    }
  }

  /**
   * Closes the session of a failed attempt, and throws if an operator had terminated that session.
   *
   * An operator cancels a wait by terminating its session. A client that was paused or partitioned
   * can miss the termination, and sees only that the session is lost. Without this check, the
   * client would start over and rejoin the queue with a job that the operator has cancelled.
   */
  async #closeAndCheckCancelled(session: Session): Promise<void> {
    try {
      await session.call({
        method: "DELETE",
        path: `/v1/sessions/${session.id}`,
        deadline: this.#deadline,
        signals: [this.#options.signal],
      });
    } catch (error) {
      // A rejection is expected if the session has already ended. `session.call` has then stored
      // the reason in `session.cause`, which `throwIfCancelled` reads.
      if (!(error instanceof RefusedError)) throw error;
    }
    throwIfCancelled(session);
  }

  async #open(key: string): Promise<UnusedSession> {
    const { cluster, pool } = this.#context;
    try {
      const { body, sentAt } = await cluster.call<OpenResponse>({
        method: "POST",
        path: "/v1/sessions",
        body: () => this.#settings,
        once: true,
        deadline: this.#deadline,
        signals: [this.#options.signal],
        // Idle sessions count toward the access token's quota, so close them to make room.
        onFailure: (error) => {
          if (isRefused(error, "limit")) pool.clear();
        },
      });
      const expiresAt = localDeadline(sentAt, body.expires_in_ms);
      return { id: body.session, key, ttlMs: body.ttl_ms, expiresAt, released: 0 };
    } catch (error) {
      if (!isRefused(error, "session_gone")) throw error;
      // An earlier attempt opened a session, but the response was lost and the session has since
      // expired. Open another session with a new idempotency key.
      return this.#open(key);
    }
  }

  /**
   * Acquires all locks in `session`. Multiple locks are first requested atomically. If they are not
   * all free, this waits for one lock at a time.
   */
  async #acquireIn(session: Session): Promise<void> {
    await abortable(this.#context.liveness.add(session.id), this.#signals(session));
    if (this.#names.length !== 1) {
      try {
        return await this.#requestAll(session);
      } catch (error) {
        if (!isNotFree(error) || this.#leftMs === 0) throw error;
      }
    }
    for (const name of this.#names) {
      const timer = debug.enabled
        ? setTimeout(() => this.#logHolders(name), LONG_WAIT_MS)
        : undefined;
      await this.#acquireOne(session, name).finally(() => clearTimeout(timer));
    }
  }

  async #requestAll(session: Session): Promise<void> {
    const { mode, maxHoldMs } = this.#options;
    const locks = this.#names.map((lock) => ({ lock, mode }));
    const startedAt = bootTime();
    const { body, sentAt } = await session.call<MultiGrant>({
      method: "POST",
      path: "/v1/acquire",
      body: () => ({ session: session.id, locks, max_hold_ms: maxHoldMs }),
      deadline: this.#deadline,
      signals: this.#signals(session),
    });
    for (const lease of body.leases) session.add(lease.lock, lease);
    // The response omits the hold time if the session already held the leases, which happens when
    // an attempt with a different idempotency key was granted. In that case, count `maxHoldMs` from
    // before the first attempt.
    if (body.hold_ends_in_ms != null) limitHold(session, sentAt, body.hold_ends_in_ms);
    else if (maxHoldMs !== undefined) session.limitHold(startedAt, maxHoldMs);
  }

  async #acquireOne(session: Session, name: string): Promise<void> {
    let response = await this.#waitFor(session, name);
    // The client counts the maximum hold time from when it sent the request, so time spent in the
    // queue would shorten the lease. If that would cost more than 1% of the hold time, request the
    // lock again: the cluster responds immediately with the time that remains.
    if (bootTime() - response.sentAt > (response.body.hold_ends_in_ms ?? Infinity) / 100) {
      response = await this.#request(session, name, 0);
    }
    const { body, sentAt } = response;
    session.add(name, body);
    if (body.hold_ends_in_ms != null) limitHold(session, sentAt, body.hold_ends_in_ms);
  }

  /** Waits in the lock's queue, or polls the lock while no file descriptor is available. */
  async #waitFor(session: Session, name: string): Promise<Response<Grant>> {
    const { cluster } = this.#context;
    for (let isFirst = true; ; isFirst = false) {
      // Try without waiting first. In a reused session, this detects a session that ended while it
      // was idle, which a waiting request could not distinguish from a cancellation by an operator.
      // When many requests are waiting, it lets a free lock be acquired without a spare descriptor.
      if (session.mayHaveEndedWhileIdle || cluster.waits >= TRY_FIRST_THRESHOLD || !isFirst) {
        try {
          return await this.#request(session, name, 0);
        } catch (error) {
          if (!isNotFree(error) || this.#leftMs === 0) throw error;
        }
      }
      if (cluster.waits < TRY_FIRST_THRESHOLD || reserveDescriptor()) {
        return this.#request(session, name, WAIT_MS_MAX);
      }
      const allowExit = keepAlive();
      const delayMs = Math.min(this.#leftMs, 1_000 + POLL_INTERVAL_MS * pollingCalls);
      pollingCalls++;
      await sleep(delayMs, this.#signals(session)).finally(() => {
        pollingCalls--;
        allowExit();
      });
    }
  }

  #request(session: Session, name: string, waitMsMax: number): Promise<Response<Grant>> {
    const { mode, value, maxHoldMs } = this.#options;
    const settings = { session: session.id, mode, value, max_hold_ms: maxHoldMs };
    const waitMs = (): number => Math.ceil(Math.min(this.#leftMs, waitMsMax));
    const call: Call = {
      method: "POST",
      path: `${lockPath(name)}/acquire`,
      body: () => ({ ...settings, wait_ms: waitMs() }),
      waitMs: waitMs(),
      deadline: this.#deadline,
      signals: this.#signals(session),
    };
    if (!call.waitMs) return session.call<Grant>(call);
    return session.waitFor(name, mode ?? "exclusive", call);
  }

  #signals(session: Session): Signals {
    return [this.#options.signal, this.#context.cluster.closed, session.signal];
  }

  /** Logs the holders of a lock, to help diagnose deadlocks between applications. */
  async #logHolders(name: string): Promise<void> {
    const { cluster } = this.#context;
    const holders = await readHolders(cluster, name, { background: true }).catch(String);
    debug("still waiting for the lock %j, held by %O", name, holders);
  }
}

/** Applies the maximum hold time of a grant, which has `ms` left as of `sentAt`. */
function limitHold(session: Session, sentAt: number, ms: number): void {
  // If the hold time has already elapsed, fail with an error that is not retried. Treating this as
  // a lost lock would make the acquisition start over indefinitely.
  if (!session.signal.aborted && localDeadline(sentAt, ms) <= bootTime()) {
    throw new LockringError("maxHoldMs elapsed before the lock could be used; increase maxHoldMs");
  }
  session.limitHold(sentAt, ms);
}

/**
 * Throws if an operator cancelled the wait by terminating its session. This does not apply to a
 * reused session, which may have been terminated while it was idle.
 */
function throwIfCancelled({ cause, mayHaveEndedWhileIdle, label }: Session): void {
  if (cause !== "ended_by_operator" || mayHaveEndedWhileIdle) return;
  const detail = `an operator terminated the session that was waiting for ${label}`;
  throw new RefusedError(410, { code: "session_gone", cause, detail });
}

/** Whether the cluster rejected an acquire request because the lock was not free. */
function isNotFree(error: unknown): error is RefusedError {
  return isRefused(error, "held", "wait_timeout", "delayed");
}

/** Converts expected rejections to a `LockLostError` or a `LockTimeoutError`. */
function toPublicError(cause: unknown, session: Session): unknown {
  if (isRefused(cause, "session_gone", "lease_ended")) {
    return new LockLostError(cause.message, { cause });
  }
  if (!isNotFree(cause)) return cause;
  const { detail, delay_cause, retry_after_ms } = cause.problem;
  return new LockTimeoutError(
    `could not acquire ${session.label} within the wait time: ${detail}`,
    {
      cause,
      delayCause: delay_cause as string | undefined,
      retryAfterMs: retry_after_ms as number | undefined,
    },
  );
}

function compareBytes(a: string, b: string): number {
  return Buffer.compare(Buffer.from(a), Buffer.from(b));
}

/** Returns `HOST/PID`, with the hostname truncated to fit into `OWNER_BYTES_MAX`. */
function defaultOwner(): string {
  const host = os.hostname();
  const suffix = `/${process.pid}`;
  const room = new Uint8Array(OWNER_BYTES_MAX - suffix.length);
  return host.slice(0, new TextEncoder().encodeInto(host, room).read) + suffix;
}
