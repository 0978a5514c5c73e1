// The timeline of a lock: an overview of all loaded leases, and a waterfall chart of a few of them.
//
// The waterfall has one row for each lease, and its time axis fits the visible rows. The chart is
// therefore as readable with 1,000 leases as with 10. The overview marks the visible rows and all
// lost leases.
//
// The timeline follows new grants until the user scrolls back or expands a row. The timeline then
// pauses, because the rows of a busy lock would otherwise scroll away while the user is reading
// them. Pausing only pins the visible rows: the page continues to read new events.
//
// Bars are SVG elements with percentage coordinates, because the page's Content-Security-Policy
// forbids inline styles.

import {
  $, clock, count, h, isolated, number, preciseClock, preciseDuration, preciseTime, show, svg, time,
} from "./elements.js";
import { eventText, explanationText, modeText, soft, who } from "./words.js";

const VISIBLE_ROWS = 12;
/** With more concurrent holders than this, the overview draws multiple holders in one lane. */
const LANES_MAX = 16;
/** The minimum distance between two labels of the axis, in percent of its width. */
const LABEL_DISTANCE = 28;
/** The number of earlier events after which one click on "Previous loss" stops searching. */
const SEARCHED_EVENTS_MAX = 5000;
const HOUR_MS = 3_600_000;
/** The candidate intervals between axis labels, chosen so that the labels fall on round times. */
const STEPS_MS = [
  1, 2, 5, 10, 20, 50, 100, 200, 250, 500,
  ...[1000, 60_000].flatMap((unit) => [1, 2, 3, 5, 10, 15, 20, 30].map((step) => step * unit)),
];

const LOSSES = {
  expired: "Expired",
  gave_up: "Abandoned",
  died: "Died",
  max_hold: "Max hold",
  ended_by_operator: "Terminated",
  broken: "Broken",
  revoked: "Revoked",
  replaced: "Replaced",
  reclaimed: "Reclaimed",
};
const STATES = { held: "Held", released: "Released", lost: "Lost", unknown: "Unknown" };

const clamp = (value, min, max) => Math.max(min, Math.min(max, value));
const totalMs = (periods) => periods.reduce((sum, { from, to }) => sum + to - from, 0);

/**
 * Splits the time range into periods at each request, grant and end of a lease. A period is idle if
 * none of the leases is being waited for or held.
 */
const periodsOf = (leases) => {
  const changes = leases
    .flatMap(({ requested, granted, until }) => [[requested, 1], [granted, 0], [until, -1]])
    .sort(([a], [b]) => a - b);
  let active = 0;
  return changes.slice(0, -1).map(([from, change], nth) => {
    active += change;
    return { from, to: changes[nth + 1][0], isIdle: active === 0 };
  });
};

/**
 * Returns the periods that the axis compresses, because they would squeeze everything else into a
 * few pixels. Examples are the idle time between the runs of an hourly job, and the days for which
 * a leader has held the lock since an incident.
 */
const periodsToShorten = (periods) => {
  const busy = periods.filter(({ isIdle }) => !isIdle).sort((a, b) => totalMs([b]) - totalMs([a]));
  // A long shared lease can extend beyond both sides of the other leases, so allow two outliers.
  const outliers = [2, 1].find((taken) => {
    const restMs = totalMs(busy.slice(taken));
    return restMs >= 100 && totalMs([busy[taken - 1]]) > 4 * restMs;
  }) ?? 0;
  const idleMsMax = Math.max(totalMs(busy.slice(outliers)), 1000);
  const idle = periods.filter(({ isIdle, from, to }) => isIdle && to - from > idleMsMax);
  return [...busy.slice(0, outliers), ...idle].sort((a, b) => a.from - b.from);
};

/**
 * Builds a time axis for these leases. Returns:
 *
 * - `x`, which converts a time to a position from 0 to 100.
 * - `sections`, the periods that are drawn to scale. Between two sections, the axis has a break.
 * - `widthMs`, the duration that would fill the axis at that scale.
 */
