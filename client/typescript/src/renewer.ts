/**
 * Renews a client's sessions, in a way that the client's other requests cannot delay.
 *
 * - When a session is due, a single request renews that session and all others that are due soon.
 * - Renewals use a dedicated connection, which is opened as soon as the first session exists.
 *   Connecting takes several iterations of the event loop, and an application that blocks the loop
 *   may complete only a few iterations per TTL.
 * - Requests are hedged: if a response is late, copies of the request follow in quick succession,
 *   each on a new connection. The first request stays open, because a late response still extends
 *   the local deadline, counted from when that request was sent.
 */

import { bootTime, checkAt, startTimeout } from "./clock.js";
import type { Cluster } from "./cluster.js";
import { ATTEMPT_MS, type Node } from "./node.js";
import { clearTimeout } from "./timers.js";
import { type Signals, sleep } from "./waiting.js";

/**
 * The size limit of a request, and the bytes that a session counts in addition to its check. The
 * latter is high enough that a request also stays within the limit of 8,192 sessions.
 */
export const REQUEST_BYTES_MAX = 1024 * 1024;
export const SESSION_BYTES = 128;
/**
 * The maximum number of hedged requests for one late request. An attempt sends at most one for each
 * `HEDGE_INTERVAL_MS` in its timeout, and with multiple endpoints, one to each of the others.
 */
export const HEDGES_MAX = 8;
export const HEDGE_INTERVAL_MS = 100;
/**
 * A hedged request cancels the one that was sent this many earlier. Each needs a TLS handshake, and
 * a node that resumes after a stall skips those of closed connections.
 */
export const OPEN_HEDGES_MAX = 3;
/**
 * A session is due after a third of its TTL. After a sixth, the session is renewed early if another
 * session is due, so that both share one request.
 */
export const DUE_DIVISOR = 3;
export const JOINS_DIVISOR = 6;
/** An attempt times out after `ttlMs / TIMEOUT_DIVISOR`, up to `ATTEMPT_MS`. */
export const TIMEOUT_DIVISOR = 6;
/** The backoff after a failed renewal is `ttlMs / BACKOFF_DIVISOR`, up to `BACKOFF_MS_MAX`. */
const BACKOFF_DIVISOR = 24;
/**
 * The longest backoff after a failed renewal. It is short because a new Raft leader is normally
 * elected within a second.
 */
const BACKOFF_MS_MAX = 250;
/** The longest time for which an attempt stays open to receive a late response. */
const LATE_MS_MAX = 30_000;

/** The leases that a renewal looks up in one session. */
export interface LeaseCheck {
  held?: { lock: string; fence: number }[];
  /** The lock that the session is waiting for. */
  awaited?: string;
  /** Whether the session is waiting for any lock of a list. */
  awaits_any?: true;
}

/** A lease, as a response to an acquire request or to a renewal reports it. */
export interface Grant {
  lock: string;
  mode: unknown;
  fence: number;
  index?: number | null;
  checkpoint?: string;
  checkpoint_version?: number;
  hold_ends_in_ms?: number | null;
}

/** The result of a renewal for one session. */
export interface Renewal {
  session?: string;
  expires_in_ms: number;
  /** The fencing tokens of the held leases that no longer exist. */
  missing?: number[];
  /** The lease on the awaited lock, if the lock has been granted. */
  granted?: Grant;
  /** The leases that end early because an operator has revoked them. */
  revoked?: { lock: string; ends_in_ms: number; reason: string }[];
  /** Why the session has ended. If this is set, ignore the other fields. */
  cause?: string;
  /**
   * Why the session was not renewed, although it may still exist. If this is set, ignore the other
   * fields.
   */
  error?: string;
}

/** A session that the renewer keeps alive: the session of an acquisition or of a ring member. */
export interface Renewable {
  readonly id: string;
  readonly ttlMs: number;
  readonly check: LeaseCheck;
  /** Applies the result of a renewal. A late response can cause a call after `Renewer.remove`. */
  onRenewal(renewal: Renewal, sentAt: number): void;
}

/** The renewal schedule of one session. All times are `bootTime` values. */
interface Schedule {
  readonly session: Renewable;
  renewedAt: number;
  /** When the latest attempt started. */
  attemptedAt: number;
  /** From this time on, the session is included when another session's renewal is due. */
  batchFrom: number;
  dueAt: number;
}

/** The result of one renewal request. */
type AttemptResult =
  /** The cluster responded, and rejected no session. */
  | { kind: "renewed" }
  /** The cluster responded, but rejected at least one session. */
  | { kind: "rejected" }
  /** There was no response within the timeout. */
  | { kind: "late" }
  | { kind: "failed"; error: Error };

export class Renewer {
  /** The renewers in this thread that currently have sessions. */
  static readonly #active = new Set<Renewer>();

