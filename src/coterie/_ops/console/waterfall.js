// Bars on a time axis: the steps of a workflow run.

import { h } from "./dom.js";
import { duration } from "./format.js";
import { footer } from "./widgets.js";

/** @import { Content } from "./dom.js" */
/** @typedef {"work" | "outside" | "failed" | "waiting" | "parked"} Look */
/**
 * @typedef {object} Bar
 * @property {string} key
 * @property {Content} label
 * @property {Content} note
 * @property {number | null} start In Unix seconds, or null if it has not started.
 * @property {number | null} seconds
 * @property {Look} look
 */

/** @param {[string, string]} headings @param {Bar[]} bars @param {Partial<Record<Look, string>>} legend */
export function waterfall(headings, bars, legend) {
  const times = bars.flatMap(({ start, seconds }) => (start === null ? [] : [start, start + (seconds ?? 0)]));
  const first = Math.min(...times);
  const length = Math.max(Math.max(...times) - first, 1e-6);
  const share = (/** @type {number} */ seconds) => `${(100 * seconds) / length}%`;
  const ticks =
    times.length > 0 && [0, 1, 2, 3].map((n) => h("span", {}, n ? duration((length * n) / 4) : "0"));
  const rows = bars.map(({ key, label, note, start, seconds, look }) => {
    const style = start !== null && { left: share(start - first), width: share(seconds ?? 0) };
    return h(
      "li",
      { key },
      h("span.label", {}, label),
      h("span.faint", {}, note),
      h(
        "span.track",
        {},
        style && h("i.bar", { class: look, style, role: "img", "aria-label": legend[look] }),
      ),
      h("span.numeric", {}, duration(seconds || null)),
    );
  });
  const axis = h(
    "li.axis",
    { "aria-hidden": true },
    headings.map((heading) => h("span", {}, heading)),
    h("span.track", {}, ticks),
    h("span.numeric", {}, "Took"),
  );
  const used = Object.entries(legend).filter(([look]) => bars.some((bar) => bar.look === look));
  return [
    h("ol.waterfall", {}, axis, rows),
    footer(used.map(([look, meaning]) => h("span.legend", {}, h("i.bar", { class: look }), meaning))),
  ];
}
