/** Waits that several signals can abort. */

import { clearTimeout, setTimeout } from "./timers.js";

export type Signals = readonly (AbortSignal | undefined)[];
type Listener = (reason: unknown) => void;

/** A longer timer would fire at once. */
export const TIMER_MS_MAX = 2 ** 31 - 1;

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

/** Limits how many tasks do something at the same time. The others wait in line. */
export class Turns {
  readonly #line = new Set<() => void>();
  #free: number;

  constructor(count: number) {
    this.#free = count;
  }

  /** Waits for a turn while `leftMs` returns a time. Call `end` if this returns `true`. */
  async begin(signals: Signals, leftMs: () => number): Promise<boolean> {
    if (this.#free > 0) {
      this.#free--;
      return true;
    }
    let grant!: () => void;
    const turn = new Promise<void>((resolve) => (grant = resolve));
    this.#line.add(grant);
    try {
      while (this.#line.has(grant) && leftMs() > 0) {
        await pause(Math.min(leftMs(), TIMER_MS_MAX), signals, turn);
      }
      return !this.#line.has(grant);
    } catch (error) {
      if (!this.#line.has(grant)) this.end();
      throw error;
    } finally {
      this.#line.delete(grant);
    }
  }

  end(): void {
    const [grant] = this.#line;
    if (!grant) {
      this.#free++;
      return;
    }
    this.#line.delete(grant);
    grant();
  }
}
