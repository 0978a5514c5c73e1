// The dashboard's main module. It polls this node's API every two seconds, or less often if the
// node is slow, and renders the responses.
//
// Each part of the page loads independently. If a request fails, the affected part shows the error
// and the other parts continue to update. The URL fragment selects the view, for example `#/locks`
// or `#/lock/NAME`, and holds the filters, as in `#/locks?search=billing`.

import { Denied, NoAnswer, get, isDotSegment, read, segment } from "./api.js";
import { Commands, endpointsOption } from "./commands.js";
import {
  $, count, duration, h, isolated, number, percent, show, table, time,
} from "./elements.js";
import { History, PAGE_EVENTS, leasesOf } from "./history.js";
import { SLOTS, circle, colour, moves } from "./ring.js";
import { eventsTable, searchHistory } from "./search.js";
import { Timeline } from "./timeline.js";
import {
  DELAYS, describe, explanationText, heldBy, indexText, lockLink, modeText, permitsText, soft, who,
} from "./words.js";

const REFRESH_MS = 2000;
const PAGE_ROWS_MAX = 1000;
/**
 * The initial number of locks that are scanned for matches when the list is filtered in the
 * browser. "Show more" doubles the number.
 */
const FIRST_SEARCHED = 10_000;
const TOP_ROWS = 30;
/** The maximum value of the counter of contended locks (locks with waiters). */
const CONTENDED_MAX = 100;
/** A node that lags by more than this number of log entries is shown with a warning. */
const LAG_MAX = 1000;

/** The initial number of rows in each list. "Show more" doubles the number. */
const FIRST_ROWS = {
  locks: 100, sessions: 100, holders: 5, queue: 5, history: 10, members: 12, moves: 12,
  losses: 5, activity: 5, events: 100,
};
const rows = { ...FIRST_ROWS };

/** Performs a linearizable read, or a stale read if the cluster has no leader. */
const readData = (path, parameters) =>
  read(path, { ...parameters, consistency: hasLeader ? undefined : "stale" });

// ---- Cluster ----

let cluster;
let hasLeader = false;
/** The time of the last successful refresh. */
let answered;

/** Summarizes the cluster's health as a severity level, a headline and an explanation. */
const health = ({ leader, nodes }) => {
  const voters = nodes.filter((node) => node.role !== "learner");
  const answering = voters.filter((node) => node.reachable).length;
  const needed = Math.floor(voters.length / 2) + 1;
  if (nodes.length === 0) {
    return ["bad", "Not in a cluster yet", "To add this node, see: lockring cluster add --help"];
  }
  if (answering < needed) {
    return ["bad", "No quorum", `This node can reach ${answering} of ${voters.length} voters, ` +
      `but a quorum requires ${needed}. Locks cannot be acquired or released unless the other ` +
      "nodes have a quorum."];
  }
  if (!nodes.some((node) => node.id === leader && node.reachable)) {
    return ["bad", "No leader", "The nodes are electing a new leader."];
  }
  const down = nodes.filter((node) => !node.reachable).map((node) => node.id);
  if (down.length > 0) {
    const spare = answering - needed;
    const subject = down.length === 1 ? `Node ${down[0]} is` : `Nodes ${down.join(", ")} are`;
    return ["warn", `${subject} down`, `Node ${leader} is the leader. The cluster is available ` +
      (spare > 0 ? `and can tolerate ${count(spare, "more node failure")}.`
        : "but cannot tolerate another node failure.")];
  }
  const all = nodes.length === 1
    ? "It is the only node in the cluster."
    : `All ${nodes.length} nodes are reachable.`;
  return ["good", "Healthy", `Node ${leader} is the leader. ${all}`];
};
const showHealth = (level, headline, explanation) => {
  $("health").className = level;
  show("headline", headline);
  show("explanation", explanation);
  document.title = `${headline} · lockring ${cluster?.cluster ?? ""}`;
};

