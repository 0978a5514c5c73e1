// The dashboard's main module. It polls this node's API every two seconds, or less often if the
// node is slow, and renders the responses.
//
// Each part of the page loads independently. If a request fails, the affected part shows the error
// and the other parts continue to update. The URL fragment selects the view, for example `#/locks`
// or `#/lock/NAME`.

import { Denied, NoAnswer, eventsOf, get, isDotSegment, read, revision, segment } from "./api.js";
import { $, count, duration, h, number, percent, show, table, time } from "./elements.js";
import { History, PAGE_EVENTS, leasesOf } from "./history.js";
import { SLOTS, circle, colour, moves } from "./ring.js";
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
const EVENTS_MAX = 200;
const EVENTS_REFRESH_MS = 250;
/** A node that lags by more than this number of log entries is shown with a warning. */
const LAG_MAX = 1000;

/** The initial number of rows in each list. "Show more" doubles the number. */
const FIRST_ROWS = {
  locks: 100, sessions: 100, holders: 5, queue: 5, history: 10, members: 12, moves: 12,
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
    return ["bad", "Not in a cluster yet", "To add this node, run: lockring cluster add"];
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
const showNodes = () => show("nodes", cluster.nodes.map((node) => {
  const [level, state] = nodeState(node);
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
  showNodes();
};
const showLost = () => {
  document.body.classList.add("lost");
  for (const node of cluster?.nodes.filter(isHere) ?? []) node.reachable = false;
  if (cluster) showNodes();
  const others = cluster?.nodes.length > 1 ? " Open the dashboard of another node:" : "";
  showHealth("bad", "This node is not responding", answered
    ? `The data below was last updated at ${time(answered)}.${others}`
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

/**
 * Fetches pages of a list until enough rows match, updates the displayed row count, and returns the
 * rows to show.
 */
const collect = async (name, parameters, filter) => {
  const found = [];
  const searchedMax = FIRST_SEARCHED * rows[name] / FIRST_ROWS[name];
  let next;
  let searched = 0;
  do {
    const limit = filter ? PAGE_ROWS_MAX : Math.min(PAGE_ROWS_MAX, rows[name] - found.length);
    const page = await readData(`/v1/${name}`, { ...parameters, limit, after: next });
    found.push(...page[name].filter(filter ?? (() => true)));
    searched += page[name].length;
    next = page.next;
  } while (next && found.length < rows[name] && searched < searchedMax);
  const shown = found.slice(0, rows[name]);
  const more = Boolean(next) || found.length > shown.length;
  const filtered = filter || Object.values(parameters).some(Boolean);
  const total = more ? totals[name] : shown.length;
  const noun = name.slice(0, -1);
  $(`${name}-more`).hidden = !more;
  $(`${name}-count`).textContent = filtered || !total
    ? `${more ? "first " : ""}${count(shown.length, filtered ? `matching ${noun}` : noun)}`
    : `${number(shown.length)} of ${count(total, noun)}`;
  return shown;
};

/** The session whose locks are listed, or undefined for all locks. */
let chosenSession;

const showContended = async () => {
  const parameters = { by: "waiters", prefix: $("prefix").value, limit: CONTENDED_MAX };
  const top = await readData("/v1/top", parameters);
  const found = top.locks.filter((lock) => lock.waiters > 0).length;
  const canBeMore = found === CONTENDED_MAX || (found > 0 && !top.complete);
  show("contended-total", !chosenSession && [number(found), canBeMore && "+"]);
};

const showLocks = async () => {
  const prefix = $("prefix").value;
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
  const filter = conditions.length > 0
    ? (lock) => conditions.every((condition) => condition(lock))
    : undefined;
  const locks = await collect("locks", { prefix }, filter);
  show("locks-session", chosenSession && [
    "Showing the locks that session ", h("code", {}, chosenSession), " holds or is waiting for. ",
    locks.some(isUnconfirmed) && "Unconfirmed locks have more holders or waiters than the API " +
      "lists, so the session may or may not be among them. ",
    h("a", { href: "#/locks" }, "Show all locks"),
  ]);
  // A free lock does not appear in the list but can have a history, so offer a direct link.
  show("locks-free", prefix && locks[0]?.lock !== prefix &&
    ["Open ", lockLink(prefix), " to see its history, even if the lock is free."]);
  if (locks.length === 0) {
    return show("locks-rows", h("p", {}, prefix || filter ? "No locks match the filter." : [
      "No locks are held. To acquire an example lock, run: ",
      h("code", {}, "lockring exec demo -- sleep 60"),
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

const showTop = async () => {
  const top = await readData("/v1/top", { by: $("by").value, limit: TOP_ROWS });
  show("top-window", `in the last ${duration(top.window_ms)}`,
    !top.complete && "; the node's statistics are incomplete, so these numbers may be too low");
  if (top.locks.length === 0) return show("top-rows", h("p", {}, "No recent lock activity."));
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
  locks.map((name) => h("div", {}, lockLink(name))),
  leases > locks.length && h("div", {},
    h("a", { href: `#/session/${session}` }, `and ${number(leases - locks.length)} more`)),
  awaited.map((name) => h("div", {}, soft("waiting for "), lockLink(name))),
];

const showSessions = async () => {
  const owner = $("owner").value;
  const sessions = await collect("sessions", { owner });
  if (sessions.length === 0) {
    const empty = owner ? "No sessions match the filter." : "There are no open sessions.";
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
      session.owner || soft("no owner"),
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
  suggestCommands(lock.lock, lock.holders_total === 1 ? holders[0].fence : undefined);
  show("lock-now",
    revoked && h("p", { class: "warn" },
      `An operator has revoked this lock. Reason: ${revoked.revoked}`),
    delay > 0 && h("p", { class: "warn" }, `This lock is delayed for ${duration(delay)}, until ` +
      `${new Date(Date.now() + delay).toLocaleString()}: ${DELAYS[lock.delay_cause]}.`),
    h("h3", {}, holders.length > 0 ? "Held by" : "Not held"),
    holders.length > 0 && table(
      {
        Owner: "name", Mode: "mode", "Fencing token": "fence", "Held for": "number",
        "Expires in": "number",
      },
      holders.slice(0, rows.holders).map((holder) => [
        [who(holder), holder.value && h("small", {}, holder.value)],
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
  if (opened.lockOfHistory) timeline.update(leasesOf(history, opened.lockOfHistory), history);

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
};

/**
 * Fetches the explanation of why a lease ended. Without `fence`, the API explains the last lease
 * that was lost. This is called only on demand, because the server has to scan the history.
 */
const explain = async (name, fence) =>
  (await readData(`${lockPath(name)}/why`, { fence })).explanation;
const showWhy = async (fence) => {
  const { name } = open;
  const explanation = await explain(name, fence);
  if (open?.name !== name) return;
  show("why", explanationText(explanation));
  $("why").scrollIntoView({ block: "nearest" });
};

// ---- Events ----

/**
 * The latest event for each combination of lock, event kind and cause, with a count of the
 * occurrences. Grouping prevents a busy lock from flooding the table.
 */
const events = new Map();
const addEvent = (event) => {
  const cause = event.cause ?? event.session_end_cause ?? event.code;
  const key = JSON.stringify([event.lock, event.event, cause]);
  const times = (events.get(key)?.times ?? 0) + 1;
  // A `Map` iterates in insertion order, so deleting the key first moves the entry to the end.
  events.delete(key);
  events.set(key, { ...event, times });
  if (events.size > EVENTS_MAX) events.delete(events.keys().next().value);
};
/** The ID of the last event received. The stream resumes after this event. */
let lastEvent;
/** The `AbortController` of the event stream. Undefined while no stream is open. */
let following;
/** The error to show if access to the event stream was denied. */
let unreadable;
/** The timer for rendering new events, which limits the rate of redraws. */
let eventsTimer;

const showEvents = async () => {
  eventsTimer = undefined;
  // The timer can fire after the user has switched to another view.
  if (view !== "events") return;
  if (!following) {
    following = new AbortController();
    follow(following);
  }
  if (unreadable) throw unreadable;
  const columns = { Event: "name", Lock: "who", Owner: "who", Count: "number", Time: "time" };
  show("events-rows", table(columns, [...events.values()].reverse().map((event) => [
    describe(event), event.lock && lockLink(event.lock), who(event),
    event.times > 1 && number(event.times), time(event.wall_ms),
  ])));
};
const follow = async ({ signal }) => {
  // Start the first stream in the past, so that the table shows recent events. Not every revision
  // produces an event, so go back by more than `EVENTS_MAX` revisions.
  lastEvent ??= Math.max(0, revision - 5 * EVENTS_MAX);
  while (!signal.aborted) {
    try {
      const stream = await get(`/v1/events?after=${lastEvent}`, signal);
      unreadable = undefined;
      for await (const { id, kind, data } of eventsOf(stream)) {
        lastEvent = id ?? lastEvent;
        // Do not display gaps, which only indicate that events are missing.
        if (kind !== "gap") addEvent(data);
        eventsTimer ??= setTimeout(showEvents, EVENTS_REFRESH_MS);
      }
    } catch (error) {
      // Show only authorization errors. After any other error, the loop reconnects and resumes
      // after the last event.
      unreadable = error instanceof Denied ? error : undefined;
    }
    await new Promise((done) => setTimeout(done, REFRESH_MS));
  }
};

// ---- Rings ----

let chosenRing;

const showRings = async () => {
  const { rings } = await readData("/v1/rings");
  $("rings-total").textContent = number(rings.length);
  document.body.classList.toggle("no-rings", rings.length === 0);
  if (rings.length === 0) return show("ring", h("p", {}, "There are no rings."));
  const names = rings.map(({ ring }) => ring);
  const name = names.includes(chosenRing)
    ? chosenRing
    : names.find((other) => !isDotSegment(other)) ?? names[0];
  const ring = await readData(`/v1/rings/${segment(name)}`);
  const { members } = ring;
  const moving = moves(ring.table);
  const badge = (at) => h("i", { class: colour(at) }, at < 0 ? "none" : String(at + 1));
  const badgeOf = (name) => badge(members.findIndex(({ member }) => member === name));
  show("ring",
    h("h2", {}, rings.map(({ ring }) => h("a", {
      href: `#/ring/${encodeURIComponent(ring)}`,
      "aria-current": ring === name ? "true" : undefined,
    }, ring))),
    circle(members, moving),
    table({ Member: "name", Share: "number", Weight: "number" },
      members.slice(0, rows.members).map((member, at) => [
        [badge(at), " ", member.member,
          member.state !== "active" && h("small", {}, member.state),
          member.stalled && h("small", {}, "stalled"),
          Object.entries(member.addresses).map(([purpose, address]) =>
            h("small", {}, `${purpose} ${address}`))],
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

/**
 * Loads one part of the page. If the request fails, the part keeps its content and displays the
 * error, which is also returned.
 */
const part = async (name, load) => {
  let error;
  await load().catch((caught) => { error = caught; });
  show(`${name}-error`, error?.message);
  return error;
};

const refresh = async () => {
  const error = await part("cluster", showCluster);
  if (error instanceof NoAnswer) return showLost();
  if (error instanceof Denied) return showLogin(error.message);
  // On a wide screen, the lock list remains visible next to the rings, so refresh it too.
  const main = view === "rings" ? "locks" : view;
  await Promise.all([
    part("totals", showTotals),
    part(main, VIEWS[main]),
    part("rings", showRings),
    main === "locks" && part("contended", showContended),
    // Read the lock before its history. That way, the history contains the grant of every listed
    // holder, unless the event has been deleted.
    open && part("lock", showLock).then(() => open && part("history", showHistory)),
  ]);
  answered = Date.now();
  show("updated", `updated ${time(answered)}`);
  document.body.classList.remove("lost");
};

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
    const pause = Math.max(REFRESH_MS, 5 * (performance.now() - begun));
    if (!due) await new Promise((done) => { wake = done; setTimeout(done, pause); });
  }
};

const quoted = (text) => `'${text.replaceAll("'", "'\\''")}'`;
/** Shows the operator's commands for one lease, so that a late command spares the next holder. */
const suggestCommands = (name, fence = "FENCE") => {
  for (const command of ["revoke", "break"]) {
    const text = `lockring ${command} ${quoted(name)} --fence ${fence} --reason 'REASON'`;
    // Replacing the text would clear the user's selection.
    if ($(command).textContent !== text) $(command).textContent = text;
  }
};
const openLock = (name) => {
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
  open = { name, history, timeline, eventsWanted: 0, wantsEarlier: false };
  for (const list of ["holders", "queue", "history"]) rows[list] = FIRST_ROWS[list];
  $("lock-name").textContent = name;
  suggestCommands(name);
  for (const id of ["lock-now", "timeline", "lock-history", "why"]) show(id);
  for (const name of ["lock", "history", "why"]) show(`${name}-error`);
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
const navigate = () => {
  if (!$("login").hidden) return;
  // A manually typed URL can contain a name with unescaped slashes, so rejoin the segments.
  const [what, ...segments] = location.hash.slice(2).split("/");
  const name = decode(segments.join("/"));
  if (Object.hasOwn(VIEWS, what) || what === "rings") view = what;
  if (what === "session") view = "locks";
  if (what === "ring") chosenRing = name;
  // On a narrow screen, rings are only visible in their own view.
  if (what === "ring" && !$("rings").checkVisibility()) view = "rings";
  if (what !== "lock") {
    viewHash = location.hash || "#/locks";
    chosenSession = what === "session" ? name : undefined;
  }
  document.body.dataset.view = view;
  if (view !== "events") {
    following?.abort();
    following = undefined;
  }
  for (const link of document.querySelectorAll("nav a")) {
    link.ariaCurrent = link.hash === `#/${view}` ? "page" : null;
  }
  if (what === "lock" && name) openLock(name);
  else closeLock();
  refreshNow();
};

addEventListener("hashchange", navigate);
document.addEventListener("visibilitychange", refreshNow);
for (const input of document.querySelectorAll(".tools :is(input, select)")) {
  input.addEventListener("input", refreshNow);
}
document.addEventListener("click", ({ target }) => {
  if (target.dataset.more) {
    rows[target.dataset.more] *= 2;
    refreshNow();
  }
  if ("why" in target.dataset) part("why", () => showWhy(target.dataset.why));
  // A click on the dialog's backdrop has the dialog itself as its target.
  if (target === $("close") || target === $("lock")) $("lock").close();
});
$("lock").addEventListener("close", () => {
  // The `close` event is dispatched asynchronously, so the dialog may have been reopened by now.
  if (open && !$("lock").open) location.hash = viewHash;
});
$("timeline").addEventListener("click", (event) => open?.timeline.onClick(event));
$("timeline").addEventListener("keydown", (event) => open?.timeline.onKey(event));
for (const type of ["pointerdown", "pointermove"]) {
  $("timeline").addEventListener(type, (event) => open?.timeline.onPointer(event));
}
$("login").addEventListener("submit", (event) => {
  event.preventDefault();
  sessionStorage.setItem("token", $("token").value);
  $("login").hidden = true;
  navigate();
});
navigate();
run();