  readonly #cluster: Cluster;
  readonly #warn: (message: string) => void;
  readonly #schedules = new Map<Renewable, Schedule>();
  #timer?: NodeJS.Timeout;
  /** No session is due before this time. */
  #wakesAt = Infinity;
  #isFailing = false;
  #isConnecting = false;
  /**
   * Whether the latest response arrived in time, and no request has been late since. Only then is
   * an attempt hedged, so that a cluster that is merely slow gets no additional load.
   */
  #isPrompt = true;

  constructor(cluster: Cluster, warn: (message: string) => void) {
    this.#cluster = cluster;
    this.#warn = warn;
  }

  /**
   * Immediately renews all of this thread's sessions in the cluster with the given ID.
   * `TestCluster` uses this to make holders detect a broken lock.
   */
  static async renewAll(cluster: string): Promise<void> {
    const renewers = [...Renewer.#active].filter((renewer) => renewer.#cluster.id === cluster);
    await Promise.all(renewers.map((renewer) => renewer.#renew([...renewer.#schedules.values()])));
  }

  /** Starts renewing a session. `openedAt` is the `bootTime` at which its current TTL started. */
  add(session: Renewable, openedAt: number): void {
    const schedule = {
      session,
      renewedAt: openedAt,
      attemptedAt: openedAt,
      batchFrom: 0,
      dueAt: 0,
    };
    // Force a new timer: one left over from earlier sessions may be a fake (see `timers.ts`).
    if (this.#schedules.size === 0) this.#wakesAt = Infinity;
    if (this.#schedules.size === 0) this.#connect();
    this.#succeeded(schedule, openedAt);
    this.#schedules.set(session, schedule);
    Renewer.#active.add(this);
  }

  remove(session: Renewable): void {
    this.#schedules.delete(session);
    if (this.#schedules.size === 0) Renewer.#active.delete(this);
  }

  /** Opens a connection for renewals, unless there is one. */
  #connect(): void {
    if (this.#isConnecting || this.#connectedNode()) return;
    this.#isConnecting = true;
    const request = { method: "GET", path: "/healthz", isRenewal: true } as const;
    const done = (): void => void (this.#isConnecting = false);
    this.#cluster.preferred.send(request, ATTEMPT_MS).then(done, done);
  }

  #wakeAt(time: number): void {
    if (time >= this.#wakesAt) return;
    this.#wakesAt = time;
    clearTimeout(this.#timer);
    this.#timer = checkAt(time, () => this.#wake());
  }

  #wake(): void {
    const now = bootTime();
    const schedules = [...this.#schedules.values()];
    if (schedules.some(({ dueAt }) => dueAt <= now)) {
      void this.#renew(schedules.filter(({ batchFrom }) => batchFrom <= now));
    }
    this.#wakesAt = Infinity;
    this.#wakeAt(schedules.reduce((first, { dueAt }) => Math.min(first, dueAt), Infinity));
  }

  async #renew(schedules: Schedule[]): Promise<void> {
    const node = this.#connectedNode() ?? this.#cluster.preferred;
    // Do not renew these sessions again until the attempt has succeeded or failed.
    const now = bootTime();
    for (const schedule of schedules) {
      schedule.attemptedAt = now;
      schedule.batchFrom = schedule.dueAt = Infinity;
    }
    await Promise.all(batches(schedules).map((batch) => this.#attempt(node, batch)));
  }

  /**
   * Returns a node with an idle renewal connection, if any. An established connection is preferred
   * to a new connection to the Raft leader.
   */
  #connectedNode(): Node | undefined {
    const { preferred, nodes } = this.#cluster;
    return [preferred, ...nodes].find((node) => node.renewals.hasIdle);
  }

  /**
   * Sends a renewal request, hedges it if it is late, and schedules a retry if that does not help.
   * The first successful response cancels the other requests.
   */
  async #attempt(node: Node, schedules: Schedule[]): Promise<void> {
    const { nodes } = this.#cluster;
    const startedAt = bootTime();
    const ttlMs = Math.min(...schedules.map(({ session }) => session.ttlMs));
    const timeoutMs = Math.min(ttlMs / TIMEOUT_DIVISOR, ATTEMPT_MS);
    const hedgesMax = this.#isPrompt ? Math.min(nodes.length - 1 || HEDGES_MAX, HEDGES_MAX) : 0;
    const hedges = Math.min(hedgesMax, Math.floor(timeoutMs / HEDGE_INTERVAL_MS));
    const succeeded = new AbortController();
    const send = async (to: Node, replaced?: AbortSignal): Promise<AttemptResult> => {
      const sentAt = bootTime();
      try {
        const result = await this.#send(to, schedules, [succeeded.signal, replaced]);
        this.#isPrompt = bootTime() - sentAt < timeoutMs;
        if (result.kind === "renewed") this.#isFailing = false;
        succeeded.abort();
        return result;
      } catch (error) {
        return { kind: "failed", error: error as Error };
      }
    };

    const result = await new Promise<AttemptResult>((resolve) => {
      const cancelTimeout = startTimeout(timeoutMs, () => resolve({ kind: "late" }), 1);
      void send(node).finally(cancelTimeout).then(resolve);
    });
    // `#send` has already scheduled a retry for any rejected sessions.
    if (result.kind === "renewed" || result.kind === "rejected") return;

    this.#cluster.avoid(node);
    for (const { renewals } of nodes) renewals.closeIdle();
    if (result.kind === "late") {
      this.#isPrompt = false;
      node.closeIdle();
      const copies: AbortController[] = [];
      for (let nth = 1; nth <= hedges; nth++) {
        if (!schedules.some(({ session }) => this.#schedules.has(session))) return;
        copies.at(-OPEN_HEDGES_MAX)?.abort();
        copies.push(new AbortController());
        void send(nodes[(nodes.indexOf(node) + nth) % nodes.length], copies.at(-1)!.signal);
        await sleep((timeoutMs / hedges) * (0.5 + Math.random() / 2), []);
        if (succeeded.signal.aborted) return;
      }
    }
    const reason =
      result.kind === "late" ? "timed out waiting for a response" : result.error.message;
    this.#retry(schedules, startedAt, `${node.url}: ${reason}`);
  }

  /**
   * Schedules a retry after a failed attempt. Skips sessions that have been removed, or that a
   * later attempt has renewed.
   */
  #retry(schedules: Schedule[], startedAt: number, reason: string): void {
    const now = bootTime();
    for (const schedule of schedules) {
      if (!this.#schedules.has(schedule.session) || schedule.renewedAt > startedAt) continue;
      // Back off before the retry. Some errors occur immediately, and would cause a busy loop.
      schedule.batchFrom = now;
      schedule.dueAt = now + Math.min(schedule.session.ttlMs / BACKOFF_DIVISOR, BACKOFF_MS_MAX);
      this.#wakeAt(schedule.dueAt);
      if (!this.#isFailing) this.#warn(`session renewal failed, retrying: ${reason}`);
      this.#isFailing = true;
    }
  }

  /** Sends one request, and applies the result for each session. */
  async #send(node: Node, schedules: Schedule[], signals: Signals): Promise<AttemptResult> {
    const ttlMs = Math.max(...schedules.map(({ session }) => session.ttlMs));
    const content = JSON.stringify({
      sessions: schedules.map(({ session }) => session.id),
      checks: schedules.map(({ session }) => session.check),
      brief: true,
    });
    // No idempotency key is needed, because renewing a session twice is harmless.
    const { body, sentAt } = await this.#cluster.attempt<{ sessions: Renewal[]; omitted: number }>(
      node,
      { method: "POST", path: "/v1/sessions/renew", content, isRenewal: true, signals },
      Math.min(ttlMs, LATE_MS_MAX),
    );

    if (body.sessions.length + body.omitted !== schedules.length) {
      throw new Error("the response does not account for all sessions");
    }

    const listed = new Map(body.sessions.map((renewal) => [renewal.session, renewal]));
    for (const schedule of schedules) {
      const { id, ttlMs } = schedule.session;
      const renewal = listed.get(id) ?? { expires_in_ms: ttlMs };
      if (renewal.error) {
        this.#retry([schedule], sentAt, renewal.error);
      } else {
        schedule.session.onRenewal(renewal, sentAt);
        this.#succeeded(schedule, sentAt);
      }
    }
    return { kind: body.sessions.some(({ error }) => error) ? "rejected" : "renewed" };
  }

  /** Schedules the next renewal. */
  #succeeded(schedule: Schedule, sentAt: number): void {
    schedule.renewedAt = Math.max(schedule.renewedAt, sentAt);
    // Leave the schedule to the latest attempt. If a late request caused both a retry and the next
    // renewal, the requests to a slow cluster would multiply.
    if (sentAt < schedule.attemptedAt) return;
    schedule.batchFrom = schedule.renewedAt + schedule.session.ttlMs / JOINS_DIVISOR;
    schedule.dueAt = schedule.renewedAt + schedule.session.ttlMs / DUE_DIVISOR;
    this.#wakeAt(schedule.dueAt);
  }
}

/** Splits the sessions into groups that each fit into one request. */
function batches(schedules: Schedule[]): Schedule[][] {
  const groups: Schedule[][] = [];
  let total = Infinity;
  for (const schedule of schedules) {
    const size = SESSION_BYTES + Buffer.byteLength(JSON.stringify(schedule.session.check));
    if (total + size > REQUEST_BYTES_MAX) {
      groups.push([]);
      total = 0;
    }
    groups.at(-1)!.push(schedule);
    total += size;
  }
  return groups;
}
