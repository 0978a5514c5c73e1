/**
 * Combines the writes of concurrent calls into requests to `POST /v1/batch`, which saves most of
 * the CPU time of HTTP and bounds the number of connections. Under low load, requests are sent on
 * their own and never wait for each other.
 */

import { setImmediate, setTimeout } from "./timers.js";

/** How many requests are in flight on their own before batching starts. */
export const UNBATCHED_MAX = 8;
/** How many batches are in flight before requests accumulate for the next one. */
export const BATCHES_MAX = 4;
/**
 * With a distant cluster, a request could wait a whole round trip for a batch to return. After this
 * time, the queued requests therefore get an extra batch, up to `WITH_EXTRA_MAX` in flight. A full
 * queue gets none, because the cluster is then the bottleneck.
 */
export const EXTRA_DELAY_MS = 6;
export const WITH_EXTRA_MAX = 16;
/** These limits keep a batch within those of the cluster. A larger request is sent on its own. */
export const ENTRIES_MAX = 256;
export const ENTRY_BYTES_MAX = 3_500;

export class Batcher<Entry> {
  /** The number of requests in flight on their own. The caller maintains it. */
  unbatched = 0;
  readonly #send: (entries: Entry[]) => Promise<void>;
  /** The queued releases, which go first because others may be waiting for their locks. */
  readonly #releases = new Set<Entry>();
  readonly #others = new Set<Entry>();
  #batches = 0;
  #isScheduled = false;
  #hasTimer = false;

  /** `send` sends one batch and delivers its results. It must not reject. */
  constructor(send: (entries: Entry[]) => Promise<void>) {
    this.#send = send;
  }

  /** Whether a new request must be queued instead of being sent on its own. */
  get isBusy(): boolean {
    return this.#batches > 0 || this.#isScheduled || this.unbatched >= UNBATCHED_MAX;
  }

  add(entry: Entry, isRelease = false): void {
    (isRelease ? this.#releases : this.#others).add(entry);
    this.#schedule();
  }

  /** Removes an entry unless it has been sent. */
  remove(entry: Entry): void {
    this.#releases.delete(entry);
    this.#others.delete(entry);
  }

  get #length(): number {
    return this.#releases.size + this.#others.size;
  }

  /** Lets all requests of this iteration of the event loop join the next batch. */
  #schedule(): void {
    if (this.#isScheduled) return;
    this.#isScheduled = true;
    setImmediate(() => {
      this.#isScheduled = false;
      this.#start(BATCHES_MAX);
    });
  }

  #start(limit: number): void {
    while (this.#length > 0 && this.#batches < limit) void this.#run();
    if (this.#length === 0 || this.#hasTimer) return;

    this.#hasTimer = true;
    const sendExtra = (): void => {
      if (this.#length < ENTRIES_MAX) this.#start(WITH_EXTRA_MAX);
      this.#hasTimer = false;
    };
    setTimeout(sendExtra, EXTRA_DELAY_MS).unref();
  }

  async #run(): Promise<void> {
    const entries: Entry[] = [];
    for (const queue of [this.#releases, this.#others]) {
      for (const entry of queue) {
        if (entries.length === ENTRIES_MAX) break;
        entries.push(entry);
        queue.delete(entry);
      }
    }

    this.#batches++;
    await this.#send(entries);
    this.#batches--;
    // The callers of a large batch are about to send their next requests. Keep batching those.
    if (this.#length > 0 || entries.length > UNBATCHED_MAX) this.#schedule();
  }
}
