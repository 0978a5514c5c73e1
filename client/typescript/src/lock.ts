/** The handle that the application receives for an acquired lock. */

import { type CheckpointValue, toText } from "./checkpoint.js";
import { checkDuration } from "./durations.js";
import { LockLostError } from "./errors.js";
import { checkKeys, checkOptions, type ReleaseOptions, type SaveOptions } from "./options.js";
import type { Session } from "./session.js";

const finalizer = new FinalizationRegistry<Session>((session) => session.onCollected());

/**
 * An acquired lock. The client renews the lock until it is released or lost.
 *
 * Garbage collection does not release the lock. If this object is collected while the lock is held,
 * the client emits a warning. The lock is then renewed until the client is closed or the process
 * exits, and expires after its TTL.
 */
export class Lock {
  /**
   * The lock name. After `lockAll`, `name`, `fence` and `index` refer to the first name in the
   * list. After `lockAny`, they refer to the lock that was granted.
   */
  readonly name: string;
  /**
   * The fencing token: a number that is higher for each later holder of the lock. Send the token
   * with each write, so that the protected resource can reject writes from a holder that has lost
   * the lock without detecting the loss.
   */
  readonly fence: number;
  /** The fencing token of each lock, by lock name. Useful after `lockAll`. */
  readonly fences: ReadonlyMap<string, number>;
  /**
   * The permit index. With `mode: { permits: 1, of: n }`, this is a number from 0 to n - 1 that no
   * other holder has. Use the index to select an item of a resource pool, and check fencing tokens
   * separately for each item. `undefined` in all other modes.
   */
  readonly index: number | undefined;
  /** The permit index of each lock, by lock name. Empty if the leases have no index. */
  readonly indexes: ReadonlyMap<string, number>;
  readonly #session: Session;
  readonly #isExclusive: boolean;
  /**
   * Whether the application has read `signal` or called `release`. If so, it has had a way to
   * detect a loss, and the end of an `await using` block does not report the same loss again.
   */
  #isWatched = false;

  /** Not for use by applications. Call `Client.lock` to obtain a `Lock`. */
  constructor(name: string, session: Session, isExclusive: boolean) {
    this.name = name;
    this.fence = session.fences.get(name)!;
    this.fences = new Map(session.fences);
    this.index = session.indexes.get(name);
    this.indexes = new Map(session.indexes);
    this.#session = session;
    this.#isExclusive = isExclusive;
    finalizer.register(this, session, this);
  }

  /**
   * A signal that aborts with a `LockLostError` when the lock is lost, and with a
   * `LockReleasedError` when the lock is released.
   *
   * The signal aborts before another client can acquire the lock, unless an operator breaks the
   * lock or the event loop is blocked.
   *
   * Reading this property also checks the local deadline. `lock.signal.throwIfAborted()` is
   * therefore accurate even immediately after a process pause, before overdue timers have fired.
   */
  get signal(): AbortSignal {
    this.#isWatched = true;
    return this.#session.signal;
  }

  /**
   * A signal that aborts with a `LockRevokedError` when an operator revokes the lock, which asks
   * the holder to release it. The signal may already be aborted when you receive the `Lock`. If you
   * have not released the lock by the operator's deadline, `signal` aborts as well.
   */
  get revoked(): AbortSignal {
    return this.#session.revoked;
  }

  /** The text that was last saved, by this holder or an earlier one, or `undefined`. */
  get checkpoint(): string | undefined {
    return this.#session.checkpoints?.get(this.name)?.text;
  }

  /** The checkpoint of each lock, by lock name. Useful after `lockAll`. */
  get checkpoints(): ReadonlyMap<string, string | undefined> {
    const known = this.#session.checkpoints;
    return new Map(this.fences.keys().map((name) => [name, known?.get(name)?.text]));
  }