const axisOf = (leases) => {
  const periods = periodsOf(leases);
  const shortened = periodsToShorten(periods);
  const sections = [periods[0].from, ...shortened.map(({ to }) => to)]
    .map((from, nth) => ({ from, to: shortened[nth]?.from ?? periods.at(-1).to }));
  // The axis must be long enough for two labels, even if the leases took no measurable time.
  sections.at(-1).to += Math.max(0, 2 - totalMs(sections));

  const drawnMs = totalMs(sections);
  const breakMs = drawnMs / Math.max(4, 2 * sections.length);
  const widthMs = drawnMs + breakMs * shortened.length;
  let offset = 0;
  for (const section of sections) {
    section.offset = offset;
    offset += section.to - section.from + breakMs;
  }
  const x = (ms) => {
    const nth = Math.max(0, sections.findLastIndex(({ from }) => from <= ms));
    const { from, to, offset } = sections[nth];
    const inBreak = ms > to && shortened[nth] ? breakMs * (ms - to) / totalMs([shortened[nth]]) : 0;
    return 100 * (offset + clamp(ms, from, to) - from + inBreak) / widthMs;
  };
  return { x, sections, widthMs };
};

const at = (position) => `${position.toFixed(2)}%`;
/** A rectangle between two positions. */
const bar = (name, from, to, y, height) =>
  svg("rect", { class: name, x: at(from), width: at(Math.max(to - from, 0.1)), y, height });
/** Draws a marker for each period that the axis compresses. */
const breaks = ({ x, sections }) => sections.slice(1).map((section, nth) =>
  bar("break", x(sections[nth].to), x(section.from), 0, "100%"));

/**
 * Assigns each lease a lane in which it overlaps no other lease. A lease with a permit index
 * prefers the lane with that number, so that each lane shows the users of one item in a pool.
 */
const lanesOf = (leases) => {
  const ends = [];
  return leases.map(({ index, granted, until }) => {
    const isFree = (lane) => (ends[lane] ?? 0) <= granted;
    let lane = index !== undefined && isFree(index) ? index : 0;
    while (!isFree(lane)) lane += 1;
    ends[lane] = until;
    return lane % LANES_MAX;
  });
};

const overview = (leases, visible, axis) => {
  const { x, sections } = axis;
  const lanes = lanesOf(leases);
  const laneHeight = 32 / (lanes.reduce((a, b) => Math.max(a, b)) + 1);
  const from = x(Math.min(...visible.map((lease) => lease.granted)));
  const to = x(visible.at(-1).until);
  return h("div", { class: "overview", "aria-hidden": "true" },
    svg("svg", { id: "overview", height: 48 },
      sections.length <= VISIBLE_ROWS && breaks(axis),
      leases.map(({ state, granted, until }, nth) => bar(
        `hold ${state}`, x(granted), x(until), 12 + lanes[nth] * laneHeight, 0.8 * laneHeight)),
      leases.filter(({ state }) => state === "lost").map(({ until }) =>
        svg("circle", { class: "lost", cx: at(x(until)), cy: 5, r: 3 })),
      bar("window", from, to, 0, 47)),
    h("small", {}, time(sections[0].from)),
    h("small", {}, time(sections.at(-1).to)));
};

/**
 * Returns the axis labels for one interval. They are placed at multiples of `stepMs` and, if the
 * axis has breaks, at the start of each section. Labels that do not fit are omitted.
 */
const ticksEvery = (stepMs, { x, sections }) => {
  const candidates = sections.flatMap(({ from, to }) => {
    const times = sections.length === 1 ? [] : [from];
    for (let ms = Math.ceil(from / stepMs) * stepMs; ms <= to; ms += stepMs) times.push(ms);
    return times;
  });
  const ticks = [];
  for (const ms of candidates) {
    const position = x(ms);
    const hasRoom = ticks.length === 0 || position - ticks.at(-1).position >= LABEL_DISTANCE - 0.1;
    // A label starts at its tick, so there is no room for one at the right edge.
    if (hasRoom && position <= 100 - LABEL_DISTANCE) {
      // There is no room for both a date and milliseconds.
      const label = stepMs < 1000 ? preciseClock(ms).slice(-12) : clock(ms);
      ticks.push({ position, label });
    }
  }
  return ticks;
};

