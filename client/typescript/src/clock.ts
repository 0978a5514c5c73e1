/** The clock that measures local deadlines, and helpers for timers. */

import os from "node:os";

import {
  clearImmediate,
  clearInterval,
  performance,
  setImmediate,
  setInterval,
  setTimeout,
} from "./timers.js";

/**
 * The longest delay that `checkAt` uses. Timers stop while the host is suspended, so a long timer
 * would fire long after its deadline had passed.
 */
const TIMER_MS_MAX = 5_000;

/** How far `os.uptime()` is ahead of `performance.now()`. */
let aheadMs = 0;
/** The resolution of `os.uptime()`. */
const UPTIME_STEP_MS = 10;
/** `performance.now()` and the wall clock when the uptime was last read. */
let readAt = { monotonic: -Infinity, wall: 0 };
/** The number of calls that keep the process alive, and the timer that does so. */
let keepers = 0;
let keepingTimer: NodeJS.Timeout | undefined;

/**
 * Returns the time in milliseconds on a monotonic clock that keeps running while the host is
 * suspended. On Linux, `performance.now()` stops during suspend, so it is corrected with
 * `os.uptime()`, which does not.
 */
export function bootTime(): number {
  const monotonic = performance.now();
  const wall = Date.now();
  // Reading the uptime opens a file. A suspend also advances the wall clock, so a reading is valid
  // while both clocks have hardly moved.
  const movedMs = Math.max(monotonic - readAt.monotonic, Math.abs(wall - readAt.wall));
  if (process.platform === "linux" && movedMs > UPTIME_STEP_MS) {
    readAt = { monotonic, wall };
    // `aheadMs` estimates how far `os.uptime()` is ahead of `performance.now()`. The uptime is
    // rounded down to 10 ms, so a sample can be too low. The true offset never decreases, so the
    // highest sample is the best estimate.
    aheadMs = Math.max(aheadMs, os.uptime() * 1000 - performance.now());
  }
  return monotonic + aheadMs;
}

/**
 * Schedules `check` for `time`, which is a `bootTime` value. The timer can fire early, so `check`
 * must read the clock itself.
 */
export function checkAt(time: number, check: () => void): NodeJS.Timeout {
  const ms = Math.max(0, Math.min(time - bootTime(), TIMER_MS_MAX));
  return setTimeout(check, Math.ceil(ms)).unref();
}

/**
 * Starts an I/O timeout, and returns a function that cancels the timeout.
 *
 * After the application has blocked the event loop, Node.js runs overdue timers before it reads
 * pending input. An ordinary timer would then report a timeout although the response has arrived,
 * so `expire` is deferred until after the next poll for I/O.
 *
 * The timeout also lasts for at least `turns` iterations of the event loop, because each step of
 * establishing a connection takes one iteration.
 */
export function startTimeout(ms: number, expire: () => void, turns = 4): () => void {
  let immediate: NodeJS.Immediate | undefined;
  const onTick = (): void => {
    turns--;
    if (turns > 0) return;
    clearInterval(timer);
    immediate = setImmediate(expire);
  };
  const timer = setInterval(onTick, Math.ceil(Math.max(1, ms / turns))).unref();
  return () => {
    clearInterval(timer);
    clearImmediate(immediate);
  };
}

/**
 * Keeps the process alive until the returned function is called. This is needed because the client
 * unrefs its sockets and background timers.
 */
export function keepAlive(): () => void {
  if (keepers++ === 0) keepingTimer = setInterval(() => undefined, 3_600_000);
  let isKept = true;
  return () => {
    if (isKept && --keepers === 0) clearInterval(keepingTimer);
    isKept = false;
  };
}
