/**
 * The real timers and the real clock. The other modules use these instead of the global ones.
 *
 * The tests of a program can replace those with fakes, but its leases still expire in real time.
 */

import timers from "node:timers";

export { performance } from "node:perf_hooks";

export const setTimeout = real("setTimeout");
export const setInterval = real("setInterval");
export const setImmediate = real("setImmediate");
export const clearTimeout = real("clearTimeout");
export const clearInterval = real("clearInterval");
export const clearImmediate = real("clearImmediate");

function real<Name extends keyof typeof timers>(name: Name): (typeof timers)[Name] {
  let kept = timers[name] as Function;
  const call: unknown = (...values: unknown[]) => {
    // If this module was loaded under a fake, which has another name, it must not keep that.
    if (kept.name !== name) kept = timers[name] as Function;
    return kept(...values);
  };
  return call as (typeof timers)[Name];
}
