/** Waits that several signals can abort. */

import { clearTimeout, performance, setTimeout } from "./timers.js";

export type Signals = readonly (AbortSignal | undefined)[];
type Listener = (reason: unknown) => void;

/** A longer timer would fire at once. */
export const TIMER_MS_MAX = 2 ** 31 - 1;
/** Under overload, one of so many turns still goes to the oldest task, so that none starves. */
const OLDEST_EVERY = 4;

/** Thousands of waits can share a signal, and `addEventListener` takes longer with each one. */
const listeners = new WeakMap<AbortSignal, Set<Listener>>();

function listenersOf(signal: AbortSignal): Set<Listener> {
  const known = listeners.get(signal);
  if (known) return known;
  const added = new Set<Listener>();
  listeners.set(signal, added);
  signal.addEventListener("abort", () => added.forEach((listener) => listener(signal.reason)));
  return added;
}

export function throwIfAborted(signals: Signals): void {
  for (const signal of signals) signal?.throwIfAborted();
}

/** Waits for `work`, or throws the reason of a signal. The work itself continues. */
export async function abortable<T>(work: Promise<T>, signals: Signals): Promise<T> {
  const sets = signals.flatMap((signal) => (signal ? [listenersOf(signal)] : []));
  let abort: Listener;
  try {
    return await new Promise<T>((resolve, reject) => {
      abort = reject;
      work.then(resolve, reject);
      throwIfAborted(signals);
      for (const set of sets) set.add(abort);
    });
  } finally {
    for (const set of sets) set.delete(abort!);
  }
}

/** Waits for `ms`, or `until` something has happened. This does not keep the process alive. */
export async function pause(ms: number, signals: Signals, until?: Promise<void>): Promise<void> {
  let timer;
  const over = new Promise<void>((resolve) => {
    timer = setTimeout(resolve, Math.ceil(ms)).unref();
    until?.then(resolve, () => resolve());
  });
  try {
    await abortable(over, signals);
  } finally {
    clearTimeout(timer);
  }
}

/**
 * Limits how many tasks do something at the same time. The others wait in line.
 *
 * For `lifoMs` after a task has given up, the newest goes first (adaptive LIFO). Otherwise, each
 * turn would go to a task that is about to give up, too.
 */
export class Turns {
  readonly #line: (() => void)[] = [];
  readonly #lifoMs: number;
  #lifoUntil = 0;
  #passed = 0;
  #free: number;

  constructor(count: number, lifoMs = 0) {
    this.#free = count;
    this.#lifoMs = lifoMs;
  }

  /** Waits for a turn while `leftMs` returns a time. Call `end` if this returns `true`. */
  async begin(signals: Signals, leftMs: () => number): Promise<boolean> {
    if (this.#free > 0) {
      this.#free--;
      return true;
    }

    let hasTurn = false;
    let wake: () => void;
    const turn = new Promise<void>((resolve) => (wake = resolve));
    const grant = (): void => {
      hasTurn = true;
      wake();
    };
    this.#line.push(grant);

    try {
      while (!hasTurn && leftMs() > 0) {
        await pause(Math.min(leftMs(), TIMER_MS_MAX), signals, turn);
      }
      return hasTurn;
    } catch (error) {
      if (hasTurn) this.end();
      throw error;
    } finally {
      if (!hasTurn) this.#line.splice(this.#line.indexOf(grant), 1);
    }
  }

  /** Notes that a task has given up, in the line or during its turn. */
  noteGivenUp(): void {
    this.#lifoUntil = performance.now() + this.#lifoMs;
  }

  end(): void {
    if (this.#line.length === 0) {
      this.#free++;
      return;
    }

    this.#passed++;
    const isLifo = performance.now() < this.#lifoUntil && this.#passed % OLDEST_EVERY !== 0;
    const grant = isLifo ? this.#line.pop() : this.#line.shift();
    grant!();
  }
}
