/**
 * Limits the file descriptors used by requests that wait for a lock.
 *
 * A waiting request may open a connection only while the process is using less than half of its
 * open file limit. The other half is reserved for renewals and for the application. Usage is read
 * from `/proc` instead of being counted here, because all worker threads share the same limit.
 */

import { readdirSync, readFileSync } from "node:fs";

import { performance } from "./timers.js";
import { sleep, type Signals } from "./waiting.js";

/** How long the number of free descriptors is cached. */
const CACHE_MS = 100;
/** This many requests can wait without a look at `/proc`. */
const UNCHECKED_MAX = 16;
/**
 * How often a call without a connection asks whether it is still queued. Renewals do not report a
 * lease that has started and ended between two of them.
 */
const RECHECK_MS = 25_000;

/** The number of descriptors that waiting requests could still use at `readAt`. */
let free = 0;
/** The number of reservations since `readAt`. */
let reserved = 0;
let readAt = -Infinity;

/** The number of requests in this thread that use a descriptor to wait. */
let users = 0;
/** Settles when the latest caller has a descriptor or has left. */
let latest = Promise.resolve();

/** The number of callers that wait for a descriptor. */
let queued = 0;

/**
 * Takes a descriptor if that needs no look at `/proc`. Returns the function that gives it back.
 */
export function tryDescriptor(): (() => void) | undefined {
  if (queued > 0 || users >= UNCHECKED_MAX) return undefined;
  users++;
  return () => void users--;
}

/**
 * Runs `wait` once a descriptor is available for it, or at the `performance.now()` time `until`.
 * The oldest caller goes first, because it is likely to get its lock first.
 *
 * Until then, `recheck` runs every `RECHECK_MS`. If it returns a result, `wait` does not run.
 */
export async function withDescriptor<T>(
  until: number,
  signals: Signals,
  recheck: () => Promise<T | undefined>,
  wait: () => Promise<T>,
): Promise<T> {
  const earlier = latest;
  let leave!: () => void;
  latest = new Promise<void>((resolve) => (leave = resolve)).then(() => earlier);
  let isFirst = false;
  void earlier.then(() => (isFirst = true));
  const mayStart = (): boolean => isFirst && (users < UNCHECKED_MAX || reserveDescriptor());
  queued++;
  try {
    let recheckAt = performance.now() + RECHECK_MS;
    while (performance.now() < until && !mayStart()) {
      const leftMs = Math.min(until, recheckAt) - performance.now();
      await (isFirst ? sleep(CACHE_MS, signals) : sleep(leftMs, signals, earlier));
      if (performance.now() < recheckAt) continue;
      const result = await recheck();
      if (result) return result;
      recheckAt = performance.now() + RECHECK_MS;
    }
  } finally {
    queued--;
    leave();
  }

  users++;
  return wait().finally(() => users--);
}

/** Reserves a descriptor for a waiting request. Returns `false` if none is available. */
function reserveDescriptor(): boolean {
  if (performance.now() > readAt + CACHE_MS) {
    // Subtract the latest reservations, because their connections may not be open yet.
    free = readFree() - reserved;
    reserved = 0;
    readAt = performance.now();
  }
  if (reserved >= free) return false;
  reserved++;
  return true;
}

/** Returns how many more descriptors can be opened before half of the limit is in use. */
function readFree(): number {
  try {
    const limit = /^Max open files +(\d+)/m.exec(readFileSync("/proc/self/limits", "utf8"));
    return Number(limit?.[1] ?? Infinity) / 2 - readdirSync("/proc/self/fd").length;
  } catch (error) {
    // `EMFILE` means that no descriptor is left. On other errors, apply no limit: these files exist
    // only on Linux.
    return (error as NodeJS.ErrnoException).code === "EMFILE" ? 0 : Infinity;
  }
}
