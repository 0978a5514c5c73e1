/**
 * Acquires the locks of one call to `lock`, `lockAll`, `lockAny` or `campaign`.
 *
 * The first request of an acquisition opens its session. If the session is lost before all locks
 * are granted, the acquisition starts over with a new session, because a late response could grant
 * a lease that has already ended. Retries of individual requests are left to `cluster.ts`.
 */

import os from "node:os";
import { debuglog } from "node:util";

import { bootTime, keepAlive } from "./clock.js";
import { ACQUIRE_ANY_PATH, type Call, Deadline, isRefused, lockPath } from "./cluster.js";
import { type Response, TIMEOUT_MS } from "./cluster.js";
import { tryDescriptor, withDescriptor } from "./descriptors.js";
import { checkDuration, checkTimeout } from "./durations.js";
import { LockLostError, LockringError, LockTimeoutError, UnavailableError } from "./errors.js";
import { RefusedError } from "./errors.js";
import { ATTEMPT_MS } from "./node.js";
import { readHolders } from "./observer.js";
import type { LockOptions } from "./options.js";
import type { Grant } from "./renewer.js";
import { type Context, localDeadline, Session } from "./session.js";
import { clearTimeout, performance, setTimeout } from "./timers.js";
import { sleep, type Signals, throwIfAborted } from "./waiting.js";

const debug = debuglog("lockring");
/** With `NODE_DEBUG=lockring`, the client logs a lock's holders after waiting this long. */
const LONG_WAIT_MS = 30_000;
/** The highest `wait_ms` that the cluster accepts. */
const WAIT_MS_MAX = 86_400_000;
/**
 * The minimum time between two requests of a wait. A node that is shutting down responds
 * immediately that the request is still queued, which would otherwise cause a busy loop.
 */
const POLL_INTERVAL_MS = 50;
/** How many times a lost session is still replaced after `waitMs` has elapsed. */
const LATE_REPLACEMENTS_MAX = 2;
/**
 * How long a failed acquisition waits for the release of the locks that it had already acquired.
 */
const UNDO_MS_MAX = 1_000;
/** The range of the exponential backoff before an acquisition starts over after a lost session. */
const RESTART_BACKOFF_MS_MIN = 20;
const RESTART_BACKOFF_MS_MAX = 1_000;
/**
 * If a grant is older than its remaining hold time divided by this number, the client asks again
 * how much of that time remains.
 */
export const HOLD_REFRESH_DIVISOR = 100;
export const DEFAULT_TTL_MS = 10_000;
const OWNER_BYTES_MAX = 128;
const DEFAULT_OWNER = defaultOwner();

type HoldTime = Pick<Grant, "hold_ends_in_ms">;

interface MultiGrant extends HoldTime {
  leases: Grant[];
}

/** `"lock"` and `"campaign"` acquire all of the names, and `"any"` acquires one. */
export type Kind = "lock" | "campaign" | "any";

export class Acquisition {
  readonly #context: Context;
  /**
   * The lock names, sorted by their UTF-8 bytes. All clients wait for multiple locks in this order,
   * which prevents deadlocks between them. For `"any"`, they are in the caller's order.
   */
  readonly #names: string[];
  readonly #kind: Kind;
  readonly #options: LockOptions;
  /** The settings with which a request opens a session. */
  readonly #settings: { ttl_ms: number; lock_delay_ms?: number; owner: string };
  /** The `performance.now()` time at which the caller's `waitMs` elapses. */
  readonly #endsAt: number;
  readonly #deadline: Deadline;
  #hasMissedLease = false;

