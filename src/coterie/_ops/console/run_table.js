// The rows of the list of runs. The children of a run unfold below it.

import { h, redraw } from "./dom.js";
import { capitalize, count, duration, moment, nameOfRun, number } from "./format.js";
import { highlightError, splitReason } from "./highlight.js";
import { live } from "./live.js";
import { runAddress } from "./route.js";
import { about, showsValues } from "./session.js";
import { badge, button, code, faint, icon, line, link } from "./widgets.js";

/** @import { RunSummary } from "coterie-api" */
/** @import { Content } from "./dom.js" */
/**
 * @typedef {object} Selection
 * @property {(path: string) => boolean} has
 * @property {(paths: string[], isSelected: boolean) => void} set
 * @property {boolean} isLocked
 */
/**
 * @typedef {object} Options
 * @property {boolean} folds
 * @property {Selection} [selection]
 * @property {Set<string>} drawn Receives the path of each run that gets a row.
 */

const MAX_DEPTH = 3;
/** The paths of the runs whose children are shown. @type {Set<string>} */
const unfolded = new Set();

/** A link to a run's page. @param {string} path */
export function runLink(path) {
  const { task, shortId } = nameOfRun(path);
  return h("a", { href: runAddress(path), title: path }, `${task}/${shortId}`);
}

/** @param {RunSummary[]} runs @param {Options} options */
export function runTable(runs, options) {
  const { selection } = options;
  const paths = runs.map(({ run }) => run);
  const head = [
    selection && h("th.select", {}, checkbox("Select this page", paths, selection)),
    h("th.status", {}, "Status"),
    h("th", {}, "Run"),
    h("th.detail.wide", {}, "Detail"),
    h("th.attempts.numeric.wide", {}, "Attempts"),
    h("th.time.numeric", {}, "Age"),
    h("th.time.numeric.wide", {}, "Took"),
  ];
  const body = runs.map((run) => rows(run, 0, options));
  return h("table", {}, h("thead", {}, h("tr", {}, head)), h("tbody", {}, body));
}

/** @param {string} label @param {string[]} paths @param {Selection} selection */
function checkbox(label, paths, { has, set, isLocked }) {
  const checked = paths.every(has);
  const onchange = () => set(paths, !checked);
  return h("input", { type: "checkbox", "aria-label": label, checked, disabled: isLocked, onchange });
}

/** @param {RunSummary} run @param {number} depth @param {Options} options @returns {Content} */
function rows(run, depth, options) {
  const canUnfold = options.folds && run.children !== 0 && depth < MAX_DEPTH;
  const { selection } = options;
  options.drawn.add(run.run);
  const [what, more] = detail(run);
  const hasError = ["parked", "failed", "retrying"].includes(run.status) || !!run.backoff;
  const row = h(
    "tr",
    { key: run.run, class: depth > 0 && "child" },
    selection && h("td", {}, checkbox(`Select ${run.run}`, [run.run], selection)),
    h("td", {}, badge(run.status)),
    h(
      "td.name",
      { class: `depth-${depth}` },
      h("div", {}, name(run, depth), canUnfold && foldButton(run)),
      hasError && h("div.narrow", {}, line(what)),
    ),
    h(
      "td.detail.wide",
      { title: run.note ?? run.last_error },
      line(what),
      !depth && more && line(faint(more)),
    ),
    h("td.numeric.wide", {}, attempts(run)),
    h("td.numeric.faint", { title: moment(run.started) }, duration(about().time - run.started)),
    h("td.numeric.wide", {}, run.running_s !== null && duration(run.running_s)),
  );
  return [row, canUnfold && unfolded.has(run.run) && childRows(run.run, depth + 1, options)];
}

/** @param {RunSummary} run */
function attempts({ attempts_made: made }) {
  return made && made > 1 ? number(made) : faint(made);
}

/** @param {string} parent @param {number} depth @param {Options} options */
function childRows(parent, depth, options) {
  const args = { run: parent, with_arguments: showsValues() };
  const { data, error } = live("list_children", args, { holdWhile: "tbody:hover" });
  /** @param {Content} text */
  const note = (text) =>
    h(
      "tr.child",
      { key: `${parent}/`, "aria-busy": (!data && !error) || null },
      h("td", { colspan: options.selection ? 2 : 1 }),
      h("td.name.faint", { class: `depth-${depth}`, colspan: 2 }, text),
    );
  if (!data) return note(error?.message ?? "Loading…");
  const others = data.total - data.runs.length;
  return [
    !data.total && note("No children"),
    others > 0 && note(link(runAddress(parent), count(others, "other child", "other children"))),
    data.runs.map((child) => rows(child, depth, options)),
  ];
}

/** @param {RunSummary} run */
function foldButton({ run, children }) {
  const isOpen = unfolded.has(run);
  function toggle() {
    if (!unfolded.delete(run)) unfolded.add(run);
    redraw();
  }
  const props = { class: "tag", "aria-expanded": isOpen, title: "Children" };
  return button(
    [
      icon("chevron"),
      children === null ? "…" : number(children),
      h("span.unseen", {}, ` children of ${run}`),
    ],
    toggle,
    props,
  );
}

/** A child with a generated id is named by its arguments. @param {RunSummary} run @param {number} depth */
function name({ run, parent, arguments: given }, depth) {
  const { task, shortId, isGenerated } = nameOfRun(run);
  const shownId = !(depth && isGenerated && given) && [
    h("span.slash", {}, "/"),
    h("span", { class: isGenerated && "faint" }, shortId),
  ];
  const anchor = h("a.pick", { href: runAddress(run), title: run }, h("b", {}, task), shownId);
  const values = given && code(given);
  if (depth) return line([anchor, " ", values], given);
  const origin = parent && faint(" from ", runLink(parent));
  return h("div", {}, line([anchor, origin]), values && line(values, given));
}

/** Return what a run waits for or why it has stopped, and a second line. @param {RunSummary} run @returns {Content[]} */
function detail(run) {
  const { status, note, last_error, wait, backoff, due, signals, node, queue, failed_step, has_undone } = run;
  const now = about().time;
  const dueIn = due && duration(due - now);
  const waits = run.undoing ? "Being undone, and waits" : "Waits";
  if (wait) return [`${waits} for ${wait.waits_for}`, `${duration(now - wait.since)} · ${wait.error}`];
  if (backoff) {
    const next = dueIn && !signals.length ? `Next attempt in ${dueIn}` : `Next attempt: ${backoff.attempt}`;
    return [highlightError(last_error ?? ""), run.undoing ? `Being undone · ${next}` : next];
  }
  switch (status) {
    case "parked": {
      const { step, error } = splitReason(note ?? "");
      return [highlightError(error), step && `Step ${step}`];
    }
    case "retrying":
      return [highlightError(last_error ?? ""), dueIn && `Next attempt in ${dueIn}`];
    case "failed":
      return [
        highlightError(last_error ?? note ?? ""),
        failed_step && `Step ${failed_step}${has_undone ? " · undone" : ""}`,
      ];
    case "waiting":
      if (signals.length) return [`Signal ${signals.join(" or ")}`, dueIn && `Times out in ${dueIn}`];
      return [note ? capitalize(note) : due ? "Timer" : "Child run", dueIn && `Wakes in ${dueIn}`];
    case "scheduled":
      return [`Due ${moment(due)}`, note ? capitalize(note) : `In ${dueIn}`];
    case "queued":
      return [`Queue ${queue ?? "default"}`, note && capitalize(note)];
    case "running":
      return [`On ${node}`, note && capitalize(note)];
    default:
      return [status === "done" ? note && capitalize(note) : has_undone && "Undone"];
  }
}