  /**
   * Stores a checkpoint for the next holder of the lock, and resolves once it is durable. A
   * checkpoint is a text of up to 4,096 bytes without NUL. An integer is stored as its decimal
   * text. The lock must be exclusive. If a newer text is saved before this one has been sent, both
   * calls complete with its write.
   *
   * Throws a `LockLostError` if the lease has ended, and a `RefusedError` if the storage quota is
   * full. After a `LockLostError`, an `UnavailableError` or an abort, the checkpoint may or may not
   * have been saved, but it never overwrites a later one.
   */
  async save(checkpoint: CheckpointValue, options: SaveOptions = {}): Promise<void> {
    await this.#save(toText(checkpoint), options);
  }

  /** Deletes the checkpoint. The errors are those of `save`. */
  async clearCheckpoint(options: SaveOptions = {}): Promise<void> {
    await this.#save(undefined, options);
  }

  /**
   * Like `save` followed by `release`, but in one commit, and only for a single lock. Finish the
   * work first, because the next holder can start before `signal` aborts.
   *
   * If the checkpoint is refused, the lock stays held. If the outcome is unknown, the lease ends.
   */
  async saveAndRelease(checkpoint: CheckpointValue): Promise<void> {
    const text = toText(checkpoint);
    this.#checkWritable(this.name);
    if (this.fences.size > 1) {
      throw new TypeError("there are multiple locks; call save and then release");
    }
    try {
      await this.#session.saveAndRelease(this.name, text);
    } finally {
      if (this.#session.hasEnded) {
        this.#isWatched = true;
        finalizer.unregister(this);
      }
    }
  }

  async #save(text: string | undefined, options: SaveOptions): Promise<void> {
    checkOptions(options);
    checkKeys(options, ["name", "signal"]);
    const { name = this.name, signal } = options;
    this.#checkWritable(name);
    try {
      await this.#session.save(name, text, signal);
    } catch (error) {
      // Reporting the loss again would wrap this error in a `SuppressedError`.
      if (error instanceof LockLostError) this.#isWatched = true;
      throw error;
    }
  }

  #checkWritable(name: string): void {
    const { label } = this.#session;
    if (!this.#isExclusive) {
      throw new TypeError(`${label} is not held exclusively, so its checkpoint is read-only`);
    }
    if (!this.fences.has(name)) throw new RangeError(`"${name}" is not a name of ${label}`);
  }

  /**
   * Completes the saves whose calls are still waiting, and releases the lock. If the newest of
   * those saves fails, the lock is released without a period, and this method throws the error.
   *
   * Throws a `LockLostError` if the lock had already been lost, or if the cluster no longer knows.
   * During an outage, the release is retried until the lease has ended, but at least for 10 s. It
   * then throws an `UnavailableError`, and the lock becomes free when its TTL expires. If the
   * options are invalid, releases the lock without a period, and then throws.
   */
  async release(options: ReleaseOptions = {}): Promise<void> {
    this.#isWatched = true;
    finalizer.unregister(this);
    let oncePerMs: number | undefined;
    try {
      checkOptions(options);
      checkKeys(options, ["oncePerMs"]);
      oncePerMs = checkDuration("oncePerMs", options.oncePerMs);
    } catch (error) {
      await this.#session.release(undefined).catch(() => {});
      throw error;
    }
    await this.#session.release(oncePerMs);
  }

  /**
   * Releases the lock at the end of an `await using` block.
   *
   * If the lock was lost, this throws a `LockLostError`, unless `release` or a `signal` that the
   * application has read has already reported the loss. Throwing again could mask an error from the
   * block.
   *
   * If a pending save fails, this throws its error. Any other failure only causes a warning,
   * because the lease then expires with its TTL.
   */
  async [Symbol.asyncDispose](): Promise<void> {
    const isLossKnown = this.#isWatched && this.#session.hasEnded;
    const wasReleased = this.#session.isClosed;
    const saves = wasReleased ? undefined : this.#session.finishSaves();
    const [saved, released] = await Promise.allSettled([saves, this.release()]);
    if (saved.status === "rejected") throw saved.reason;
    if (released.status === "fulfilled") return;

    if (released.reason instanceof LockLostError) {
      if (!isLossKnown) throw released.reason;
    } else if (!wasReleased) {
      this.#session.warnOfFailedRelease(released.reason);
    }
  }
}
