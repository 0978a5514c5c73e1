/** The public API of a ring member. `keeper.ts` implements the protocol behind it. */

import { ClientClosedError } from "../errors.js";
import { abortable } from "../waiting.js";
import type { Guard } from "./guard.js";
import type { Keeper } from "./keeper.js";
import { type Key, slotOf } from "./table.js";

/**
 * A ring member, which serves a share of the ring's keys. If the member loses its session, it
 * rejoins automatically. The member keeps the process alive until it has left the ring.
 */
export class Member {
  /** @internal */
  readonly keeper: Keeper;
  /**
   * Resolves when the member has left the ring permanently.
   *
   * The result is `undefined` after a completed drain, including a drain that an operator started.
   * Otherwise, the result is a `SlotsLostError`, a `MemberStalledError` or a `ClientClosedError`.
   * If your application did not ask the member to leave, it should exit.
   */
  readonly left: Promise<Error | undefined>;

  /** @internal */
  constructor(keeper: Keeper) {
    this.keeper = keeper;
    this.left = keeper.left;
  }

  /**
   * The member's state. `lost` means that the member has no valid session, usually because it could
   * not reach the cluster within the TTL. A lost member serves no keys until it has renewed its
   * session or rejoined.
   */
  get state(): "joined" | "lost" | "left" {
    if (this.keeper.hasLeft) return "left";
    return this.keeper.session.isValid ? "joined" : "lost";
  }

  /**
   * Starts a request for a key. Returns a guard, or `undefined` if this member may not serve the
   * key at the moment. No other member serves the key until the guard is released or becomes
   * invalid.
   *
   * Keep requests short: slots migrate in batches, so one long request can delay many keys.
   */
  serve(key: Key): Guard | undefined {
    return this.keeper.serve(slotOf(key));
  }

  /**
   * Hands off all slots to the other members and leaves the ring. If `left` resolves to an error,
   * throws that error. If `signal` aborts, throws the signal's reason, and the drain continues in
   * the background.
   */
  async drain(options: { signal?: AbortSignal } = {}): Promise<void> {
    this.keeper.drain();
    const error = await abortable(this.left, [options.signal]);
    if (error) throw error;
  }

  /**
   * Leaves the ring without handing off the slots, and calls no more callbacks. Other members can
   * take the slots immediately.
   */
  async close(): Promise<void> {
    this.keeper.leave(new ClientClosedError("the ring member is closed"));
    await this.left;
  }
}
