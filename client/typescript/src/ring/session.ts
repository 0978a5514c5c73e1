/**
 * The session of a ring member.
 *
 * A member stops serving when its session's local deadline passes. Unlike a lock holder, the member
 * keeps trying to renew the session. If a renewal succeeds, no other member can have taken the
 * slots, so the member resumes serving with the data that it already has.
 */

import { bootTime, keepAlive } from "../clock.js";
import type { Response } from "../cluster.js";
import { LockLostError } from "../errors.js";
import type { Renewable, Renewal } from "../renewer.js";
import { type Context, localDeadline, type OpenResponse } from "../session.js";
import { sleep, type Signals } from "../waiting.js";

/**
 * How long a member waits for its session to be closed. The request then continues in the
 * background, for up to `CLOSE_MS_MAX`.
 */
const CLOSE_WAIT_MS = 3_000;
const CLOSE_MS_MAX = 3_600_000;

export class MemberSession implements Renewable {
  readonly id: string;
  /** The first 8 hex characters of the session ID, which is how ring tables identify a session. */
  readonly shortId: string;
  readonly ttlMs: number;
  readonly check = {};
  /** Called when the session ends, or becomes valid again after a late renewal. */
  onChange = (): void => undefined;
  readonly #context: Context;
  readonly #ended = new AbortController();
  /** The local deadline, as a `bootTime` value. */
  #expiresAt: number;
  #closed?: Promise<void>;

  static async open(
    context: Context,
    owner: string,
    ttlMs: number,
    signals: Signals,
  ): Promise<MemberSession> {
    await context.liveness.reportDeaths();
    const body = { ttl_ms: ttlMs, owner };
    const call = { method: "POST", path: "/v1/sessions", body, once: true, signals } as const;
    const opened = await context.cluster.call<OpenResponse>({ ...call, timeoutMs: Infinity });
    const session = new MemberSession(context, opened);
    await context.liveness.add(session.id);
    return session;
  }

  private constructor(context: Context, { body, sentAt }: Response<OpenResponse>) {
    this.id = body.session;
    this.shortId = body.session.slice(0, 8);
    this.ttlMs = body.ttl_ms;
    this.#context = context;
    this.#expiresAt = localDeadline(sentAt, body.expires_in_ms);
    context.sessions.add(this);
    // If the request was retried, an earlier attempt may have opened the session, so part of the
    // TTL has already elapsed. Schedule renewals as if the request had been sent that much earlier.
    // For example, if 8 s of a 10 s TTL remain, count from 2 s before `sentAt`.
    context.renewer.add(this, sentAt + Math.min(0, body.expires_in_ms - body.ttl_ms));
  }

  /** Aborts when the session has ended permanently. */
  get ended(): AbortSignal {
    return this.#ended.signal;
  }

  /** The `bootTime` until which the session is known to exist, or 0 if the session has ended. */
  get validUntil(): number {
    return this.ended.aborted ? 0 : this.#expiresAt;
  }

  /**
   * Whether the local deadline is still in the future. This reads the clock instead of relying on a
   * timer, because timers fire late after a process pause or a blocked event loop.
   */
  get isValid(): boolean {
    return bootTime() < this.validUntil;
  }

  onRenewal({ cause, expires_in_ms }: Renewal, sentAt: number): void {
    if (this.ended.aborted) return;
    if (cause) {
      void this.abandon(new LockLostError(`the session ended: ${cause}`));
      return;
    }
    const wasValid = this.isValid;
    this.#expiresAt = Math.max(this.#expiresAt, localDeadline(sentAt, expires_in_ms));
    if (!wasValid) this.onChange();
  }

  /** Closes the session, so that other members can take the slots immediately. Never rejects. */
  abandon(reason: unknown): Promise<void> {
    this.#closed ??= this.#close(reason);
    return this.#closed;
  }

  onClientClosed(reason: unknown): Promise<void> {
    return this.abandon(reason);
  }

  async #close(reason: unknown): Promise<void> {
    const { cluster, liveness, renewer, sessions } = this.#context;
    renewer.remove(this);
    this.#ended.abort(reason);
    this.onChange();
    const call = { method: "DELETE", path: `/v1/sessions/${this.id}`, isRelease: true } as const;
    const deleted = cluster.call({ ...call, timeoutMs: CLOSE_MS_MAX, background: true });
    // `sleep` ignores a rejection of `deleted`. The session then expires with its TTL.
    await sleep(CLOSE_WAIT_MS, [], deleted.then()).finally(keepAlive());
    sessions.delete(this);
    liveness.remove(this.id);
  }
}
