/** Keeps a local copy of a ring's table up to date by following the ring's watch stream. */

import type { Cluster } from "../cluster.js";
import { ClientClosedError } from "../errors.js";
import type { Request } from "../node.js";
import type { Context } from "../session.js";
import { abortable, sleep, type Signals } from "../waiting.js";
import { type RingEvent, Table } from "./table.js";

/** The idle timeout of the watch stream. The node sends a comment every second as a heartbeat. */
export const STREAM_IDLE_MS_MAX = 4_000;
const BACKOFF_MS_MIN = 20;
const BACKOFF_MS_MAX = 1_000;

/** A set of listeners that are notified of each change. */
export class Changes {
  readonly listeners = new Set<() => void>();

  notify(): void {
    for (const listener of this.listeners) listener();
  }

  /** Waits for the next change. If `ms` is given, returns after that time at the latest. */
  async next(signals: Signals, ms?: number): Promise<void> {
    let listener!: () => void;
    const changed = new Promise<void>((resolve) => {
      listener = resolve;
      this.listeners.add(listener);
    });
    const over = ms === undefined ? abortable(changed, signals) : sleep(ms, signals, changed);
    await over.finally(() => this.listeners.delete(listener));
  }
}

export class View {
  readonly changes = new Changes();
  readonly #closed = new AbortController();
  /** The signals that abort when the ring is closed and when the client is closed. */
  readonly closed: Signals;

  static async open(context: Context, name: string): Promise<View> {
    const path = `/v1/rings/${encodeURIComponent(name)}`;
    const { body } = await context.cluster.call<RingEvent>({ method: "GET", path });
    return new View(context, path, new Table(body));
  }

  private constructor(
    readonly context: Context,
    readonly path: string,
    public table: Table,
  ) {
    this.closed = [this.#closed.signal, context.cluster.closed];
    // `#follow` rejects only when the ring or the client is closed.
    this.#follow(context.cluster).catch(() => undefined);
  }

  async newerThan(epoch: number, signals: Signals): Promise<Table> {
    while (this.table.epoch <= epoch) await this.changes.next([...signals, ...this.closed]);
    return this.table;
  }

  close(): void {
    this.#closed.abort(new ClientClosedError("the ring is closed"));
  }

  async #follow(cluster: Cluster): Promise<never> {
    for (let delayMs = BACKOFF_MS_MIN; ;) {
      const node = cluster.preferred;
      const before = this.table;
      const failure = await cluster
        .send(node, this.#watchRequest(), STREAM_IDLE_MS_MAX)
        .catch((error) => error);
      const wasBelowMax = delayMs < BACKOFF_MS_MAX;
      // Back off further unless the stream delivered a table.
      delayMs = this.table === before ? Math.min(2 * delayMs, BACKOFF_MS_MAX) : BACKOFF_MS_MIN;
      cluster.avoid(node);
      await sleep(delayMs, this.closed);
      // Warn once per outage, when the backoff first reaches its maximum.
      if (wasBelowMax && delayMs === BACKOFF_MS_MAX) {
        const reason = failure.message ?? "the node closed the event stream";
        this.context.warn(`cannot watch ${this.path}, retrying: ${node.url}: ${reason}`);
      }
    }
  }

  /** Builds a watch request, which updates `table` as events arrive. */
  #watchRequest(): Request {
    const invalid = new AbortController();
    // Each stream starts with a complete table, which is older than `this.table` if the node is
    // lagging. Later events are deltas, so track the stream's own table separately.
    let last: Table | undefined;
    let rest = "";
    const onHead: Request["onHead"] = (status) => {
      if (status !== 200) throw new Error(`unexpected response status ${status}`);
    };
    const onPart = (part: string): void => {
      const lines = part.split("\n");
      lines[0] = rest + lines[0];
      rest = lines.pop()!;
      for (const line of lines.filter((line) => line.startsWith("data:"))) {
        try {
          last = new Table(JSON.parse(line.slice("data:".length)), last);
        } catch (error) {
          return invalid.abort(error);
        }
        if (last.epoch < this.table.epoch) continue;
        this.table = last;
        this.changes.notify();
      }
    };
    const signals = [...this.closed, invalid.signal];
    return { method: "GET", path: `${this.path}/watch`, onHead, onPart, signals };
  }
}