/** Returns the axis labels. There are at least two, because a single label shows no scale. */
const ticksOf = (axis) => {
  // On an axis with breaks, prefer whole seconds, because those labels have room for the date.
  const shortestMs = axis.sections.length > 1 ? 1000 : 1;
  const minimum = Math.max(axis.widthMs * LABEL_DISTANCE / 100, shortestMs);
  const hours = [minimum / 2, minimum].map((ms) => Math.ceil(ms / HOUR_MS) * HOUR_MS);
  const steps = [...STEPS_MS, ...hours];
  // Depending on where the round times fall, only one label may fit. Then try shorter intervals.
  for (let nth = steps.findIndex((step) => step >= minimum); ; nth -= 1) {
    const ticks = ticksEvery(steps[nth], axis);
    if (nth === 0 || new Set(ticks.map(({ label }) => label)).size >= 2) return ticks;
  }
};

const heading = (ticks) => h("div", { class: "row heading", "aria-hidden": "true" },
  h("span", {}, "Holder"),
  svg("svg", { height: 20 }, ticks.map(({ position, label }) =>
    svg("text", { x: at(position), y: 14 }, label))),
  h("span", {}, "Waited"), h("span", {}, "Held"), h("span", {}, "State"));

const track = ({ state, requested, granted, until, revocation }, axis, ticks) => {
  const { x } = axis;
  return svg("svg", { "aria-hidden": "true" },
    breaks(axis),
    ticks.map(({ position }) =>
      svg("line", { class: "tick", x1: at(position), x2: at(position), y1: 0, y2: "100%" })),
    requested < granted && bar("wait", x(requested), x(granted), "44%", "12%"),
    bar(`hold ${state}`, x(granted), x(until), "26%", "48%"),
    revocation &&
      svg("circle", { class: "revoke", cx: at(x(revocation.wall_ms)), cy: "50%", r: 4 }));
};

const modeTag = ({ mode, index }) => {
  if (index !== undefined) return `#${index}`;
  if (mode.permits) return count(mode.permits, "permit");
  return mode !== "exclusive" && mode;
};
const stateText = ({ state, end }) => (state === "lost" && LOSSES[end.cause]) || STATES[state];
const durationText = (ms) => (ms === undefined ? "?" : preciseDuration(ms));

/** What a screen reader announces for a row. */
const summary = (lease) => [
  lease.owner || `session ${lease.session}`,
  lease.index === undefined ? modeTag(lease) : `index ${lease.index}`,
  `acquired at ${time(lease.granted)}`,
  lease.waitedMs !== undefined && `waited ${preciseDuration(lease.waitedMs)}`,
  lease.heldMs !== undefined && `held for ${preciseDuration(lease.heldMs)}`,
  stateText(lease),
].filter(Boolean).join(", ");

const row = (lease, attributes, bars) => {
  const data = { "data-fence": lease.fence, "data-state": lease.state };
  return h("button", { class: "row", "aria-label": summary(lease), ...data, ...attributes },
    h("span", {}, h("span", { class: "holder" }, who(lease)), h("small", {}, modeTag(lease))),
    bars,
    h("span", {}, lease.waitedMs === 0 ? soft("–") : durationText(lease.waitedMs)),
    h("span", {}, durationText(lease.heldMs)),
    h("span", {}, stateText(lease)));
};

