/** Validates durations. See "Durations" in `docs/internals/client-specification.md`. */

const DAY_MS = 86_400_000;

/** The values that the cluster accepts for each option. */
const RANGES = {
  ttlMs: [500, 30 * DAY_MS],
  lockDelayMs: [0, 60_000],
  maxHoldMs: [1, 30 * DAY_MS],
  oncePerMs: [1, 366 * DAY_MS],
};

/** Returns a duration for the cluster, rounded up to whole milliseconds. */
export function checkDuration(name: keyof typeof RANGES, ms?: number): number | undefined {
  if (ms === undefined) return undefined;
  checkNumber(name, ms);
  const [min, max] = RANGES[name];
  if (ms >= min && ms <= max) return Math.ceil(ms);
  throw new RangeError(`${name} must be between ${min} and ${max}, got ${ms}`);
}

/** Returns a timeout of at most `msMax`. A negative timeout has already expired. */
export function checkTimeout(name: string, ms?: number, msMax = Infinity): number | undefined {
  if (ms === undefined) return undefined;
  checkNumber(name, ms);
  return Math.min(Math.max(ms, 0), msMax);
}

function checkNumber(name: string, value: unknown): void {
  if (Number.isNaN(value)) throw new TypeError(`${name} must be a number, got NaN`);
  if (typeof value === "number") return;
  throw new TypeError(`${name} must be a number, got ${value === null ? null : typeof value}`);
}
