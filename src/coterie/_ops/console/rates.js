// Sparklines of the recent past, and the time cursor that they share with the load of the nodes.

import { h } from "./dom.js";
import { duration, moment, number, percent } from "./format.js";
import { live } from "./live.js";
import { param, setParams } from "./route.js";
import { faint, loaded, missingNodes, panel, remark, row, tabs, withValue } from "./widgets.js";

/** @import { ReportedWorkKind, Point, RateErrorsDuration } from "coterie-api" */

/** @param {RateErrorsDuration} red */
const failedShare = (red) => red.per_s && red.errors_per_s / red.per_s;
/** @param {number} share */
const asPercent = (share) => percent(share, 1);

/** @typedef {[label: string, read: (point: Point) => number | null, format: (value: number) => string]} Series */

/**
 * The first kind of work gets four charts, and the others only their rates.
 * @param {ReportedWorkKind[]} kinds
 */
function series(kinds) {
  /** @type {Series[]} */
  const found = [];
  for (const { name, title, pending_title } of kinds) {
    found.push([`${title}/s`, ({ totals }) => totals[name].per_s, number]);
    if (name === kinds[0].name)
      found.push(
        ["Failed", ({ totals }) => failedShare(totals[name]), asPercent],
        ["Median", ({ totals }) => totals[name].p50_s, duration],
        ["p99", ({ totals }) => totals[name].p99_s, duration],
      );
    if (pending_title) found.push([pending_title, ({ totals }) => totals[name].pending, number]);
  }
  found.push(["Loop lag", (point) => point.loop_lag_s, duration]);
  return found;
}

/** The earlier moment that the user looks at, or 0 for now. */
export const cursor = () => Number(param("at")) || 0;

export function ratesPanel() {
  const range = param("range") ? { since_s: 3600, step_s: 60 } : { since_s: 900, step_s: 10 };
  const history = live("history", range, { everyS: 5, smooth: true });
  return panel(
    "Rates",
    {
      columns: 5,
      note: tabs("range", [
        ["", "15 minutes"],
        ["hour", "1 hour"],
      ]),
    },
    loaded(history, ({ kinds, points, silent }) => [
      points.length > 1
        ? charts(kinds, points)
        : remark("The nodes have only just started. Charts will appear shortly."),
      missingNodes(silent),
    ]),
  );
}

/** @param {ReportedWorkKind[]} kinds @param {Point[]} points */
function charts(kinds, points) {
  const last = points.length - 1;
  const index = cursor()
    ? Math.max(
        0,
        points.findLastIndex((point) => point.time <= cursor()),
      )
    : last;
  const when = cursor() ? moment(points[index].time) : "Now";
  const oninput = withValue((value) => setParams({ at: +value < last ? points[+value].time : "" }));
  return h(
    "div.rates",
    {},
    series(kinds).map(([label, read, format]) => {
      const values = points.map((point) => read(point) ?? 0);
      const value = read(points[index]);
      return [
        h("span.remark", {}, label),
        sparkline(values, index, `Peak: ${format(Math.max(...values))}`),
        h("b.numeric", {}, value === null ? "–" : format(value)),
      ];
    }),
    h("label.remark", { for: "cursor" }, "Look back"),
    h("input", { id: "cursor", type: "range", max: last, value: index, "aria-valuetext": when, oninput }),
    h("b.numeric", {}, when),
    row(faint(moment(points[0].time)), faint(moment(points[last].time))),
  );
}

/** @param {number[]} values @param {number} index @param {string} title */
function sparkline(values, index, title) {
  const peak = Math.max(...values) || 1;
  const last = values.length - 1;
  const points = values.map((value, x) => `${x},${(100 - (90 * value) / peak).toFixed(1)}`).join(" ");
  return h(
    "svg",
    { viewBox: `0 0 ${last} 100`, preserveAspectRatio: "none", role: "img" },
    h("title", {}, title),
    h("polygon", { points: `0,100 ${points} ${last},100` }),
    h("polyline", { points }),
    index < last && h("line", { x1: index, x2: index, y2: 100 }),
  );
}