const details = (lease, explanation) => {
  const { end, revocation } = lease;
  const withReason = (event) =>
    [`${preciseTime(event.wall_ms)} · ${eventText(event)}`,
      event.reason && [" · ", isolated(event.reason)]];
  const facts = {
    Holder: [isolated(lease.owner), " ", soft(`session ${lease.session}`)],
    "Fencing token": String(lease.fence),
    Mode: modeText(lease.mode) + (lease.index === undefined ? "" : `, index ${lease.index}`),
    Queued: lease.waitedMs > 0 && preciseTime(lease.requested),
    Acquired: [preciseTime(lease.granted), !lease.grant &&
      soft(" · The grant is not in the loaded history, so the wait time is unknown.")],
    Revocation: revocation && withReason(revocation),
    Ended: end ? withReason(end) : lease.state === "unknown" &&
      "Unknown, because this node's history has a gap",
  };
  return h("div", { class: "details" },
    h("div", { role: "status" }, explanationText(explanation)),
    h("dl", {}, Object.entries(facts).map(([name, value]) =>
      value && [h("dt", {}, name), h("dd", {}, value)])));
};

const legend = (leases, axis) => h("p", { class: "legend", "aria-hidden": "true" },
  Object.entries({
    wait: "waiting",
    released: "released",
    lost: "lost",
    held: "currently held",
    revoke: leases.some((lease) => lease.revocation) && "revocation requested",
    break: axis.sections.length > 1 && "not to scale",
  }).map(([name, text]) => text && h("span", {}, h("i", { class: name }), text)),
  h("span", {}, "Times are in UTC."));

/** The timeline of one lock, in the element `#timeline`. */
export class Timeline {
  #leases = [];
  #earlierCount = 0;
  #hasEarlier = false;
  #hasGaps = false;
  /** The axis of the overview. */
  #axis;
  /** The fencing token of the last visible row. Undefined unless the timeline is paused. */
  #last;
  /** The fencing token of the row that has the keyboard focus, or that the Tab key would focus. */
  #current;
  /** The fencing token of the expanded row, and the explanation of its lease. */
  #expanded;
  #explanation = [];
  /**
   * The search for the previous loss in earlier events. It fails when `eventsMax` earlier events
   * have been loaded or the history is exhausted. Scrolling or expanding a row cancels it.
   */
  #search;
  #source;

  /**
   * `source.explain(fence)` resolves to the sentences that explain a lease. `source.loadEarlier()`
   * and `source.resume()` ask the page to call `update` with earlier leases and with the latest
   * leases, respectively.
   */
  constructor(source) {
    this.#source = source;
  }

  get isPaused() {
    return this.#last !== undefined;
  }