const ROLES = { leader: "Leader", voter: "Follower", learner: "Learner" };
const nodeState = ({ reachable, role, lag }) => {
  if (!reachable) return ["bad", "Down"];
  return lag > LAG_MAX ? ["warn", `${number(lag)} entries behind`] : ["good", ROLES[role]];
};
const isHere = (node) => node.api === location.origin;
const took = (what, times) => (times ? [`${what} ${(times.median_us / 1000).toFixed(1)} ms`] : []);
/** `stateOf` returns a node's severity level and the word for its state. */
const showNodes = (stateOf) => show("nodes", cluster.nodes.map((node) => {
  const [level, state] = stateOf(node);
  const version = node.version ? `version ${node.version}` : node.unreachable_reason;
  const times = [...took("fsync", node.sync), ...took("round trip", node.round_trip)];
  return h("li", { class: level },
    h("strong", {}, `Node ${node.id}`), h("span", { class: "state" }, state),
    h("a", { href: `${node.api}/ui` }, node.api.split("//")[1]),
    h("small", {}, isHere(node) ? "this node" : version),
    h("small", {}, times.join(", ")));
}));
const showCluster = async () => {
  cluster = await read("/v1/cluster");
  $("name").textContent = cluster.cluster;
  const [level, headline, explanation] = health(cluster);
  hasLeader = level !== "bad";
  showHealth(level, headline, explanation);
  showNodes(nodeState);
};
/** Says, above the page and in the dialog, why the data may be out of date. */
const showStale = (reason) => {
  document.body.classList.toggle("stale", Boolean(reason));
  for (const id of ["stale", "lock-stale"]) show(id, reason);
};
const lastUpdate = () => `The data is from ${time(answered)}, and may be out of date.`;
const showLost = () => {
  showStale(answered && `This node is not responding. ${lastUpdate()}`);
  // Behind a proxy or another host name, the page cannot tell which node has served it.
  if (cluster) showNodes((node) => (isHere(node) ? ["bad", "Down"] : ["unknown", "Unknown"]));
  showHealth("bad", "This node is not responding", cluster?.nodes.length > 1
    ? "Open the dashboard of another node:"
    : "The dashboard will keep trying to connect.");
};

/**
 * The total numbers of locks and sessions. They come from `/metrics`, because the paginated lists
 * do not include totals.
 */
let totals = {};
const showTotals = async () => {
  const metrics = await get("/metrics").catch((error) => {
    if (!(error instanceof Denied)) throw error;
  });
  // An access token that is restricted to certain locks is not allowed to read the metrics.
  if (!metrics) return;
  const text = await metrics.text();
  const found = text.matchAll(/^lockring_(locks|sessions) (\d+)$/gm);
  totals = Object.fromEntries([...found].map(([, name, value]) => [name, Number(value)]));
  for (const [name, total] of Object.entries(totals)) show(`${name}-total`, number(total));
};

// ---- Locks and sessions ----

/** Fetches pages of a list until enough rows match the filter. */
const scan = async (name, { parameters, filter }) => {
  const found = [];
  const searchedMax = FIRST_SEARCHED * rows[name] / FIRST_ROWS[name];
  let next;
  let scanned = 0;
  do {
    const limit = filter ? PAGE_ROWS_MAX : Math.min(PAGE_ROWS_MAX, rows[name] - found.length);
    const page = await readData(`/v1/${name}`, { ...parameters, limit, after: next });
    found.push(...page[name].filter(filter ?? (() => true)));
    scanned += page[name].length;
    next = page.next;
  } while (next && found.length < rows[name] && scanned < searchedMax);
  return { found, next };
};

/**
 * Combines the scans of a list, which must find different rows. Updates the displayed row count,
 * and returns the rows to show.
 */
