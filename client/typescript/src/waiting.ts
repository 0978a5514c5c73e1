/** Helpers for waiting on a promise or a timer, cancellable by multiple abort signals. */

import { clearTimeout, setTimeout } from "./timers.js";

export type Signals = readonly (AbortSignal | undefined)[];
type Listener = (reason: unknown) => void;

/** The longest delay that `setTimeout` supports. A longer timer would fire immediately. */
export const TIMER_MS_MAX = 2 ** 31 - 1;

/**
 * The callbacks for each signal, which share a single `abort` listener. Thousands of calls can wait
 * on the same signal, and `addEventListener` gets slower with each listener that a signal has.
 */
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

/**
 * Waits for `work`. If one of the signals aborts first, throws that signal's reason without
 * cancelling `work`.
 */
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

/**
 * Waits for `ms` milliseconds, or until the promise `until` settles. Throws if one of the signals
 * aborts. The timer does not keep the process alive.
 */
export async function sleep(ms: number, signals: Signals, until?: Promise<void>): Promise<void> {
  let timer;
  const over = new Promise<void>((resolve) => {
    timer = setTimeout(resolve, Math.ceil(Math.max(ms, 0))).unref();
    until?.then(resolve, () => resolve());
  });
  try {
    await abortable(over, signals);
  } finally {
    clearTimeout(timer);
  }
}
