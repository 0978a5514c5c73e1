/** A held lock's checkpoint. See "Checkpoints" in `docs/internals/client-specification.md`. */

import { type Call, type Cluster, Deadline, isRefused } from "./cluster.js";

const TEXT_BYTES_MAX = 4096;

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

/** What the holder knows of a lock's checkpoint. */
export class Checkpoint {
  #text?: string;
  #version: number;
  /** Resolves when the latest write has ended. */
  #idle?: Promise<unknown>;

  constructor(text?: string, version = 0) {
    this.#text = text;
    this.#version = version;
  }

  get text(): string | undefined {
    return this.#text;
  }

  /**
   * Stores `text`, or deletes the checkpoint, after all earlier writes have ended. `request` builds
   * the call that carries the change. A write that fails or is aborted may still arrive, but names
   * a version that the next write replaces.
   */
  write(
    cluster: Cluster,
    text: string | undefined,
    request: (change: object) => Call,
  ): Promise<void> {
    const send = async (): Promise<void> => {
      const deadline = new Deadline(cluster, 0);
      const change = text === undefined ? { delete: true } : { text };
      for (;;) {
        const call = request({ version: this.#version, ...change });
        Object.assign(call, { deadline, once: true, stopsAtQuota: true });
        try {
          this.#version = (await cluster.call<{ version: number }>(call)).body.version;
          this.#text = text;
          return;
        } catch (error) {
          if (!isRefused(error, "version_stale")) throw error;
          this.#version = error.problem.version as number;
        }
      }
    };
    const written = this.#idle?.then(send) ?? send();
    this.#idle = written.catch(() => undefined);
    return written;
  }
}
