/** A local copy of a ring. */

import { keepAlive } from "../clock.js";
import type { Context } from "../session.js";
import { Keeper } from "./keeper.js";
import { Member, type MemberOptions } from "./member.js";
import type { Table } from "./table.js";
import { View } from "./view.js";

/**
 * A local copy of a ring, which divides keys among the processes of a service. It follows the
 * changes in the background, so a lookup needs no request.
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

  /** The newest table that this process has. During an outage, that can be an old one. */
  get table(): Table {
    return this.#view.table;
  }

  /** Waits for a table with a higher epoch. Throws the reason of `signal` if that aborts. */
  newerThan(epoch: number, options: { signal?: AbortSignal } = {}): Promise<Table> {
    return this.#view.newerThan(epoch, [options.signal]).finally(keepAlive());
  }

  /**
   * Makes this process a member. The name is unique in the ring, and decides which slots it gets.
   *
   * This waits during an outage, and while another session has the name: after a restart, that can
   * be the old process.
   */
  async join(name: string, options: MemberOptions = {}): Promise<Member> {
    return new Member(await Keeper.join(this.#view, name, options).finally(keepAlive()));
  }

  /** Stops following the ring. Members that have joined through it leave without a hand-over. */
  close(): void {
    this.#view.close();
  }
}