const collect = async (name, scans) => {
  const results = await Promise.all(scans.map((it) => scan(name, it)));
  const found = results.flatMap((result) => result.found);
  const shown = found.slice(0, rows[name]);
  const more = results.some(({ next }) => next) || found.length > shown.length;
  const filtered = scans.some(({ filter }) => filter);
  const total = more ? totals[name] : shown.length;
  const noun = name.slice(0, -1);
  $(`${name}-more`).hidden = !more;
  $(`${name}-count`).textContent = filtered || !total
    ? `${more ? "first " : ""}${count(shown.length, filtered ? `matching ${noun}` : noun)}`
    : `${number(shown.length)} of ${count(total, noun)}`;
  return shown;
};

/** Says that nothing matches, and whether the search has covered the whole list. */
const noMatch = (name) => $(`${name}-more`).hidden
  ? `No ${name} match the filter.`
  : `None of the ${name} that were searched so far match the filter.`;

/** The start of the lock names and owners that the user is looking for. */
const searched = () => $("search").value.trim();

/** The session whose locks are listed, or undefined for all locks. */
let chosenSession;

const showContended = async () => {
  const parameters = { by: "waiters", prefix: searched(), limit: CONTENDED_MAX };
  const top = await readData("/v1/top", parameters);
  const found = top.locks.filter((lock) => lock.waiters > 0).length;
  const canBeMore = found === CONTENDED_MAX || (found > 0 && !top.complete);
  // The count does not include the locks that a search finds by their owner.
  show("contended-total", !chosenSession && !searched() && [number(found), canBeMore && "+"]);
};

const showLocks = async () => {
  const prefix = searched();
  const isOfSession = ({ session }) => session === chosenSession;
  const listsSession = (lock) => lock.holders.some(isOfSession) || lock.queue.some(isOfSession);
  // The API truncates the holders and the queue, and looking up a session requires its full ID,
  // which the dashboard does not have. So list the locks that cannot be ruled out, and mark them.
  const isUnconfirmed = (lock) => Boolean(chosenSession) && !listsSession(lock) &&
    (lock.holders.length < lock.holders_total || lock.queue.length < lock.queue_total);
  const conditions = [
    $("contended").checked && ((lock) => lock.queue_total > 0),
    chosenSession && ((lock) => listsSession(lock) || isUnconfirmed(lock)),
  ].filter(Boolean);
  const filterOf = (all) => (all.length > 0 ? (lock) => all.every((it) => it(lock)) : undefined);
  const hasOnlyOwner = ({ lock, holders, queue }) => !lock.startsWith(prefix) &&
    [...holders, ...queue].some(({ owner }) => owner.startsWith(prefix));
  const filter = filterOf(conditions);
  const locks = await collect("locks", [
    { parameters: { prefix }, filter },
    prefix && { filter: filterOf([...conditions, hasOnlyOwner]) },
  ].filter(Boolean));
  show("locks-session", chosenSession && [
    "Showing the locks that session ", h("code", {}, chosenSession), " holds or is waiting for. ",
    locks.some(isUnconfirmed) && "Unconfirmed locks have more holders or waiters than the API " +
      "lists, so the session may or may not be among them. ",
    h("a", { href: "#/locks" }, "Show all locks"),
  ]);
  // A free lock does not appear in the list but can have a history, so offer a direct link.
  show("locks-free", prefix && locks[0]?.lock !== prefix &&
    ["Open the lock ", lockLink(prefix), " to see its history, even if it is free."]);
  if (locks.length === 0) {
    return show("locks-rows", h("p", {}, prefix || filter ? noMatch("locks") : [
      "No locks are held. To acquire an example lock, run: ",
      h("code", {}, `lockring exec ${endpointsOption(cluster)} demo -- sleep 60`),
    ]));
  }
  const columns = { Lock: "name", "Held by": "who", "Held for": "number", Waiting: "number" };
  show("locks-rows", table(columns, locks.map((lock) => [
    [lockLink(lock.lock), isUnconfirmed(lock) && h("small", {}, "unconfirmed")],
    heldBy(lock),
    lock.holders.length > 0 && duration(lock.holders[0].held_ms),
    lock.queue_total > 0 && h("b", {}, number(lock.queue_total)),
  ])));
};