  update(leases, { events, earlier, earlierCount, gaps }) {
    this.#leases = leases;
    this.#earlierCount = earlierCount;
    this.#hasEarlier = Boolean(earlier);
    this.#hasGaps = gaps.some((gap) => gap.to > events[0]?.revision);
    this.#axis = leases.length > 0 && axisOf(leases);
    this.#keepExpandedRowVisible();
    if (this.#search && !this.#search.hasFailed) this.#continueSearch();
    else this.#render();
    // The explanation also describes the lock's present state.
    return this.#explain();
  }

  /** Loading earlier events can insert leases between the expanded row and the rows after it. */
  #keepExpandedRowVisible() {
    if (this.#expanded === undefined) return;
    if (this.#visible.some(({ fence }) => fence === this.#expanded)) return;
    const end = Math.min(this.#indexOf(this.#expanded) + VISIBLE_ROWS / 2, this.#leases.length);
    this.#last = this.#leases[end - 1]?.fence;
  }

  onClick({ target }) {
    const { fence, action } = target.closest("button:not([aria-disabled])")?.dataset ?? {};
    if (fence) this.#toggle(Number(fence));
    if (action === "earlier") this.#scrollTo(this.#end - VISIBLE_ROWS);
    if (action === "later") this.#scrollTo(this.#end + VISIBLE_ROWS);
    if (action === "lost") this.#showPreviousLoss();
    if (action === "resume") this.#resume();
  }

  onKey(event) {
    const fence = event.target.dataset.fence;
    const step = {
      ArrowUp: -1, ArrowDown: 1, PageUp: -VISIBLE_ROWS, PageDown: VISIBLE_ROWS,
      Home: -Infinity, End: Infinity,
    }[event.key];
    if (!fence || !step) return;
    event.preventDefault();

    const next = clamp(this.#indexOf(Number(fence)) + step, 0, this.#leases.length - 1);
    this.#current = this.#leases[next].fence;
    const isReading = next < this.#leases.length - 1;
    this.#scrollTo(clamp(this.#end, next + 1, next + VISIBLE_ROWS), { isReading });
    this.#focusCurrent();
  }

  /** Pressing or dragging in the overview scrolls to the leases at that time. */
  onPointer({ target, buttons, clientX }) {
    if (buttons !== 1 || !target.closest("#overview")) return;
    const { left, width } = $("overview").getBoundingClientRect();
    const position = 100 * (clientX - left) / width;
    const nearest = this.#leases.findLastIndex(({ granted }) => this.#axis.x(granted) <= position);
    this.#scrollTo(nearest + VISIBLE_ROWS / 2);
  }

  #indexOf(fence) {
    return this.#leases.findLastIndex((lease) => lease.fence <= fence);
  }

  /** The index after the last visible row. */
  get #end() {
    const end = this.#indexOf(this.#last ?? Infinity) + 1;
    return Math.min(Math.max(end, VISIBLE_ROWS), this.#leases.length);
  }

  get #visible() {
    return this.#leases.slice(Math.max(0, this.#end - VISIBLE_ROWS), this.#end);
  }

  /**
   * Scrolls so that the visible rows end before index `end`. If that reaches the latest row, the
   * timeline resumes following new grants, unless a row is expanded or `isReading` is set.
   */
  #scrollTo(end, { isReading = false } = {}) {
    this.#search = undefined;
    const last = Math.min(Math.max(end, VISIBLE_ROWS), this.#leases.length) - 1;
    this.#last = this.#leases[last]?.fence;
    if (!this.#visible.some(({ fence }) => fence === this.#expanded)) this.#expanded = undefined;
    const isAtLatest = this.#end === this.#leases.length;
    if (isAtLatest && this.#expanded === undefined && !isReading) this.#last = undefined;
    if (end <= VISIBLE_ROWS && this.#hasEarlier) this.#source.loadEarlier();
    this.#render();
  }

  #resume() {
    this.#expanded = undefined;
    this.#current = undefined;
    this.#scrollTo(Infinity);
    // The Resume button has disappeared, so move the keyboard focus to the current row.
    this.#focusCurrent();
    this.#source.resume();
  }

  /** The last loaded loss before the expanded row, or else up to the last visible row. */
  get #previousLoss() {
    const before = this.#expanded ?? (this.#visible.at(-1)?.fence ?? Infinity) + 1;
    return this.#leases.findLast(({ state, fence }) => state === "lost" && fence < before);
  }

  /** Expands the previous lost lease, loading earlier events if necessary. */
  #showPreviousLoss() {
    // Pause, so that the page retains the events that the search loads.
    this.#last = this.#visible.at(-1)?.fence;
    this.#search = { eventsMax: this.#earlierCount + SEARCHED_EVENTS_MAX };
    this.#continueSearch();
  }

  #continueSearch() {
    const loss = this.#previousLoss;
    const canLoad = this.#hasEarlier && this.#earlierCount < this.#search.eventsMax;
    // Until the grant of this loss is loaded, the leases that were granted after it may be missing
    // too, and one of them may be the previous loss.
    if (loss && (loss.grant || !canLoad)) {
      this.#scrollTo(this.#indexOf(loss.fence) + VISIBLE_ROWS / 2);
      this.#toggle(loss.fence);
      return;
    }
    if (canLoad) this.#source.loadEarlier();
    else this.#search.hasFailed = true;
    this.#render();
  }

  async #toggle(fence) {
    this.#current = fence;
    this.#expanded = fence === this.#expanded ? undefined : fence;
    this.#explanation = [];
    this.#scrollTo(this.#end);
    await this.#explain();
    if (this.#expanded !== fence) return;
    $("timeline").querySelector(".details")?.scrollIntoView({ block: "nearest" });
  }

  /** Fetches the explanation for the expanded row, if its lease needs one. */
  async #explain() {
    const { fence, state, end, revocation } =
      this.#leases.find((lease) => lease.fence === this.#expanded) ?? {};
    if (state !== "lost" && !(end && revocation)) return;

    const explanation = await this.#source.explain(fence).catch((error) => [error.message]);
    if (this.#expanded !== fence) return;
    this.#explanation = explanation;
    this.#render();
  }

  /** Stops a pending explanation from being drawn into the timeline of another lock. */
  close() {
    this.#expanded = undefined;
  }

  #focusCurrent() {
    $("timeline").querySelector('[data-fence][tabindex="0"]').focus();
  }

