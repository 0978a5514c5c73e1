/**
 * Runs the membership protocol for one ring member: joining, taking and releasing slots, draining,
 * and rejoining after a lost session. See `docs/internals/ring-member-specification.md`.
 *
 * Whenever the table, the session or a slot changes, the keeper runs a reconciliation step, which
 * starts all callbacks and requests that are due. A step never waits, so a callback that hangs
 * delays neither other callbacks nor the stall timeout. `slots.ts` decides what is due for each
 * slot.
 */

import { bootTime, checkAt, keepAlive } from "../clock.js";
import { type Call, isRefused } from "../cluster.js";
import { ClientClosedError, LockLostError, MemberStalledError, SlotsLostError } from "../errors.js";
import { clearTimeout, setImmediate } from "../timers.js";
import { abortable, sleep, type Signals } from "../waiting.js";
import type { Guard } from "./guard.js";
import type { MemberOptions } from "./options.js";
import { MemberSession } from "./session.js";
import { OwnedSlots, rangesOf, type SlotCall, Slots } from "./slots.js";
import type { MemberInfo, Table } from "./table.js";
import { Changes, type View } from "./view.js";

/** The delay before a failed request or callback is retried. */
const RETRY_DELAY_MS = 250;
/** The delay before a failed rejoin is retried. */
const JOIN_DELAY_MS = 1_000;
const DEFAULT_TTL_MS = 10_000;
const DEFAULT_STALL_TIMEOUT_MS = 20_000;

/** The member's state for one session. A member that rejoins gets a new `Membership`. */
interface Membership {
  readonly session: MemberSession;
  /** Whether the member was draining in the last table that listed it. */
  wasDraining?: boolean;
  /** Whether the cluster has confirmed that the drain is complete. */
  isDrained?: boolean;
  /** The `bootTime` since which the table has continuously shown the member as stalled. */
  stalledSince?: number;
  /** Whether the drain request is in flight or has succeeded. */
  hasRequestedDrain?: boolean;
  /** This flag and those below prevent concurrent requests of the same kind. */
  isTaking?: boolean;
  isReleasing?: boolean;
  isConfirming?: boolean;
  isCheckingSession?: boolean;
  isRejoining?: boolean;
}

export class Keeper {
  /** Notifies its listeners after each step. */
  readonly changes = new Changes();
  readonly left: Promise<Error | undefined>;
  readonly #options: MemberOptions;
  readonly #slots = new OwnedSlots();
  readonly #leaving = new AbortController();
  #membership!: Membership;
  /** Whether the application, as opposed to an operator, has requested a drain. */
  #wantsDrain = false;
  #isStepDue = false;
  #timer?: NodeJS.Timeout;
  #onLeft!: (error?: Error) => void;