/** Shows a list of past events that match the search. */
const showPast = async (list, noun, lost) => {
  const limit = Math.min(rows[list], PAGE_ROWS_MAX);
  const found = await searchHistory(readData, { text: searched(), lost, limit });
  found.hasMore &&= limit < PAGE_ROWS_MAX;
  const none = `There are no ${searched() && "matching "}${noun}`;
  show(`${list}-rows`, eventsTable(found, list, none));
};
const showLosses = () => showPast("losses", "lost leases", true);
const showEvents = () => showPast("events", "events");
/** A search also finds the locks that are free by now, and the owners that are gone. */
const showActivity = async () => {
  $("activity").hidden = !searched();
  if (searched()) await showPast("activity", "events");
};

const showTop = async () => {
  const top = await readData("/v1/top", { by: $("by").value, prefix: searched(), limit: TOP_ROWS });
  show("top-window", `in the last ${duration(top.window_ms)}`,
    !top.complete && "; the node's statistics are incomplete, so these numbers may be too low");
  if (top.locks.length === 0) {
    return show("top-rows", h("p", {}, searched()
      ? "No recently active lock matches the filter. This view does not search owners."
      : "No recent lock activity."));
  }
  const columns = {
    Lock: "name", Waited: "number", Waiters: "number", Grants: "number", Expiries: "number",
  };
  show("top-rows", table(columns, top.locks.map(({ lock, waited_ms: ms, ...counts }) => [
    lockLink(lock), ms < 1000 ? `${ms} ms` : duration(ms),
    ...[counts.waiters, counts.grants, counts.expiries].map(number),
  ])));
};

/**
 * Returns links to a session's first few locks and, if the session holds more, to the complete
 * list.
 */
const sessionLocks = ({ session, leases, locks, waiting_for: awaited }) => [
  locks.map((name) => h("div", { "data-key": name }, lockLink(name))),
  leases > locks.length && h("div", {},
    h("a", { href: `#/session/${session}` }, `and ${number(leases - locks.length)} more`)),
  awaited.map((name) => h("div", { "data-key": name }, soft("waiting for "), lockLink(name))),
];

const showSessions = async () => {
  const owner = searched();
  const matches = (session) =>
    [session.owner, ...session.locks, ...session.waiting_for].some((it) => it.startsWith(owner));
  const sessions = await collect("sessions", [{ filter: owner ? matches : undefined }]);
  if (sessions.length === 0) {
    const empty = owner ? noMatch("sessions") : "There are no open sessions.";
    return show("sessions-rows", h("p", {}, empty));
  }
  const columns = {
    Owner: "name", Session: "id", Locks: "links", TTL: "number", "Expires in": "number",
  };
  show("sessions-rows", table(columns, sessions.map((session) => {
    // Clients renew when about two thirds of the TTL are left. So with less than one third left, a
    // renewal is overdue.
    const late = session.ttl_ms && session.expires_in_ms < session.ttl_ms / 3;
    return [
      session.owner ? isolated(session.owner) : soft("no owner"),
      h("code", {}, session.session), sessionLocks(session), duration(session.ttl_ms),
      h(late ? "b" : "span", {}, duration(session.expires_in_ms)),
    ];
  })));
};

// ---- One lock ----

/** The lock whose dialog is open, with its name, last known state, recent history and timeline. */
let open;

/**
 * Returns the "Show more" button for a truncated table or, if the API's list was itself truncated,
 * a note. The API lists at most 100 holders and 100 waiters.
 */
