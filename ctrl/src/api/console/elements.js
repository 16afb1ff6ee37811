// Builds and updates the page's elements, and formats figures.
// Invariants: strings become text nodes only; an unknown figure is never shown as zero.

/**
 * @typedef {Node | string} Content
 * @typedef {import("./api.js").Figure} Figure
 */

export const UNKNOWN = "–";
/** The most rows of a table. */
export const ROWS_MAX = 100;

export const byId = (/** @type {string} */ id) => /** @type {HTMLElement} */ (document.getElementById(id));

/** @param {string} tag @param {string} className @param {Content[]} children */
export function element(tag, className, ...children) {
  const node = document.createElement(tag);
  if (className) node.className = className;
  node.append(...children.map((child) => (typeof child === "string" ? visible(child) : child)));
  return node;
}

/** Escapes control characters and bidirectional overrides, which could disguise a name. @param {string} text */
function visible(text) {
  return text.replace(/[\p{Cc}\u2028-\u202e\u2066-\u2069]/gu, (char) => `\\u{${char.charCodeAt(0).toString(16)}}`);
}

/** Changes only what differs, so that selections and a screen reader's position survive a refresh.
 * @param {Node} parent @param {Node[]} children */
export function update(parent, children) {
  while (parent.childNodes.length > children.length) parent.lastChild?.remove();
  children.forEach((child, index) => {
    const old = parent.childNodes[index];
    if (!old) parent.appendChild(child);
    else if (!old.cloneNode().isEqualNode(child.cloneNode())) old.replaceWith(child);
    else update(old, [...child.childNodes]);
  });
}

/** @param {string} id @param {string} text */
export function setText(id, text) {
  update(byId(id), text ? [new Text(visible(text))] : []);
}

/** @template {Element} T @param {T} node @param {Record<string, string | number>} attributes */
export function withAttributes(node, attributes) {
  Object.entries(attributes).forEach(([name, value]) => node.setAttribute(name, String(value)));
  return node;
}

/** A link to another view. @param {string} route @param {Content[]} children */
export function link(route, ...children) {
  return withAttributes(element("a", "", ...children), { href: `#${route}` });
}

/** @param {string} name @param {string} scope @param {string} [route] */
export function label(name, scope, route) {
  const main = element("bdi", "", name);
  return element("span", "", route ? link(route, main) : main, " ", element("small", "", element("bdi", "", scope)));
}

/** @param {Content} title @param {Content[]} children */
export function section(title, ...children) {
  return withAttributes(element("section", "wide", element("h2", "", title), ...children), { tabindex: 0 });
}

/** The title of a list that may be cut short. @param {string} title @param {number} shown @param {number} total */
export function counted(title, shown, total = shown) {
  const text = shown < total ? `${shown} of ${count(total)}` : total ? count(total) : "none";
  return element("span", "", title, " ", element("small", "", text));
}

/** The first cell of each row is its header. A column whose name starts with `<` holds text, not figures.
 * @param {string} id @param {string[]} columns @param {Content[][]} rows */
export function table(id, columns, rows) {
  const cell = (/** @type {string} */ tag, /** @type {number} */ column, /** @type {Content} */ content) =>
    element(tag, columns[column].startsWith("<") ? "text" : "", content);
  const head = element("tr", "", ...columns.map((name, column) => cell("th", column, name.replace("<", ""))));
  const body = rows.map((row) => element("tr", "", ...row.map((own, column) => cell(column ? "td" : "th", column, own))));
  return withAttributes(element("table", "", element("thead", "", head), element("tbody", "", ...body)), { id });
}

/** Each item is a name, a value and perhaps a level. @param {string} id @param {string[][]} items */
export function tiles(id, items) {
  const tile = (/** @type {string[]} */ [name, value, level = ""]) =>
    element("div", "", element("dt", "", name), element("dd", level, value));
  return withAttributes(element("dl", "", ...items.map(tile)), { id });
}

/** Text in which backticks mark commands. @param {string} text */
export function withCode(text, tag = "span") {
  return element(tag, "", ...text.split("`").map((part, index) => (index % 2 ? element("code", "", part) : part)));
}

/** Each unit is 1,000 times the previous one. @param {string[]} units */
function scale(...units) {
  return (/** @type {Figure | undefined} */ value) => {
    if (value == null) return UNKNOWN;
    let unit = 0;
    for (; value >= 999.95 && unit + 1 < units.length; unit++) value /= 1000;
    return `${value.toFixed(unit ? 1 : 0)} ${units[unit]}`;
  };
}

export const bytes = scale("B", "kB", "MB", "GB", "TB", "PB");
export const latency = scale("µs", "ms", "s");
export const count = (/** @type {Figure | undefined} */ value) => value?.toLocaleString("en") ?? UNKNOWN;
export const critical = (text = "unreachable") => element("span", "critical", text);

/** A sum without its unreachable parts is a lower bound, and a lower bound of zero is unknown.
 * @param {boolean} partial @param {string} figure */
export function atLeast(partial, figure) {
  if (!partial) return figure;
  return /^[1-9]/.test(figure) ? `≥ ${figure}` : UNKNOWN;
}

export const percent = (/** @type {Figure | undefined} */ value) => (value == null ? UNKNOWN : `${value.toFixed(1)}%`);

/** In UTC, like the CLI's times. @param {number | undefined} ms */
export function time(ms) {
  const date = new Date(ms ?? NaN);
  return isNaN(date.getTime()) ? UNKNOWN : date.toISOString().replace("T", " ").replace("Z", "");
}

/** How long something has waited, rounded down. @param {Figure | undefined} ms */
export function age(ms) {
  if (ms == null) return UNKNOWN;
  const size = [86400, 3600, 60].find((seconds) => ms >= 2000 * seconds) ?? 1;
  return duration(size * Math.floor(ms / 1000 / size));
}

/** @param {number} seconds */
export function duration(seconds) {
  const units = Object.entries({ d: 86400, h: 3600, min: 60 });
  const [unit, size] = units.find(([, size]) => seconds >= size && seconds % size === 0) ?? ["s", 1];
  return `${seconds / size} ${unit}`;
}
