// How the page names owners, modes, locks and events.

import { count, h } from "./elements.js";

export const soft = (text) => h("span", { class: "soft" }, text);
export const modeText = (mode) =>
  typeof mode === "string" ? mode : `${mode.permits} of ${mode.of} permits`;
export const who = ({ owner, session }) => owner || soft(`session ${session}`);
export const lockLink = (name) => h("a", { href: `#/lock/${encodeURIComponent(name)}` }, name);

/** The mode of a lock. The permits of a semaphore are those of all holders, if all are listed. */
const usage = ({ holders, holders_total }) => {
  const { mode } = holders[0];
  if (typeof mode === "string") return mode;
  if (holders.length < holders_total) return `semaphore with ${count(mode.of, "permit")}`;
  return modeText({ ...mode, permits: holders.reduce((sum, it) => sum + it.mode.permits, 0) });
};
export const heldBy = (lock) => lock.holders.length === 0 ? soft("nobody") : [
  who(lock.holders[0]),
  lock.holders_total > 1 && soft(` and ${count(lock.holders_total - 1, "other")}`),
  lock.holders[0].mode !== "exclusive" && h("small", {}, usage(lock)),
];

/** Descriptions of events: by the cause if a lease ended, otherwise by the kind of the event. */
const EVENTS = {
  granted: "Acquired",
  released: "Released",
  closed: "Released: session closed",
  expired: "Expired: session not renewed",
  gave_up: "Expired: given up by its holder",
  died: "Expired: process died",
  max_hold: "Expired: maximum hold time reached",
  ended_by_operator: "Session ended by an operator",
  broken: "Broken by an operator",
  revoked: "Ended by an operator after the deadline",
  replaced: "Replaced by another value of the key",
  revoke_requested: "Release requested by an operator",
  value_set: "Value changed",
  wait_ended: "Stopped waiting",
  session_opened: "Session opened",
  session_ended: "Session ended",
};
export const describe = (event) => {
  const mode = event.event === "granted" && event.mode !== "exclusive" && modeText(event.mode);
  // Why a session or a wait ended.
  const why = (event.gone ?? event.code)?.replaceAll("_", " ");
  const details = [mode, why, event.reason, event.value].filter(Boolean);
  return [
    EVENTS[event.cause ?? event.event] ?? event.event,
    details.length > 0 && h("small", {}, details.join(" · ")),
  ];
};
