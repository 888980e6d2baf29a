// The page of one run: a debugger with its steps, their values, and the way forward.

import { h } from "./dom.js";
import { duration, moment, nameOfRun } from "./format.js";
import { highlightTraceback } from "./highlight.js";
import { inspector, TOO_LARGE, tracebackPart, valuePart } from "./inspector.js";
import { live } from "./live.js";
import { address, param } from "./route.js";
import { actionButtons, situation } from "./run_actions.js";
import { runLink } from "./run_table.js";
import { cli, declares, showsValues } from "./session.js";
import { chosenStep, stepsOf } from "./steps.js";
import { waterfallPanel } from "./waterfall.js";
import {
  badge,
  block,
  code,
  externalLink,
  facts,
  footer,
  link,
  loaded,
  padded,
  panel,
  part,
  row,
  tag,
} from "./widgets.js";

/** @import { RunDetail, RunValues, StepValues } from "coterie-api" */
/** @import { Step } from "./steps.js" */

/** The pause between the replays of a working run is one second for this many steps, and at least two. */
const STEPS_PER_S = 100;
/** How often the page of a run that has stopped looks at its children again. */
const STOPPED_EVERY_S = 60;
const MAX_LINE = 100;

/** @param {string} path */
export function runPage(path) {
  // Reading a run replays it. So that is repeated only when the run has changed, or may have.
  const { data: revision, error } = live("run_revision", { run: path });
  if (revision === undefined) return [header(path), loaded({ error }, () => null)];
  const answer = live("show_run", { run: path }, { revision, everyS: intervalS });
  return [header(path, answer.data), loaded(answer, (run) => body(run, revision))];
}

/** How soon to read a run again anyway, since steps, backoffs and children change without its record. @param {RunDetail} run */
function intervalS({ status, steps }) {
  const isBusy = status === "running" || steps.some(({ state, child }) => state === "waits" && child);
  return isBusy ? Math.max(2, steps.length / STEPS_PER_S) : STOPPED_EVERY_S;
}

/** @param {string} path @param {RunDetail} [run] */
function header(path, run) {
  const { task, id } = nameOfRun(path);
  const trail = [
    link("#runs", "Runs"),
    run?.parent && runLink(run.parent),
    link(address("runs", { task }), task),
  ];
  const crumbs = trail.filter(Boolean).map((each, index) => [index > 0 && " / ", each]);
  return h(
    "div.run-header",
    {},
    h("p.faint", {}, crumbs),
    row(
      h("h1", { title: path }, task, h("span.slash", {}, "/"), id),
      run && badge(run.status),
      run &&
        h(
          "div.row.end",
          {},
          run.logs_url && externalLink(run.logs_url, "Logs", { class: "button" }),
          run.trace_url && externalLink(run.trace_url, "Trace", { class: "button" }),
          actionButtons(run),
        ),
    ),
  );
}

/** @param {RunDetail} run @param {string} revision */
function body(run, revision) {
  const answer = showsValues() ? readValues(run, revision) : undefined;
  const values = answer?.data && {
    ...answer.data,
    arguments: answer.data.arguments ?? TOO_LARGE,
    result: run.status === "done" ? (answer.data.result ?? TOO_LARGE) : null,
  };
  /** @param {Step} step @returns {StepValues | undefined} */
  function valuesOf({ kind, position }) {
    if (!values) return undefined;
    if (kind === "Task") return { arguments: values.arguments, result: values.result };
    return Object.hasOwn(values.steps, position) ? values.steps[position] : { arguments: null, result: null };
  }
  const steps = stepsOf(run);
  const chosen = chosenStep(run, param("step"));
  return [
    situation(run),
    h(
      "div.run",
      {},
      waterfallPanel(steps, chosen, valuesOf),
      h(
        "div.stack.beside",
        {},
        bodyPanel(run),
        chosen && inspector(chosen, valuesOf(chosen), answer && loaded(answer, () => null)),
      ),
      runPanel(run, values),
    ),
  ];
}

/** The stack of an attempt that hangs, or the traceback of an error that no step has raised. @param {RunDetail} run */
function bodyPanel(run) {
  const { traceback } = run;
  const stack = run.wait?.hang?.stack;
  if (stack) return panel("Where it hangs", {}, part("Stack", block(highlightTraceback(stack))));
  if (!traceback || run.stopped_at !== null || stepsOf(run).some((step) => step.traceback === traceback))
    return null;
  return panel("Workflow body", { note: badge(run.status) }, tracebackPart(traceback));
}

/** Only a running run can report new answers without a change of its record. @param {RunDetail} run @param {string} revision */
function readValues(run, revision) {
  const finished = stepsOf(run).filter(({ isOpen }) => !isOpen).length;
  const once = run.status !== "running" || !declares("query");
  const options = {
    revision: `${revision} ${run.steps.length} ${finished}`,
    once,
    everyS: 2 * intervalS(run),
  };
  return live("run_values", { run: run.run }, options);
}

/** @param {RunDetail} run @param {RunValues | undefined} values */
function runPanel(run, values) {
  const { attributes } = run;
  const isTask = stepsOf(run)[0]?.kind === "Task";
  const labels = Object.entries(attributes).map(([name, value]) => {
    const attribute = `${name}=${value}`;
    return link(address("runs", { attribute }), tag(attribute));
  });
  const told = {
    [isTask ? "Task" : "Workflow"]: `${run.task} v${run.version}`,
    Parent: run.parent && runLink(run.parent),
    Started: moment(run.started),
    Ended: run.ended && moment(run.ended),
    "Queue time": run.waiting_s !== null && duration(run.waiting_s),
    "Run time": run.running_s !== null && duration(run.running_s),
    Queue: run.queue,
    Node: run.node,
    Generation: run.turn > 0 && run.turn + 1,
    Interruptions: run.interruptions || null,
    Trace: !run.trace_url && run.trace_id && code(run.trace_id),
    Attributes: labels.length > 0 && row(labels),
  };
  return panel(
    "Run",
    {},
    padded(facts(told, "strip")),
    values && [
      !isTask && valuePart("Arguments", values.arguments, MAX_LINE),
      !isTask && valuePart("Result", values.result, MAX_LINE),
      valuePart("Reported", values.queries, MAX_LINE),
      linksIn(values.queries ?? ""),
      declares("output") && outputs(run),
    ],
    footer(cli("runs show", run.run)),
  );
}

/** @param {RunDetail} run */
function outputs({ run, status, ended }) {
  const options = { revision: status, once: !!ended, everyS: status === "running" ? 0.25 : 10 };
  return loaded(live("run_output", { run }, options), (found) =>
    Object.entries(found).map(([name, text]) => part(`Output ${name}`, block(text))),
  );
}

/** Link the web addresses that a run has reported, such as the logs of its job. @param {string} json */
function linksIn(json) {
  const addresses = [...new Set(json.match(/(?<=")https?:\/\/[^"\\\s]+(?=")/g))];
  return (
    addresses.length > 0 &&
    part(
      "Links",
      addresses.map((href) => h("p", {}, externalLink(href, href))),
    )
  );
}