const rest = (name, listed, total = listed.length) => {
  if (listed.length > rows[name]) {
    return h("button", { "data-more": name }, `Show more (${number(total)} in total)`);
  }
  return listed.length < total &&
    h("p", { class: "soft" }, `Showing the first ${number(listed.length)} of ${number(total)}.`);
};
const lockPath = (name) => `/v1/locks/${segment(name)}`;
const showLock = async () => {
  const opened = open;
  const lock = await readData(lockPath(opened.name));
  if (open !== opened) return;
  opened.lock = { ...lock, readAt: Date.now() };
  const { holders, queue, delayed_for_ms: delay } = lock;
  const revoked = holders.find((holder) => holder.revoked);
  opened.commands.update(lock, cluster);
  show("lock-now",
    revoked && h("p", { class: "warn" },
      "An operator has revoked this lock. Reason: ", isolated(revoked.revoked)),
    delay > 0 && h("p", { class: "warn" }, `This lock is delayed for ${duration(delay)}, until ` +
      `${time(Date.now() + delay)}: ${DELAYS[lock.delay_cause]}.`),
    h("h3", {}, holders.length > 0 ? "Held by" : "Not held"),
    holders.length > 0 && table(
      {
        Owner: "name", Mode: "mode", "Fencing token": "fence", "Held for": "number",
        "Expires in": "number",
      },
      holders.slice(0, rows.holders).map((holder) => [
        [who(holder), holder.value && h("small", {}, isolated(holder.value))],
        [modeText(holder.mode), indexText(holder) && soft(`, ${indexText(holder)}`)],
        String(holder.fence), duration(holder.held_ms),
        duration(Math.min(holder.expires_in_ms ?? Infinity, holder.hold_ends_in_ms ?? Infinity)),
      ])),
    rest("holders", holders, lock.holders_total),
    lock.permits && h("p", {}, `${permitsText(lock.permits)} in use`),
    h("h3", {}, queue.length > 0 ? `${number(lock.queue_total)} waiting` : "No waiters"),
    queue.length > 0 && table(
      {
        Owner: "name", Mode: "mode", Position: "number", Waited: "number", "Times out in": "number",
      },
      queue.slice(0, rows.queue).map((waiter, at) => [
        who(waiter), modeText(waiter.mode), String(at + 1), duration(waiter.waited_ms),
        duration(waiter.ends_in_ms),
      ])),
    rest("queue", queue, lock.queue_total));
};

const showCheckpoint = async () => {
  const opened = open;
  // The lock's own checkpoint is the first with its name as a prefix.
  const { checkpoints } = await readData("/v1/checkpoints", { prefix: opened.name, limit: 1 });
  if (open !== opened) return;
  const { lock, text, fence, age_ms: ageMs } = checkpoints[0] ?? {};
  show("checkpoint", lock === opened.name && [
    h("h3", {}, "Checkpoint"),
    h("pre", { dir: "auto" }, text || soft("empty text")),
    h("small", {}, `Saved ${duration(ageMs)} ago, with fencing token ${fence}.`),
  ]);
};

const showHistory = async () => {
  const opened = open;
  const { history, timeline, lock } = opened;
  // `showLock` has already reported that this name cannot be requested.
  if (isDotSegment(opened.name)) return;
  const wanted = Math.max(opened.eventsWanted, rows.history + 1);
  await history.readLatest(wanted, () => timeline.isPaused);
  // The timeline must not combine the current holders with an outdated history.
  if (!history.isBehind) opened.lockOfHistory = lock;
  if (opened.wantsEarlier) {
    opened.wantsEarlier = false;
    opened.eventsWanted = history.events.length + PAGE_EVENTS;
  }
  await history.readEarlier(Math.max(wanted, opened.eventsWanted));
  if (open !== opened) return;
  const explained = opened.lockOfHistory &&
    timeline.update(leasesOf(history, opened.lockOfHistory), history);

  const { events } = history;
  const newest = events.slice(-rows.history).reverse();
  show("lock-history",
    history.isBehind && h("p", { class: "warn" }, "This table and the timeline have stopped " +
      "updating, because too many events arrived while the timeline was paused. Click Resume to " +
      "see the latest events."),
    newest.length === 0 ? h("p", {}, "The history contains no events for this lock.") : table(
      { Event: "name", Owner: "who", "Fencing token": "fence", Time: "time" },
      newest.map((event) => [
        [event.cause && h("button", { "data-why": event.fence }, "Why?"), describe(event)],
        who(event), event.fence && String(event.fence), time(event.wall_ms),
      ])),
    events.length > rows.history && h("button", { "data-more": "history" }, "Show more"));
  await explained;
};

