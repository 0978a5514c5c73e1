// Builds the page's elements and formats its values.
//
// Lock names, owners, values and reasons are untrusted input. To prevent cross-site scripting, the
// page inserts them only as text and never parses them as HTML.

export const $ = (id) => document.getElementById(id);

/**
 * Makes the characters visible that would change the direction of the text after them, or end the
 * isolation of a name.
 */
const plain = (text) => text.replace(/[\u2028-\u202e\u2066-\u2069]/g,
  (control) => `<U+${control.charCodeAt(0).toString(16).toUpperCase()}>`);

/**
 * Sets the attributes of `element` and appends its children. Undefined attributes are skipped.
 * Children can be strings, elements or nested arrays; undefined, null and false are skipped.
 */
const fill = (element, attributes, children) => {
  for (const [name, value] of Object.entries(attributes)) {
    if (value !== undefined) element.setAttribute(name, plain(String(value)));
  }
  const present = children.flat(Infinity).filter((child) => (child ?? false) !== false);
  element.append(...present.map((child) => (typeof child === "string" ? plain(child) : child)));
  return element;
};
export const h = (tag, attributes = {}, ...children) =>
  fill(document.createElement(tag), attributes, children);
export const svg = (tag, attributes = {}, ...children) =>
  fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);

/** Shows a user's text in its own writing direction, without reordering the text around it. */
export const isolated = (text) => h("bdi", /^\s|\s$/.test(text) ? { class: "padded" } : {}, text);

/** Nodes with the same identity stand for the same thing, such as the row of one lock. */
const identity = (node) => `${node.nodeName} ${node.dataset?.key ?? node.hash}`;

/** Makes `present` look like `node`, and returns it. */
const update = (present, node) => {
  if (node.nodeType === Node.TEXT_NODE) {
    if (present.data !== node.data) present.data = node.data;
    return present;
  }
  for (const { name } of [...present.attributes]) {
    if (!node.hasAttribute(name)) present.removeAttribute(name);
  }
  for (const { name, value } of node.attributes) {
    if (present.getAttribute(name) !== value) present.setAttribute(name, value);
  }
  patch(present, node);
  return present;
};

/**
 * Updates the children of `old` to match the children of `next`. Existing DOM nodes with the same
 * identity are reused, so that the keyboard focus and the text selection stay with their rows.
 */
const patch = (old, next) => {
  const unused = Map.groupBy(old.childNodes, identity);
  const wanted = [...next.childNodes].map((node) => {
    const present = unused.get(identity(node))?.shift();
    return present ? update(present, node) : node;
  });
  for (const node of [...unused.values()].flat()) node.remove();
  let position = old.firstChild;
  for (const node of wanted) {
    if (node === position) position = node.nextSibling;
    else old.insertBefore(node, position);
  }
};

/** Replaces the content of the element with this id. */
export const show = (id, ...children) => {
  const focused = document.activeElement;
  patch($(id), h("div", {}, ...children));
  // An element loses the focus when it is moved.
  if (focused !== document.activeElement) focused.focus({ preventScroll: true });
};

/** Builds a table. `columns` maps each heading to the CSS class of the column's cells. */
export const table = (columns, rows) => {
  const headings = Object.entries(columns);
  const tableRow = (row) => {
    const element = h("tr", {}, row.map((content, at) =>
      h("td", { class: headings[at][1], "data-label": headings[at][0] }, content)));
    // A row is identified by its session, or else by what the user can open from it.
    const subject = element.querySelector("td.id, a, [data-why]");
    if (subject) element.dataset.key = subject.hash ?? subject.dataset.why ?? subject.textContent;
    return element;
  };
  return h("table", {},
    h("thead", {}, h("tr", {}, headings.map(([heading, className]) =>
      h("th", { class: className }, heading)))),
    h("tbody", {}, rows.map(tableRow)));
};

export const number = (value) => value.toLocaleString("en");
export const count = (value, noun) => `${number(value)} ${noun}${value === 1 ? "" : "s"}`;
export const percent = (share) => `${(100 * share).toFixed(1)}%`;
/** Formats a time without its zone. That is always UTC, as in the node's explanations and logs. */
export const clock = (ms) => {
  const dayOf = (date) => date.toISOString().slice(0, 10);
  const then = new Date(ms);
  const date = dayOf(then) === dayOf(new Date()) ? {} : { month: "short", day: "numeric" };
  return then.toLocaleString("en", { ...date, timeZone: "UTC", hourCycle: "h23",
    hour: "2-digit", minute: "2-digit", second: "2-digit" });
};
export const time = (ms) => `${clock(ms)} UTC`;
export const duration = (ms) => {
  // `ms` is null or infinite if there is no limit.
  if (!Number.isFinite(ms)) return "unlimited";
  const seconds = Math.round(ms / 1000);
  const minutes = Math.floor(seconds / 60);
  const hours = Math.floor(minutes / 60);
  if (seconds < 60) return `${seconds} s`;
  if (minutes < 60) return `${minutes} min`;
  return hours < 48 ? `${hours} h ${minutes % 60} min` : `${Math.floor(hours / 24)} days`;
};
/** Formats a duration below an hour without omitting its seconds. */
export const exactDuration = (ms) => {
  const seconds = Math.round(ms / 1000);
  const hasRest = seconds > 60 && seconds < 3600 && seconds % 60 > 0;
  return hasRest ? `${duration(ms)} ${seconds % 60} s` : duration(ms);
};
/** Like `clock` and `time`, but with milliseconds. */
export const preciseClock = (ms) => `${clock(ms)}.${String(ms % 1000).padStart(3, "0")}`;
export const preciseTime = (ms) => `${preciseClock(ms)} UTC`;
/** Formats a duration, with sub-second precision if it is shorter than 10 s. */
export const preciseDuration = (ms) => {
  if (ms < 1000) return `${ms} ms`;
  return ms < 10_000 ? `${(ms / 1000).toFixed(1)} s` : duration(ms);
};
