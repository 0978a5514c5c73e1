// Searches the event history of all locks, by the start of a lock's name or of an owner.

import { h, table, time } from "./elements.js";
import { describe, lockLink, who } from "./words.js";

/**
 * Returns the latest `limit` events whose lock or owner starts with `text`, newest first. With
 * `lost`, returns only the ends of leases that were lost. `read` sends a request.
 */
export const searchHistory = async (read, { text, lost, limit }) => {
  const conditions = text ? [{ prefix: text }, { owner: `${text}*` }] : [{}];
  const pages = await Promise.all(conditions.map((condition) =>
    read("/v1/history", { ...condition, lost, limit, order: "newest_first" })));
  // An event can match by its lock and by its owner.
  const found = pages.flatMap(({ events }) => events);
  const unique = new Map(found.map((event) => [JSON.stringify(event), event]));
  const events = [...unique.values()].sort((a, b) => b.revision - a.revision);
  return {
    events: events.slice(0, limit),
    hasMore: events.length > limit || pages.some(({ next }) => next),
    hasGaps: pages.some(({ gaps }) => gaps.length > 0),
  };
};

/**
 * Shows the result of a search. `list` names the list for "Show more", and `none` is the start of
 * the sentence that replaces an empty table.
 */
export const eventsTable = ({ events, hasMore, hasGaps }, list, none) => [
  events.length === 0
    ? h("p", { class: "soft" }, `${none} in this node's history`,
      hasGaps && ", from which some events are missing", ".")
    : table({ Lock: "name", Owner: "who", Event: "who", Time: "time" }, events.map((event) => [
      // The link of a lost lease leads to the explanation.
      lockLink(event.lock, event.cause && event.event !== "released" && event.fence),
      who(event), describe(event), time(event.wall_ms),
    ])),
  events.length > 0 && hasGaps &&
    h("p", { class: "soft" }, "Some events are missing from this node's history."),
  hasMore && h("button", { "data-more": list, "aria-label": `Show earlier ${list}` }, "Earlier"),
];