/**
 * Fetches the explanation of why a lease ended. Without `fence`, the API explains the last lease
 * that was lost. The explanation also describes the present, so each refresh repeats the request.
 */
const explain = async (name, fence) =>
  (await readData(`${lockPath(name)}/why`, { fence })).explanation;
const showWhy = async () => {
  const opened = open;
  const { name, why } = opened;
  if (why === undefined) return;
  const explanation = await explain(name, why).catch((error) => {
    if (open === opened) show("why");
    throw error;
  });
  if (open === opened && opened.why === why) show("why", explanationText(explanation));
};

// ---- Rings ----

let chosenRing;

const showRings = async () => {
  const { rings } = await readData("/v1/rings");
  $("rings-total").textContent = number(rings.length);
  document.body.classList.toggle("no-rings", rings.length === 0 && !chosenRing);
  if (rings.length === 0 && !chosenRing) return show("ring", h("p", {}, "There are no rings."));
  const names = rings.map(({ ring }) => ring);
  const name = chosenRing || (names.find((other) => !isDotSegment(other)) ?? names[0]);
  const links = h("h2", {}, names.map((other) => h("a", {
    href: `#/ring/${encodeURIComponent(other)}`,
    "aria-current": other === name ? "true" : undefined,
  }, isolated(other))));
  if (!names.includes(name)) {
    return show("ring", links, h("p", { class: "warn" }, "There is no ring ", isolated(name), "."));
  }
  const ring = await readData(`/v1/rings/${segment(name)}`);
  const { members } = ring;
  const moving = moves(ring.table);
  const badge = (at) => h("i", { class: colour(at) }, at < 0 ? "none" : String(at + 1));
  const badgeOf = (name) => badge(members.findIndex(({ member }) => member === name));
  show("ring",
    links,
    circle(members, moving),
    table({ Member: "name", Share: "number", Weight: "number" },
      members.slice(0, rows.members).map((member, at) => [
        [badge(at), " ", isolated(member.member),
          member.state !== "active" && h("small", {}, member.state),
          member.stalled && h("small", {}, "stalled"),
          Object.entries(member.addresses).map(([purpose, address]) =>
            h("small", {}, isolated(purpose), " ", isolated(address)))],
        percent(member.slots / SLOTS), String(member.weight),
      ])),
    rest("members", members),
    h("h3", {}, moving.length > 0 ? "Moving slots" : "No slots are moving"),
    h("ul", {}, moving.slice(0, rows.moves).map(({ from, to, slots }) =>
      h("li", {}, badgeOf(from), " → ", badgeOf(to), ` ${count(slots, "slot")}`))),
    rest("moves", moving));
};

// ---- Page ----

const VIEWS = { locks: showLocks, top: showTop, sessions: showSessions, events: showEvents };
let view = "locks";
/** The URL fragment to restore when the lock dialog is closed. */
let viewHash = "#/locks";

/** When each part of the page was last loaded. */
const loadedAt = new Map();

/**
 * Loads one part of the page. If the request fails, the part keeps its content and displays the
 * error with the time of that content. The error is also returned.
 */
const part = async (name, load) => {
  let error;
  await load().catch((caught) => { error = caught; });
  if (!error) loadedAt.set(name, Date.now());
  const age = loadedAt.has(name) && ` (last updated at ${time(loadedAt.get(name))})`;
  show(`${name}-error`, error && [error.message, age]);
  return error;
};

