// The steps of a run on a time axis. Only the rows in sight are drawn, so thousands of steps scroll smoothly.

import { find, h, redraw } from "./dom.js";
import { count, duration, exactMoment, moment, number, parseJson, toJson } from "./format.js";
import { highlightError } from "./highlight.js";
import { here, inPlace, param, runAddress } from "./route.js";
import { TimeScale } from "./time_scale.js";
import { code, faint, filter, icon, line, panel, remark, tag } from "./widgets.js";

/** @import { StepValues } from "coterie-api" */
/** @import { Step } from "./steps.js" */
/** @import { Span } from "./time_scale.js" */

/** As in `runs.css`. */
const ROW_PX = 54;
/** Rows are added and removed in blocks of this many, above and below those in sight. */
const BLOCK = 3;
const MIN_STEPS_TO_SEARCH = 20;
const MAX_PREVIEW = 200;

/** @type {WeakMap<Step[], TimeScale>} */
const scales = new WeakMap();
/** The list whose first scroll position has been set. @type {Element | null} */
let positioned = null;
/** The block at the top of that list, and the chosen step that was last scrolled to. */
let shown = { block: 0, key: "" };

/** @param {Step[]} steps @param {Step | undefined} chosen @param {(step: Step) => StepValues | undefined} valuesOf */
export function waterfallPanel(steps, chosen, valuesOf) {
  const text = param("find").toLowerCase();
  /** @param {Step} step */
  const matches = (step) =>
    [step.number, step.step, step.word, step.error, ...Object.values(valuesOf(step) ?? {})].some((each) =>
      each?.toLowerCase().includes(text),
    );
  const listed = text ? steps.filter(matches) : steps;
  const scale = scaleOf(steps);
  const first = Math.max(0, (Math.min(shown.block, Math.floor(listed.length / BLOCK)) - 2) * BLOCK);
  const inSight = listed.slice(first, first + Math.ceil(innerHeight / ROW_PX) + 4 * BLOCK);
  const rows = inSight.map((step, offset) => {
    const index = first + offset;
    const props = {
      key: step.key,
      style: { top: `${index * ROW_PX}px` },
      "aria-current": step === chosen || null,
      "aria-posinset": index + 1,
      "aria-setsize": listed.length,
    };
    return h("li", props, cells(step, valuesOf(step), scale));
  });
  const where = { "data-key": chosen?.key, "data-index": listed.findIndex((step) => step === chosen) };
  const canSearch = steps.length >= MIN_STEPS_TO_SEARCH || text;
  return panel(
    "Steps",
    { note: canSearch && [count(listed.length, "step"), " ", filter("find", "Find a step")] },
    h(
      "div.waterfall",
      { onscroll, ...where },
      axis(scale),
      listed.length
        ? h("ol", { style: { height: `${listed.length * ROW_PX}px` } }, rows)
        : remark(text ? "No step matches." : "No steps."),
    ),
  );
}

/** @param {{ target: Element }} event */
function onscroll({ target }) {
  const block = Math.floor(target.scrollTop / ROW_PX / BLOCK);
  if (block === shown.block) return;
  shown.block = block;
  redraw();
}

/** Scroll to the chosen step, when the page opens and when another one is chosen. */
addEventListener("drawn", () => {
  const list = find(".waterfall");
  const key = list?.dataset.key ?? "";
  if (!list || (list === positioned && key === shown.key)) return;
  positioned = list;
  shown.key = key;
  const top = Number(list.dataset.index) * ROW_PX;
  const isInSight = list.scrollTop <= top && top + 1.5 * ROW_PX <= list.scrollTop + list.clientHeight;
  if (!isInSight) list.scrollTop = top - list.clientHeight / 2;
  onscroll({ target: list });
});

/** @param {Step} step */
const isWait = ({ kind }) => kind === "Signal" || kind === "Timer";

