/** The public API for following and joining a ring. */

import { keepAlive } from "../clock.js";
import { checkDuration, checkTimeout } from "../durations.js";
import type { Context } from "../session.js";
import { Keeper } from "./keeper.js";
import { Member } from "./member.js";
import type { MemberOptions } from "./options.js";
import type { Table } from "./table.js";
import { View } from "./view.js";

/**
 * A local copy of a ring, which shards keys across the processes of a service by consistent
 * hashing. The copy is updated in the background, so looking up a key does not send a request.
 */
export class Ring {
  readonly #view: View;

  /** @internal */
  static async follow(context: Context, name: string): Promise<Ring> {
    return new Ring(await View.open(context, name));
  }

  private constructor(view: View) {
    this.#view = view;
  }

  /** The latest table that this process has received. During an outage, it can be out of date. */
  get table(): Table {
    return this.#view.table;
  }

  /**
   * Waits for a table whose epoch is higher than `epoch`. If `signal` aborts, throws its reason.
   */
  newerThan(epoch: number, options: { signal?: AbortSignal } = {}): Promise<Table> {
    return this.#view.newerThan(epoch, [options.signal]).finally(keepAlive());
  }

  /**
   * Joins the ring as a member. `name` must be unique within the ring, and determines which slots
   * the member is assigned.
   *
   * The call keeps waiting during an outage, and while another session is using the name. After a
   * restart, that session can belong to the previous process.
   */
  async join(name: string, options: MemberOptions = {}): Promise<Member> {
    options = {
      ...options,
      ttlMs: checkDuration("ttlMs", options.ttlMs),
      stallTimeoutMs: checkTimeout("stallTimeoutMs", options.stallTimeoutMs),
    };
    return new Member(await Keeper.join(this.#view, name, options).finally(keepAlive()));
  }

  /**
   * Stops following the ring. Members that joined through this object leave the ring without
   * handing off their slots.
   */
  close(): void {
    this.#view.close();
  }
}
