/** A held lock's checkpoint. See "Checkpoints" in `docs/internals/client-specification.md`. */

import { type Call, type Cluster, Deadline, isRefused } from "./cluster.js";
import { abortable, type Signals, throwIfAborted } from "./waiting.js";

export const TEXT_BYTES_MAX = 4096;

/** What an application can save. An integer is stored as its decimal text. */
export type CheckpointValue = string | number | bigint;

/** Returns the text to store for a value. The errors do not quote it, as it may be a secret. */
export function toText(value: CheckpointValue): string {
  if (typeof value !== "string" && typeof value !== "bigint" && !Number.isSafeInteger(value)) {
    const got = typeof value === "number" ? "another number" : typeof value;
    throw new TypeError(`a checkpoint must be a string, a safe integer or a bigint, got ${got}`);
  }
  const text = String(value);
  const bytes = Buffer.byteLength(text);
  if (bytes > TEXT_BYTES_MAX) {
    throw new RangeError(`a checkpoint must be at most ${TEXT_BYTES_MAX} bytes, got ${bytes}`);
  }
  if (!text.isWellFormed() || text.includes("\0")) {
    throw new RangeError("a checkpoint must not contain NUL or a lone surrogate");
  }
  return text;
}

/** A call that stores `text`, or deletes the checkpoint. */
interface Save {
  readonly text: string | undefined;
  readonly request: (change: object) => Call;
  readonly signals: Signals;
  /** The result of the write that completes this call. */
  readonly write: PromiseWithResolvers<void>;
  /** The result of the call, which `signals` can end before the write does. */
  readonly result: Promise<void>;
}

const isWanted = ({ signals }: Save): boolean => !signals.some((signal) => signal?.aborted);

/**
 * What the holder knows of a lock's checkpoint. One write is in flight at a time. The saves that
 * are called meanwhile share the next write, which carries the newest of their texts.
 */
export class Checkpoint {
  #text?: string;
  #version: number;
  /** The saves that the write in flight completes, and those that wait for the next write. */
  #sent: Save[] = [];
  #queued: Save[] = [];

  constructor(text?: string, version = 0) {
    this.#text = text;
    this.#version = version;
  }

  get text(): string | undefined {
    return this.#text;
  }

  get hasPendingSaves(): boolean {
    return this.#sent.length > 0;
  }

  /**
   * Stores `text`, or deletes the checkpoint. `request` builds the call that carries the change. A
   * write that fails, or whose saves are all aborted, may still arrive, but names a version that
   * the next write replaces.
   */
  async save(
    cluster: Cluster,
    text: string | undefined,
    request: Save["request"],
    signals: Signals,
  ): Promise<void> {
    throwIfAborted(signals);
    const write = Promise.withResolvers<void>();
    const result = abortable(write.promise, signals);
    this.#queued.push({ text, request, signals, write, result });
    if (!this.hasPendingSaves) void this.#writeQueued(cluster);
    await result;
  }

  /** Waits for the newest of the present saves that is not aborted, and throws its error. */
  async finishSaves(): Promise<void> {
    for (const save of [...this.#sent, ...this.#queued].reverse()) {
      try {
        return await save.result;
      } catch (error) {
        if (isWanted(save)) throw error;
      }
    }
  }

  async #writeQueued(cluster: Cluster): Promise<void> {
    for (;;) {
      const saves = (this.#sent = this.#queued.filter(isWanted));
      this.#queued = [];
      if (saves.length === 0) return;

      const unwanted = new AbortController();
      const results = Promise.allSettled(saves.map(({ result }) => result));
      void results.then(() => unwanted.abort("no call waits for the write"));
      try {
        await this.#write(cluster, saves.at(-1)!, unwanted.signal);
        for (const { write } of saves) write.resolve();
      } catch (error) {
        for (const { write } of saves) write.reject(error);
      }
    }
  }

  async #write(cluster: Cluster, { text, request }: Save, signal: AbortSignal): Promise<void> {
    const deadline = new Deadline(cluster, 0);
    const change = text === undefined ? { delete: true } : { text };
    for (;;) {
      const call = request({ version: this.#version, ...change });
      Object.assign(call, { deadline, once: true, stopsAtQuota: true, signals: [signal] });
      try {
        this.#version = (await cluster.call<{ version: number }>(call)).body.version;
        this.#text = text;
        return;
      } catch (error) {
        if (!isRefused(error, "version_stale")) throw error;
        this.#version = error.problem.version as number;
      }
    }
  }
}
