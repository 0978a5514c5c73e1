/** The clock of sessions, and timers. */

import os from "node:os";

import {
  clearImmediate,
  clearInterval,
  performance,
  setImmediate,
  setInterval,
  setTimeout,
} from "./timers.js";

/** Timers stop while the machine is suspended, so the clock is read at least this often. */
const TIMER_MS_MAX = 5_000;

/** How far `os.uptime()` is ahead of `performance.now()`. */
let aheadMs = 0;

/**
 * Milliseconds on a clock that cannot be set, and that continues while the machine is suspended.
 * `performance.now()` does not continue on Linux, but `os.uptime()` does.
 */
export function bootTime(): number {
  if (process.platform === "linux") {
    // `os.uptime()` has steps of 10 ms, so the largest difference is the right one.
    aheadMs = Math.max(aheadMs, os.uptime() * 1000 - performance.now());
  }
  return performance.now() + aheadMs;
}

/** Starts a timer for a `bootTime`. It can fire earlier, so `check` must read the clock. */
export function checkAt(time: number, check: () => void): NodeJS.Timeout {
  const ms = Math.max(0, Math.min(time - bootTime(), TIMER_MS_MAX));
  return setTimeout(check, Math.ceil(ms)).unref();
}

/**
 * Starts a timeout for input or output, and returns a function that cancels it.
 *
 * After the program has blocked the event loop, timers fire before the input that has arrived is
 * read. So this timeout expires only after that. It also lasts for at least so many `turns` of the
 * loop, because each step of a connection needs one.
 */
export function startTimeout(ms: number, expire: () => void, turns = 4): () => void {
  let immediate: NodeJS.Immediate | undefined;
  const count = (): void => {
    turns--;
    if (turns > 0) return;
    clearInterval(timer);
    immediate = setImmediate(expire);
  };
  const timer = setInterval(count, Math.ceil(Math.max(1, ms / turns))).unref();
  return () => {
    clearInterval(timer);
    clearImmediate(immediate);
  };
}

/** Keeps the process alive until the result is called. Other timers and sockets do not. */
export function keepAlive(): () => void {
  const timer = setInterval(() => undefined, 3_600_000);
  return () => clearInterval(timer);
}
