// The texts that describe owners, modes, locks and events. They use the same terms as the command
// line and `docs/concepts/glossary.md`.

import { count, duration, h, isolated } from "./elements.js";

export const soft = (text) => h("span", { class: "soft" }, text);
export const modeText = (mode) =>
  typeof mode === "string" ? mode : `${mode.permits} of ${mode.of} permits`;
export const indexText = ({ index }) => index !== undefined && `index ${index}`;
export const who = ({ owner, session }) => (owner ? isolated(owner) : soft(`session ${session}`));
/** Links to a lock, and with `fence` to the explanation of why that lease ended. */
export const lockLink = (name, fence) =>
  h("a", { href: `#/lock/${encodeURIComponent(name)}${fence ? `?why=${fence}` : ""}` },
    isolated(name));

/** Why a lock is delayed. The wording matches `DelayCause` in `core/src/outcome.rs`. */
export const DELAYS = {
  lock_delay: "a previous holder lost it, and the lock delay is in effect",
  once_per: "its job has already run in the current period",
  broken: "an operator broke it, but a lock delay may still be in effect",
  many_grants: "it is still being granted to a large number of waiters",
};

export const permitsText = ({ used, total }) => `${used} of ${total} permits`;
export const heldBy = (lock) => {
  const [first] = lock.holders;
  if (!first && lock.delay_cause) {
    const delayed = soft(`delayed for ${duration(lock.delayed_for_ms)}`);
    return [delayed, h("small", {}, DELAYS[lock.delay_cause])];
  }
  if (!first) return soft("no holder");
  const mode = lock.permits ? permitsText(lock.permits) : first.mode;
  return [
    who(first),
    lock.holders_total > 1 && soft(` and ${count(lock.holders_total - 1, "other")}`),
    mode !== "exclusive" && h("small", {}, mode),
  ];
};

/**
 * Event descriptions, keyed by the cause for events that end a lease, and by the event kind
 * otherwise.
 */
const EVENTS = {
  granted: "Acquired",
  released: "Released",
  closed: "Released: session closed",
  expired: "Expired: session not renewed",
  gave_up: "Expired: abandoned by its holder",
  died: "Expired: process died",
  max_hold: "Expired: maximum hold time reached",
  ended_by_operator: "Session terminated by an operator",
  broken: "Broken by an operator",
  revoked: "Revoked: not released by the deadline",
  replaced: "Replaced: Redis key overwritten with a different value",
  reclaimed: "Reclaimed by a later request of its owner",
  revoke_requested: "Revocation requested by an operator",
  value_set: "Lease value changed",
  wait_ended: "Left the queue without the lock",
};
export const eventText = (event) => EVENTS[event.cause ?? event.event] ?? event.event;
export const describe = (event) => {
  const mode = event.event === "granted" && event.mode !== "exclusive" && modeText(event.mode);
  const why = event.code?.replaceAll("_", " ");
  const details = [mode, indexText(event), why, event.reason, event.value].filter(Boolean);
  return [
    eventText(event),
    details.length > 0 &&
      h("small", {}, details.map((it, nth) => [nth > 0 && " · ", isolated(it)])),
  ];
};

/** Shows the explanation of a lost lock. Its first sentence states the cause. */
export const explanationText = ([cause, ...details]) => cause &&
  h("div", { class: "explanation" },
    h("p", {}, cause),
    h("ul", {}, details.map((sentence) => h("li", {}, sentence))));
