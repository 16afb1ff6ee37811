// Line charts of the last 15 minutes. Invariants: a missing or unknown point leaves a gap.

import { bytes, count, element, percent, section, withAttributes } from "./elements.js";

/**
 * @typedef {import("./api.js").Point} Point
 * @typedef {import("./api.js").Figure} Figure
 * @typedef {{value: (point: Point) => Figure | undefined, show: (value: Figure | undefined) => string}} Measure
 */

const SPAN_MS = 15 * 60000;
/** Points are 10 s apart. */
const GAP_MS = 25000;

/** @type {Record<string, Measure>} */
const MEASURES = {
  "Records/s": { value: (point) => point.per_second?.records, show: count },
  "In/s": { value: (point) => point.per_second?.bytes_in, show: bytes },
  "Out/s": { value: (point) => point.per_second?.bytes_out, show: bytes },
  Busy: { value: (point) => point.busy_percent, show: percent },
  Size: { value: (point) => point.size_bytes, show: bytes },
  Lag: { value: (point) => point.lag, show: count },
};

/** @param {import("./api.js").Session} session @param {Record<string, string>} subject @param {string[]} names */
export async function charts(session, subject, names) {
  // The view's other requests report a failure.
  const target = `/v1/cluster/load/history?${new URLSearchParams(subject)}`;
  const { items } = await session.get(target, 5000).catch(() => ({ items: [] }));
  return section("Last 15 minutes", element("div", "charts", ...names.map((name) => chart(name, items))));
}

/** @param {string} name @param {Point[]} points */
function chart(name, points) {
  const { value, show } = MEASURES[name];
  const values = points.map(value);
  const known = values.flatMap((own) => own ?? []);
  const peak = known.length ? Math.max(...known) : null;
  const steps = points.map(({ age_ms }, index) => {
    const own = values[index];
    if (own == null) return "";
    const joins = values[index - 1] != null && points[index - 1].age_ms - age_ms < GAP_MS;
    const at = `${(300 * (1 - age_ms / SPAN_MS)).toFixed(1)} ${(58 - (56 * own) / (peak || 1)).toFixed(1)}`;
    return joins ? `L${at}` : `M${at}h0`;
  });
  const shape = (/** @type {string} */ tag) => document.createElementNS("http://www.w3.org/2000/svg", tag);
  const svg = withAttributes(shape("svg"), { viewBox: "0 0 300 60", preserveAspectRatio: "none", "aria-hidden": "true" });
  svg.append(withAttributes(shape("path"), { d: steps.join("") }));
  const figures = element("small", "", `peak ${show(peak)}`);
  const axis = element("div", "axis", element("small", "", "15 min ago"), element("small", "", "now"));
  const caption = element("figcaption", "", `${name} `, element("b", "", show(values.at(-1))), " ", figures);
  return element("figure", "", caption, svg, axis);
}