  #render() {
    if (this.#leases.length === 0) {
      const empty = "The history contains no leases of this lock.";
      return show("timeline", this.#hasEarlier ? this.#toolbar() : empty);
    }
    const visible = this.#visible;
    const axis = axisOf(visible);
    const ticks = ticksOf(axis);
    const current = visible.find(({ fence }) => fence === this.#current) ?? visible.at(-1);
    const hadFocus = document.activeElement.matches("[data-fence]");

    show("timeline",
      this.#toolbar(),
      h("div", {},
        this.#leases.length > visible.length && overview(this.#leases, visible, this.#axis)),
      heading(ticks),
      h("ol", { "aria-label": "Leases" }, visible.map((lease) => {
        const isExpanded = lease.fence === this.#expanded;
        const attributes = { "aria-expanded": isExpanded, tabindex: lease === current ? 0 : -1 };
        return h("li", {},
          row(lease, attributes, track(lease, axis, ticks)),
          isExpanded && details(lease, this.#explanation));
      })),
      legend(visible, axis),
      this.#hasGaps && h("p", { class: "warn" },
        "This node's history has gaps, so some leases may be missing."));

    // `show` reuses these elements by position, so the focused element may now show another lease.
    if (hadFocus && document.activeElement.dataset.fence !== String(current.fence)) {
      this.#focusCurrent();
    }
  }

  #toolbar() {
    const total = this.#leases.length;
    const end = this.#end;
    const losses = this.#leases.filter(({ state }) => state === "lost").length;
    // Unlike `disabled`, `aria-disabled` lets a button keep the keyboard focus.
    const button = (action, isEnabled, text) =>
      h("button", { "data-action": action, "aria-disabled": isEnabled ? undefined : true }, text);
    const all = `${this.#hasEarlier ? "the latest " : ""}${count(total, "lease")}`;
    const range = `${number(end - VISIBLE_ROWS + 1)}–${number(end)} of `;
    const search = this.#search &&
      (this.#search.hasFailed ? ", no earlier loss found" : ", searching…");
    const lossCount = losses > 0 && ` (${number(losses)}${this.#hasEarlier ? "+" : ""})`;
    return h("div", { class: "toolbar" },
      h("span", { class: "soft" },
        total > VISIBLE_ROWS && range, all, this.isPaused && ", paused", search),
      h("span", {}, this.isPaused && button("resume", true, "Resume")),
      h("span", {}, (losses > 0 || this.#hasEarlier || search) &&
        button("lost", this.#previousLoss || this.#hasEarlier, ["Previous loss", lossCount])),
      h("span", {}, (total > VISIBLE_ROWS || this.#hasEarlier) && [
        button("earlier", end > VISIBLE_ROWS || this.#hasEarlier, "Earlier"),
        button("later", end < total, "Later"),
      ]));
  }
}