  static async join(view: View, name: string, options: MemberOptions): Promise<Keeper> {
    const keeper = new Keeper(view, name, options);
    keeper.#startMembership(await keeper.#join([options.signal]));
    view.changes.listeners.add(keeper.#wake);
    abortable(keeper.left, view.closed)
      .catch((closed) => keeper.leave(closed))
      .finally(keepAlive());
    return keeper;
  }

  private constructor(
    readonly view: View,
    readonly name: string,
    options: MemberOptions,
  ) {
    this.#options = options;
    this.left = new Promise((resolve) => (this.#onLeft = resolve));
  }

  get session(): MemberSession {
    return this.#membership.session;
  }

  /** Aborts when the member leaves. */
  get leaving(): AbortSignal {
    return this.#leaving.signal;
  }

  get hasLeft(): boolean {
    return this.#leaving.signal.aborted;
  }

  serve(slot: number): Guard | undefined {
    return this.#slots.enter(slot, this.#wake);
  }

  drain(): void {
    this.#wantsDrain = true;
    this.#wake();
  }

  /** Stops serving immediately and closes the session. `error` is omitted after a drain. */
  leave(error?: Error): void {
    if (this.hasLeft) return;
    const reason = error ?? new ClientClosedError("the ring member was drained");
    this.#leaving.abort(reason);
    clearTimeout(this.#timer);
    this.view.changes.listeners.delete(this.#wake);
    void this.session.abandon(reason).then(() => this.#onLeft(error));
    this.#slots.dismiss(this.session);
  }

  #startMembership(session: MemberSession): void {
    this.#membership = { session };
    session.onChange = this.#wake;
    this.#wake();
  }

  /**
   * Schedules a step. A step scans all slots, so all changes within one iteration of the event loop
   * are coalesced into a single step.
   */
  readonly #wake = (): void => {
    if (this.#isStepDue) return;
    this.#isStepDue = true;
    setImmediate(() => {
      this.#isStepDue = false;
      if (!this.hasLeft && !this.view.closed.some((signal) => signal?.aborted)) this.#step();
      this.#slots.dismiss(this.session);
      this.changes.notify();
    });
  };

  #step(): void {
    const membership = this.#membership;
    const { session } = membership;
    const { table } = this.view;
    const info = table.members.get(this.name);
    const isListed = info?.session === session.shortId && info.state !== "lost";
    const isOnRing = isListed && !session.ended.aborted;
    if (isOnRing) membership.wasDraining = info.state === "draining";

    membership.stalledSince =
      isOnRing && info.stalled ? (membership.stalledSince ?? bootTime()) : undefined;
    const leavesAt =
      (membership.stalledSince ?? Infinity) +
      (this.#options.stallTimeoutMs ?? DEFAULT_STALL_TIMEOUT_MS);
    if (bootTime() >= leavesAt) {
      const reason = "stalled: a callback or request did not finish within the stall timeout";
      this.#warn(`${reason}; leaving the ring`);
      return this.leave(new MemberStalledError(`ring member "${this.name}" ${reason}`));
    }

    // After the session's local deadline, another member may have taken the slots. The member
    // therefore starts no work on them until a renewal shows whether the session still exists.
    const { isValid, validUntil } = session;
    clearTimeout(this.#timer);
    this.#timer = checkAt(Math.min(leavesAt, isValid ? validUntil : Infinity), this.#wake);
    if (!isOnRing) this.#stepOffRing(membership, table);
    else if (isValid) this.#stepOnRing(membership, table, info);
  }

  #stepOnRing(membership: Membership, table: Table, info: MemberInfo): void {
    const { session } = membership;
    const { epoch } = table;
    const due = this.#slots.update(table, this.name, session);
    for (const call of due.calls) void this.#runCallback(call);

    // Keep at most one request of each kind in flight. Slots that become due in the meantime go
    // into the next request, so a loaded cluster receives fewer, larger requests.
    if (due.take.length > 0 && !membership.isTaking) {
      membership.isTaking = true;
      const body = { epoch, ranges: rangesOf(due.take) };
      void this.#request(session, "take", body, () => (membership.isTaking = false));
    }
    if (due.release.length > 0 && !membership.isReleasing) {
      membership.isReleasing = true;
      const body = { epoch, ranges: rangesOf(due.release) };
      void this.#request(session, "release", body, () => (membership.isReleasing = false));
    }
    if (info.loading && due.isLoaded && !membership.isConfirming) {
      membership.isConfirming = true;
      void this.#request(session, "confirm", { epoch }, () => (membership.isConfirming = false));
    }
    if (this.#wantsDrain && !membership.hasRequestedDrain) {
      membership.hasRequestedDrain = true;
      void this.#request(session, "drain", {}, (isDone) => (membership.hasRequestedDrain = isDone));
    }
  }

  /**
   * Handles a member that is no longer on the ring. Once its slots are unloaded, the member leaves
   * if it was draining. Otherwise, it rejoins if its session has ended.
   */
  #stepOffRing(membership: Membership, table: Table): void {
    for (const call of this.#slots.update(table, this.name).calls) void this.#runCallback(call);
    if (membership.isDrained) {
      if (this.#slots.isEmpty) this.leave();
    } else if (!membership.session.ended.aborted) {
      if (!membership.isCheckingSession) void this.#checkDrained(membership);
    } else if (this.#wantsDrain || membership.wasDraining) {
      const text =
        `ring member "${this.name}" lost its session before the drain completed; slot ` +
        "data may not have been saved";
      if (this.#slots.isEmpty) this.leave(new SlotsLostError(text));
    } else if (!membership.isRejoining) {
      membership.isRejoining = true;
      void this.#rejoin();
    }
  }

  async #runCallback(call: SlotCall): Promise<void> {
    const { callback, session, epoch, before } = call;
    try {
      await this.#options[callback]?.(new Slots(epoch, before), session.ended);
      this.#slots.succeeded(call);
    } catch (error) {
      if (!this.hasLeft) this.#warn(`callback ${callback} failed, retrying: ${error}`);
      await sleep(RETRY_DELAY_MS, []);
      this.#slots.failed(call);
    }
    this.#wake();
  }

  /**
   * Sends a `take`, `release`, `confirm` or `drain` request, and tells `finish` whether the request
   * succeeded. A `take` or `release` that arrives late is harmless, because the cluster ignores it
   * for slots that were taken after the epoch in the request.
   */
  async #request(
    session: MemberSession,
    action: string,
    fields: object,
    finish: (isDone: boolean) => void,
  ): Promise<void> {
    try {
      await this.#sendChange(session, "POST", `/${action}`, fields, []);
      finish(true);
    } catch (error) {
      await sleep(RETRY_DELAY_MS, []);
      if (!session.ended.aborted) this.#warn(`${action} request failed, retrying: ${error}`);
      finish(false);
    }
    this.#wake();
  }

  /** Sends a write for this member, and waits until the local table reflects the write. */
  async #sendChange(
    session: MemberSession,
    method: Call["method"],
    suffix: string,
    fields: object,
    signals: Signals,
  ): Promise<void> {
    signals = [...signals, session.ended];
    const { body } = await this.view.context.cluster.call<{ epoch: number }>({
      method,
      path: `${this.view.path}/members/${encodeURIComponent(this.name)}${suffix}`,
      body: { ...fields, session: session.id },
      timeoutMs: Infinity,
      signals,
    });
    await this.view.newerThan(body.epoch - 1, signals);
  }

  /**
   * Joins the ring with a new session. Starts over if the session ends before the join succeeds.
   */
  async #join(signals: Signals): Promise<MemberSession> {
    const { addresses, weight, ttlMs = DEFAULT_TTL_MS } = this.#options;
    let session: MemberSession | undefined;
    let hasWarned = false;
    for (;;) {
      try {
        session ??= await MemberSession.open(this.view.context, this.name, ttlMs, signals);
        await this.#sendChange(session, "PUT", "", { addresses, weight }, signals);
        return session;
      } catch (error) {
        if (isRefused(error, "held")) {
          if (!hasWarned) this.#warn("member name is in use, waiting until it is free");
          hasWarned = true;
        } else {
          // The join may have taken effect despite the error. Close the session, which would
          // otherwise keep the member name in use.
          await session?.abandon(error);
          session = undefined;
          if (!isRefused(error, "session_gone") && !(error instanceof LockLostError)) throw error;
        }
      }
      await sleep(RETRY_DELAY_MS, []);
    }
  }

  async #rejoin(): Promise<void> {
    this.#warn(`lost its session, rejoining: ${this.session.ended.reason.message}`);
    while (!this.hasLeft) {
      try {
        const session = await this.#join([this.#leaving.signal]);
        if (this.hasLeft || this.#wantsDrain)
          return await session.abandon(this.session.ended.reason);
        return this.#startMembership(session);
      } catch (error) {
        if (!this.hasLeft) this.#warn(`cannot join the ring, retrying: ${error}`);
        await sleep(JOIN_DELAY_MS, []);
      }
    }
  }

  /**
   * Determines why the table no longer lists this member, which happens both after a drain and
   * after a lost session. If the session still exists, the member was drained and has released all
   * of its slots.
   */
  async #checkDrained(membership: Membership): Promise<void> {
    const { session } = membership;
    membership.isCheckingSession = true;
    try {
      const path = `/v1/sessions/${session.id}`;
      await this.view.context.cluster.call({ method: "GET", path, signals: [session.ended] });
      membership.isDrained = true;
    } catch (error) {
      if (isRefused(error, "session_gone")) void session.abandon(new LockLostError(error.message));
      else await sleep(RETRY_DELAY_MS, []);
    }
    membership.isCheckingSession = false;
    this.#wake();
  }

  #warn(message: string): void {
    this.view.context.warn(`ring member "${this.name}": ${message}`);
  }
}
