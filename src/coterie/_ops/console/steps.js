// The steps of a run as its page shows them: each with a state, a span of time and its error.

import { capitalize } from "./format.js";
import { splitReason } from "./highlight.js";

/** @import { RunDetail, TimelineStep } from "coterie-api" */
/** @import { State } from "./widgets.js" */
/**
 * @typedef {object} Extras
 * @property {string} key Its name in the address.
 * @property {string} name
 * @property {"Step" | "Task" | "Signal" | "Timer" | "Undo"} kind
 * @property {State} look
 * @property {string} word
 * @property {boolean} isOpen
 * @property {number | null} start When its first known attempt began or failed, in Unix seconds.
 * @property {number | null} end
 */
/** @typedef {TimelineStep & Extras} Step */

/** The position of the only step of a task. */
const TASK_STEP = "step";
/** @type {Record<string, [State, string]>} */
const STATES = {
  done: ["done", "Done"],
  waited: ["done", "Done"],
  undone: ["undone", "Undone"],
  skipped: ["undone", "Skipped"],
  failed: ["failed", "Failed"],
  cancelled: ["cancelled", "Cancelled"],
  "in progress": ["running", "Running"],
  waits: ["waiting", "Waiting"],
  next: ["queued", "Next"],
};
/** @type {WeakMap<RunDetail, Step[]>} */
const described = new WeakMap();

/** @param {RunDetail} run */
export function stepsOf(run) {
  const steps = described.get(run) ?? describeAll(run);
  described.set(run, steps);
  return steps;
}

/** @param {RunDetail} run */
function describeAll(run) {
  const steps = run.steps.map(describe);
  const stopped = steps.find(({ position }) => position === run.stopped_at);
  if (stopped?.isOpen) {
    // Such a step has no record, so only the run has its error.
    const { error } = splitReason(run.note ?? "");
    const traceback = stopped.child ? null : run.traceback;
    Object.assign(stopped, { look: run.status, word: capitalize(run.status), error, traceback });
  }
  return steps;
}

/** @param {TimelineStep} step @returns {Step} */
function describe(step) {
  const { state, began, took_s, failed_attempts, child_status } = step;
  const isOpen = ["in progress", "waits", "next"].includes(state);
  let [look, word] = STATES[state];
  if (isOpen && failed_attempts.length) [look, word] = ["retrying", "Retrying"];
  if (isOpen && child_status === "parked") [look, word] = ["parked", "Parked"];
  const kind = kindOf(step);
  const times = failed_attempts.map(([, at]) => at);
  if (began !== null) times.push(began, began + (took_s ?? 0));
  return {
    ...step,
    key: step.position || "next",
    name: kind === "Signal" || kind === "Undo" ? step.step.replace(/^\w+ /, "") : step.step,
    kind,
    look,
    word,
    isOpen,
    traceback: step.traceback ?? (failed_attempts.at(-1)?.[3] || null),
    start: times.length ? Math.min(...times) : null,
    end: times.length ? Math.max(...times) : null,
  };
}

/** @param {TimelineStep} step @returns {Step["kind"]} */
function kindOf({ step, position, state }) {
  if (position === TASK_STEP) return "Task";
  if (step.startsWith("undo ")) return "Undo";
  if (step.startsWith("signal ")) return "Signal";
  return step === "sleep" && state !== "done" ? "Timer" : "Step";
}

/** Return the step that has stopped a run, if one has. @param {RunDetail} run */
export function stoppedStep(run) {
  return stepsOf(run).find(({ position }) => position === run.stopped_at);
}

/** Return the step that waits for its next attempt after the run's last error, if any. @param {RunDetail} run */
export function retriedStep(run) {
  const retried = stepsOf(run).filter(({ look }) => run.backoff && look === "retrying");
  return retried.find(({ position }) => position === run.backoff?.position) ?? retried.at(0);
}

/** Return the step with this key, or else the one that a person most likely looks for. @param {RunDetail} run @param {string} key */
export function chosenStep(run, key) {
  const steps = stepsOf(run);
  const given = steps.find((step) => step.key === key);
  return given ?? stoppedStep(run) ?? retriedStep(run) ?? steps.find(({ isOpen }) => isOpen) ?? steps.at(-1);
}