const refresh = async () => {
  const error = await part("cluster", showCluster);
  if (error instanceof Denied) return showLogin(error.message);
  if (error instanceof NoAnswer) return showLost();
  if (error) return showStale(answered && lastUpdate());
  $("logout").hidden = !sessionStorage.getItem("token");
  const noLeader = !hasLeader && "This node has no leader, so its data may be out of date.";
  if (noLeader) showStale(noLeader);
  // On a wide screen, the lock list remains visible next to the rings, so refresh it too.
  const main = view === "rings" ? "locks" : view;
  const errors = await Promise.all([
    part("totals", showTotals),
    part(main, VIEWS[main]),
    part("rings", showRings),
    main === "locks" && part("contended", showContended),
    main === "locks" && part("losses", showLosses),
    main === "locks" && part("activity", showActivity),
    open && part("why", showWhy),
    open && part("checkpoint", showCheckpoint),
    // Read the lock before its history. That way, the history contains the grant of every listed
    // holder, unless the event has been deleted.
    open && part("lock", showLock).then(async (failure) =>
      (open && await part("history", showHistory)) || failure),
  ]);
  // A single slow request shows its own error. Ask again to find out whether the node has gone.
  const hasGone = errors.some((it) => it instanceof NoAnswer) &&
    await part("cluster", showCluster) instanceof NoAnswer;
  if (hasGone) return showLost();
  answered = Date.now();
  show("updated", `updated ${time(answered)}`);
  showStale(noLeader);
};

/** The age at which data is marked as stale, even if no request has failed yet. */
const STALE_MS = 15_000;
const PAUSE_MS_MAX = 5000;
setInterval(() => {
  const isOld = $("login").hidden && Date.now() - answered > STALE_MS;
  if (answered && isOld && !document.body.classList.contains("stale")) showStale(lastUpdate());
}, 1000);

/** Interrupts the delay before the next refresh. */
let wake = () => {};
/** Whether another refresh was requested and must start without a delay. */
let due;
const refreshNow = () => {
  due = true;
  wake();
};
const run = async () => {
  for (;;) {
    due = false;
    const begun = performance.now();
    if (!document.hidden && $("login").hidden) await refresh();
    // Slow responses indicate that the node is under load, so poll less often.
    const pause = Math.max(REFRESH_MS, Math.min(5 * (performance.now() - begun), PAUSE_MS_MAX));
    if (!due) await new Promise((done) => { wake = done; setTimeout(done, pause); });
  }
};

/** With `why`, also explains the end of the lease with that fencing token. */
const openLock = (name, why) => {
  const history = new History((parameters) => readData(`${lockPath(name)}/history`, parameters));
  const timeline = new Timeline({
    explain: (fence) => explain(name, fence),
    loadEarlier: () => {
      open.wantsEarlier = true;
      refreshNow();
    },
    resume: () => {
      open.eventsWanted = 0;
      refreshNow();
    },
  });
  open?.timeline.close();
  const commands = new Commands(name);
  open = { name, why, history, timeline, commands, eventsWanted: 0, wantsEarlier: false };
  for (const list of ["holders", "queue", "history"]) rows[list] = FIRST_ROWS[list];
  show("lock-name", isolated(name));
  for (const id of ["lock-now", "checkpoint", "timeline", "lock-history", "why"]) show(id);
  for (const id of ["lock", "checkpoint", "history", "why"]) {
    show(`${id}-error`);
    loadedAt.delete(id);
  }
  if (!$("lock").open) $("lock").showModal();
};
const closeLock = () => {
  open?.timeline.close();
  open = undefined;
  $("lock").close();
};

/**
 * Replaces the page with the login form.
 *
 * The lock dialog is closed first, because a modal dialog would make the form inert. The URL is
 * unchanged, so `navigate` reopens the dialog after the login.
 */
const showLogin = (message) => {
  closeLock();
  $("login").hidden = false;
  $("logout").hidden = true;
  show("login-error", message);
  $("token").select();
  $("token").focus();
};

