/** The options of a ring member. */

import type { Slots } from "./slots.js";

/**
 * Options and callbacks for `Ring.join`. All durations are in milliseconds.
 *
 * At most one callback runs for a slot at a time, and the slot has no guards while the callback
 * runs. Callbacks for different slots can run concurrently. If a callback throws, it is retried,
 * and its slots remain unavailable in the meantime. The `signal` argument of a callback aborts when
 * the member's session ends.
 */
export interface MemberOptions {
  /**
   * The addresses at which other processes reach this member, keyed by purpose. `shard` requires an
   * `http` entry in the form `HOST:PORT` or `http[s]://HOST:PORT`.
   */
  addresses?: Record<string, string>;
  /** This member's share of the slots relative to other members, from 1 to 16. Default: 1. */
  weight?: number;
  /**
   * The session's TTL: how long other members wait for the slots if this host fails. Default: 10 s.
   */
  ttlMs?: number;
  /** How long the ring may report the member as stalled before the member leaves. Default: 20 s. */
  stallTimeoutMs?: number;
  /** Cancels a pending `join`. Aborting the signal has no effect once the member has joined. */
  signal?: AbortSignal;
  /**
   * Called before the member starts serving slots. First write `slots.epoch` to your data store,
   * and then load the slots' data. The order matters: until the store has the new epoch, a late
   * write from the previous member can still change the data.
   */
  takeOver?(slots: Slots, signal: AbortSignal): unknown;
  /**
   * Called when slots migrate to another member. Save the slots' data and discard the local copy.
   * The next member starts serving the slots only after this callback has finished.
   */
  giveUp?(slots: Slots, signal: AbortSignal): unknown;
  /**
   * Called when the member has lost slots. Discard the slots' data without saving it, because
   * another member may already be serving them.
   */
  lose?(slots: Slots): unknown;
}