/** @param {Step[]} steps */
function scaleOf(steps) {
  let scale = scales.get(steps);
  if (scale) return scale;
  /** @type {Span} */
  const whole = [Infinity, 0];
  /** @type {Span[]} */
  const work = [];
  for (const step of steps) {
    if (step.start === null || step.end === null) continue;
    whole[0] = Math.min(whole[0], step.start);
    whole[1] = Math.max(whole[1], step.end);
    if (!isWait(step) && step.state !== "waits") work.push([step.start, step.end]);
  }
  scale = new TimeScale(whole[1] ? whole : [0, 0], work);
  scales.set(steps, scale);
  return scale;
}

/** @param {TimeScale} scale */
function axis({ start, end }) {
  return h(
    "div.head",
    { "aria-hidden": true },
    h("span", {}, "Step and result"),
    h("span.attempts", {}, "Attempts"),
    h(
      "span.axis",
      {},
      start > 0 && [h("span", {}, moment(start)), h("span", {}, `+${duration(end - start)}`)],
    ),
    h("span.numeric", {}, "Took"),
  );
}

/** @param {Step} step @param {StepValues | undefined} values @param {TimeScale} scale */
function cells(step, values, scale) {
  const { number: position, name, look, word, kind, took_s } = step;
  const tags = [
    kind !== "Step" && kind !== "Task" && kind.toLowerCase(),
    step.remote_run && "remote",
    step.has_undo && "has undo",
  ];
  const title = h(
    "div.title",
    {},
    h("span.position", {}, position),
    icon(look),
    h(
      "a.pick",
      { href: here({ step: step.key }), onclick: inPlace },
      name,
      h("span.unseen", {}, `, ${word}`),
    ),
    step.child && h("a.tag", { href: runAddress(step.child), title: step.child }, "child", icon("external")),
    tags.map((each) => each && tag(each)),
    values?.arguments && line(code(asCall(values.arguments))),
  );
  return [
    h("div.step", {}, title, line(outcome(step, values))),
    h("span.attempts", {}, attempts(step)),
    track(step, scale),
    h("span.numeric", {}, took_s !== null && duration(took_s)),
  ];
}

/** @param {Step} step */
function attempts(step) {
  const made = step.attempts_made;
  if (made < 2) return made > 0 && !isWait(step) && faint(made);
  return h("span.retrying", {}, icon("retrying"), ` ${number(made)}`, h("span.unseen", {}, " attempts"));
}

/** @param {Step} step @param {StepValues | undefined} values */
function outcome({ error, isOpen, word, note, failed_attempts }, values) {
  if (note) return faint(`${word}: it ${note}`);
  const lastError = error ?? (isOpen && failed_attempts.at(-1)?.[2]);
  if (lastError) return highlightError(lastError);
  const result = values?.result;
  return result && result !== "null" ? code(`→ ${result.slice(0, MAX_PREVIEW)}`) : faint(word);
}

/** Write `{"page": 1}` as `page=1`. @param {string} json */
function asCall(json) {
  const given = parseJson(json);
  if (typeof given !== "object") return "";
  const pairs = Object.entries(given).map(([name, value]) => `${name}=${toJson(value)}`);
  return pairs.join(", ").slice(0, MAX_PREVIEW);
}

/** @param {Step} step @param {TimeScale} scale */
function track(step, scale) {
  const { start, end, look, failed_attempts } = step;
  if (start === null || end === null) return h("span.track");
  const left = scale.percentAt(start);
  const width = scale.percentAt(end) - left;
  const style = { left: `${left}%`, width: `${width}%` };
  const isIdle = isWait(step) || step.state === "waits";
  return h(
    "span.track",
    { "aria-hidden": true, title: exactMoment(start) },
    h("i.bar", { class: isIdle ? "waiting" : look, style }),
    failed_attempts.map(([, at]) => h("i.tick", { style: { left: `${scale.percentAt(at)}%` } })),
    scale.shortens([start, end]) &&
      width > 25 &&
      h("small", { style: { left: `${left + width / 2}%` } }, "shortened"),
  );
}