const decode = (text) => {
  try {
    return decodeURIComponent(text);
  } catch {
    // The text is not valid percent-encoding. The user may have typed a name such as `50%`.
    return text;
  }
};
/** Splits the URL fragment into its path and its parameters. A typed name can contain `?`. */
const fragment = () => {
  const [path, query] = location.hash.split(/\?(?=(?:search|contended|by|why)=)/);
  return { path, parameters: new URLSearchParams(query) };
};
/** Writes the filters into the URL, so that they survive a reload and can be shared. */
const saveFilters = () => {
  const filters = {
    search: $("search").value,
    contended: $("contended").checked,
    by: $("by").selectedIndex > 0 && $("by").value,
    why: open?.why,
  };
  // An empty `why` stands for the last lease that was lost.
  const isSet = ([name, value]) => value || (name === "why" && value === "");
  const query = new URLSearchParams(Object.entries(filters).filter(isSet));
  history.replaceState(null, "", `${fragment().path || "#/locks"}${query.size ? `?${query}` : ""}`);
};
/** Applies the filters that the URL names. The page's own links keep the others. */
const loadFilters = (parameters) => {
  if (parameters.has("search")) $("search").value = parameters.get("search");
  if (parameters.has("contended")) $("contended").checked = true;
  if (parameters.has("by")) $("by").value = parameters.get("by");
};

const navigate = () => {
  if (!$("login").hidden) return;
  const { path, parameters } = fragment();
  loadFilters(parameters);
  // A manually typed URL can contain a name with unescaped slashes, so rejoin the segments.
  const [what, ...segments] = path.slice(2).split("/");
  const name = decode(segments.join("/"));
  if (Object.hasOwn(VIEWS, what) || what === "rings") view = what;
  if (what === "session") view = "locks";
  if (what === "ring") {
    chosenRing = name;
    document.body.classList.remove("no-rings");
  }
  // On a narrow screen, rings are only visible in their own view.
  if (what === "ring" && !$("rings").checkVisibility()) view = "rings";
  if (what !== "lock") {
    viewHash = path || "#/locks";
    chosenSession = what === "session" ? name : undefined;
  }
  document.body.dataset.view = view;
  for (const link of document.querySelectorAll("nav a")) {
    link.ariaCurrent = link.hash === `#/${view}` ? "page" : null;
  }
  if (what === "lock" && name) openLock(name, parameters.get("why") ?? undefined);
  else closeLock();
  saveFilters();
  refreshNow();
};

addEventListener("hashchange", navigate);
document.addEventListener("visibilitychange", () => {
  // A hidden page is not refreshed, and the node may be slow to respond when it is shown again.
  if (document.hidden && answered) showStale(lastUpdate());
  refreshNow();
});
for (const id of ["search", "contended", "by"]) {
  $(id).addEventListener("input", () => {
    saveFilters();
    refreshNow();
  });
}
document.addEventListener("click", ({ target }) => {
  if (target.dataset.more) {
    rows[target.dataset.more] *= 2;
    refreshNow();
  }
  if ("why" in target.dataset) {
    open.why = target.dataset.why;
    saveFilters();
    part("why", showWhy).then(() => $("lock").scrollTo(0, 0));
  }
  // A click on the dialog's backdrop has the dialog itself as its target.
  if (target === $("close") || target === $("lock")) $("lock").close();
});
$("lock").addEventListener("close", () => {
  // The `close` event is dispatched asynchronously, so the dialog may have been reopened by now.
  // Replacing the history entry keeps the browser's Back button from reopening the lock.
  if (open && !$("lock").open) location.replace(viewHash);
});
$("operate").addEventListener("toggle", () => open?.commands.render());
$("lease").addEventListener("input", () => open?.commands.render());
$("timeline").addEventListener("click", (event) => open?.timeline.onClick(event));
$("timeline").addEventListener("keydown", (event) => open?.timeline.onKey(event));
for (const type of ["pointerdown", "pointermove"]) {
  $("timeline").addEventListener(type, (event) => open?.timeline.onPointer(event));
}
$("login").addEventListener("submit", (event) => {
  event.preventDefault();
  sessionStorage.setItem("token", $("token").value.trim());
  $("token").value = "";
  $("login").hidden = true;
  navigate();
});
$("logout").addEventListener("click", () => {
  sessionStorage.removeItem("token");
  // Reloading also removes the data and the typed token from the page.
  location.reload();
});
navigate();
run();