  constructor(context: Context, kind: Kind, names: readonly string[], options: LockOptions) {
    options = {
      ...options,
      waitMs: checkTimeout("waitMs", options.waitMs),
      ttlMs: checkDuration("ttlMs", options.ttlMs),
      lockDelayMs: checkDuration("lockDelayMs", options.lockDelayMs),
      maxHoldMs: checkDuration("maxHoldMs", options.maxHoldMs),
    };
    this.#context = context;
    this.#kind = kind;
    this.#names = [...new Set(names)];
    if (kind !== "any") this.#names.sort(compareBytes);
    this.#options = options;
    const { ttlMs = DEFAULT_TTL_MS, lockDelayMs, owner = DEFAULT_OWNER } = options;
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
  async run(): Promise<Session> {
    const isCampaign = this.#kind === "campaign";
    const label = labelOf(this.#names, this.#kind === "any" ? "or" : "+");
    const { cluster, liveness } = this.#context;
    const reported = liveness.reportDeaths();
    if (reported) await reported;

    let lateReplacementsLeft = LATE_REPLACEMENTS_MAX;
    let backoffMs = RESTART_BACKOFF_MS_MIN;
    for (;;) {
      throwIfAborted([this.#options.signal, cluster.closed]);
      const session = new Session(this.#context, label, this.#settings.ttl_ms);
      try {
        await this.#acquireIn(session);
        throwIfAborted([this.#options.signal, cluster.closed]);
        if (session.hasEnded) throw session.signal.reason;
        session.isHeld = true;
        return session;
      } catch (failure) {
        const error = toPublicError(failure, session);
        // Always clean up the session: the cluster may have granted a lock despite the failure.
        const closed = session.abandon(error);
        if (error instanceof UnavailableError) throw error;
        // Wait briefly for the release of any locks that were granted, because the process may exit
        // as soon as this call throws.
        if (session.leases > 0) await sleep(UNDO_MS_MAX, [], closed);
        if (!isCampaign) throwIfCancelled(session);
        if (isRefused(failure, "lease_ended")) this.#recordMissedLease();

        const isLost = error instanceof LockLostError;
        const wasNotFree = error instanceof LockTimeoutError;
        if (this.#leftMs > 0) {
          // The cluster can end a wait early, for example after `WAIT_MS_MAX`. While the caller has
          // time left, start over both in that case and after a lost session.
          if (!isLost && !wasNotFree) throw error;
        } else {
          // The wait time has elapsed, but a lost session does not show whether the lock is free.
          // Start over a limited number of times to find out.
          if (!isLost) throw error;
          if (lateReplacementsLeft === 0) {
            const message = `the sessions that were waiting for ${label} were lost`;
            throw new UnavailableError(message, { cause: error });
          }
          lateReplacementsLeft--;
        }
        debug("replacing the session: %s", error);
        if (!isLost) continue;
        if (!isCampaign) await this.#closeAndCheckCancelled(session);
        await sleep(backoffMs, [this.#options.signal, cluster.closed]).finally(keepAlive());
        backoffMs = Math.min(2 * backoffMs, RESTART_BACKOFF_MS_MAX);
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

  /**
   * Acquires all locks in `session`. Multiple locks are first requested atomically. If they are not
   * all free, this waits for one lock at a time.
   */
  async #acquireIn(session: Session): Promise<void> {
    if (this.#kind === "any") return await this.#acquireOne(session, undefined);
    if (this.#names.length !== 1) {
      try {
        return await this.#requestAll(session);
      } catch (error) {
        if (!isNotFree(error) || this.#leftMs === 0) throw error;
      }
    }
    for (const name of this.#names) await this.#acquireOne(session, name);
  }

  async #requestAll(session: Session): Promise<void> {
    const locks = this.#names.map((lock) => ({ lock, mode: this.#options.mode }));
    const call = this.#call(session, "/v1/acquire", { locks });
    const grant = await this.#refresh(session, call, await session.open<MultiGrant>(call));
    for (const lease of grant.body.leases) session.add(lease);
    this.#limitHold(session, grant);
  }

  /** Acquires the lock `name`, or without a name, any one of the locks. */
  async #acquireOne(session: Session, name: string | undefined): Promise<void> {
    const { mode, value } = this.#options;
    const path = name === undefined ? ACQUIRE_ANY_PATH : `${lockPath(name)}/acquire`;
    const target = name === undefined ? { locks: this.#names } : { mode };
    const waitMs = Math.ceil(Math.min(this.#leftMs, WAIT_MS_MAX));
    const call = this.#call(session, path, { ...target, value, wait_ms: waitMs });
    call.waitMs = waitMs;
    // Take the descriptor early, because later requests may be confirmed before this one.
    const giveBack = waitMs > 0 ? tryDescriptor() : undefined;
    const timer = debug.enabled
      ? setTimeout(() => this.#logHolders(name ?? this.#names[0]), LONG_WAIT_MS)
      : undefined;
    let response;
    try {
      response = await (session.isOpen ? session.call<Grant>(call) : session.open<Grant>(call));
      if (response.status === 202) {
        const poll = (granted: AbortSignal) => this.#poll(session, call, granted, !!giveBack);
        response = await session.waitFor(name, poll).finally(keepAlive());
      }
    } finally {
      giveBack?.();
      clearTimeout(timer);
    }

    const grant = await this.#refresh(session, call, response);
    session.add(grant.body);
    if (name === undefined) session.label = labelOf([grant.body.lock], "or");
    this.#limitHold(session, grant);
  }

  /**
   * Repeats a request whose grant has a maximum hold time and has arrived late, to learn the time
   * that remains. The client counts that time from when it sent the request, so time spent in the
   * queue would otherwise shorten the lease. If the request fails, returns `grant`.
   */
  async #refresh<Body extends HoldTime>(
    session: Session,
    call: Call,
    grant: Response<Body>,
  ): Promise<Response<Body>> {
    const holdMs = grant.body.hold_ends_in_ms;
    if (holdMs == null || bootTime() - grant.sentAt < holdMs / HOLD_REFRESH_DIVISOR) return grant;

    // Retries must not use up the grant that they fall back on.
    const leftMs = localDeadline(grant.sentAt, holdMs) - bootTime();
    const affordableMs = leftMs > 0 ? Math.max(leftMs / 2, ATTEMPT_MS) : Infinity;
    const timeoutMs = Math.min(TIMEOUT_MS, this.#deadline.leftMs, affordableMs);
    const deadline = new Deadline(this.#context.cluster, 0, timeoutMs);
    const signals = this.#signals(session);
    try {
      const again = { ...call, waitMs: 0, isQueued: false, deadline, signals };
      const response = await session.call<Body>(again);
      return response.status === 200 ? response : grant;
    } catch (error) {
      throwIfAborted(signals);
      if (isRefused(error, "lease_ended", "session_gone")) throw error;
      return grant;
    }
  }

  #limitHold(session: Session, { body, sentAt }: Response<HoldTime>): void {
    if (body.hold_ends_in_ms == null) return;
    if (localDeadline(sentAt, body.hold_ends_in_ms) <= bootTime()) this.#recordMissedLease();
    session.limitHold(sentAt, body.hold_ends_in_ms);
  }

  /** Fails the second time that a lease with a maximum hold time ends before its delivery. */
  #recordMissedLease(): void {
    if (this.#hasMissedLease) {
      throw new LockringError(
        "maxHoldMs elapsed before the lock could be used; increase maxHoldMs",
      );
    }
    this.#hasMissedLease = this.#options.maxHoldMs !== undefined;
  }

  /** Resends a request that has joined the queue of a lock, until it has a result. */
  #poll(
    session: Session,
    call: Call,
    granted: AbortSignal,
    hasDescriptor: boolean,
  ): Promise<Response<Grant>> {
    const signals = (call.signals = [...this.#signals(session), granted]);
    const resend = async (): Promise<Response<Grant> | undefined> => {
      const response = await session.call<Grant>(call);
      return response.status === 202 ? undefined : response;
    };
    const wait = async (): Promise<Response<Grant>> => {
      call.isQueued = true;
      for (;;) {
        const nextAt = performance.now() + POLL_INTERVAL_MS;
        const response = await resend();
        if (response) return response;
        await sleep(nextAt - performance.now(), signals);
      }
    };
    return hasDescriptor ? wait() : withDescriptor(this.#endsAt, signals, resend, wait);
  }

  /** Builds an acquire request, which opens the session unless that is open. */
  #call(session: Session, path: string, fields: object): Call {
    const open = session.isOpen ? undefined : this.#settings;
    const body = { session: session.id, open, max_hold_ms: this.#options.maxHoldMs, ...fields };
    const signals = this.#signals(session);
    return { method: "POST", path, body, deadline: this.#deadline, signals };
  }

  #signals(session: Session): Signals {
    const ended = session.isOpen ? session.signal : undefined;
    return [this.#options.signal, this.#context.cluster.closed, ended];
  }

  /** Logs the holders of a lock, to help diagnose deadlocks between applications. */
  async #logHolders(name: string): Promise<void> {
    const { cluster } = this.#context;
    const holders = await readHolders(cluster, name, { background: true }).catch(String);
    debug("still waiting for the lock %j, held by %O", name, holders);
  }
}

/** Throws if an operator cancelled the wait by terminating its session. */
function throwIfCancelled({ cause, label }: Session): void {
  if (cause !== "ended_by_operator") return;
  const detail = `an operator terminated the session that was waiting for ${label}`;
  throw new RefusedError(410, { code: "session_gone", cause, detail });
}

/** Whether the cluster rejected an acquire request because the lock was not free. */
function isNotFree(error: unknown): error is RefusedError {
  return isRefused(error, "held", "wait_timeout", "delayed");
}

/** Converts expected rejections to a `LockLostError` or a `LockTimeoutError`. */
function toPublicError(cause: unknown, session: Session): unknown {
  if (isRefused(cause, "session_gone", "lease_ended", "stale_request")) {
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

function labelOf(names: string[], separator: string): string {
  return `the lock "${names.join(`" ${separator} "`)}"`;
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
