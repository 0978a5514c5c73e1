// How the page names owners, modes, locks and events.

import { h } from "./elements.js";

export const soft = (text) => h("span", { class: "soft" }, text);
export const modeText = (mode) =>
  typeof mode === "string" ? mode : `${mode.permits} of ${mode.of} permits`;
export const who = ({ owner, session }) => owner || soft(`session ${session}`);
export const lockLink = (name) => h("a", { href: `#/lock/${encodeURIComponent(name)}` }, name);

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
