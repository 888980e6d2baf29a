// What a run is waiting for or has stopped at, and the actions that it allows.

import { actionButton } from "./actions.js";
import { FORK_FIELDS } from "./bulk.js";
import { capitalize, count, duration, fromMoment, list, moment } from "./format.js";
import { highlightError, splitReason } from "./highlight.js";
import { remoteLink } from "./inspector.js";
import { address, runAddress } from "./route.js";
import { signalButton } from "./run_forms.js";
import { runLink } from "./run_table.js";
import { about } from "./session.js";
import { retriedStep, stepsOf, stoppedStep } from "./steps.js";
import { facts, link, notice, prose } from "./widgets.js";

/** @import { RunAction, RunDetail } from "coterie-api" */
/** @import { Content } from "./dom.js" */
/** @typedef {Record<string, Content>} Facts */

/** @type {Record<string, string>} */
const OPTION_LABELS = {
  restart: "Restart the step",
  accept_changes: "Accept changes and retry",
  interrupt: "Interrupt and cancel",
};

const FORK = { fields: { ...FORK_FIELDS, id: "New id (optional)" }, done: openFork };

/** @param {RunDetail} run */
const needsPerson = ({ status }) => status === "parked" || status === "failed";

/** The buttons, with the recommended one last. It is the main button only if it moves the run on. @param {RunDetail} run */
export function actionButtons(run) {
  const signals = run.choices.filter(({ action }) => action === "signal");
  const buttons = run.choices.map((choice, index) => {
    const primary = index === 0 && choice.action !== "cancel" && choice.action !== "terminate";
    if (choice.action !== "signal") return choiceButton(run, choice, primary);
    return choice === signals[0] && signalButton(run.run, signals, primary);
  });
  return [forkButton(run), buttons.toReversed()];
}

/** @param {RunDetail} run @param {RunAction} choice @param {boolean} primary */
function choiceButton(run, choice, primary) {
  const { action, effect, option } = choice;
  const paths = [run.run];
  const label = labelOf(run, choice);
  const options = { primary, consequence: `${capitalize(effect)}.` };
  if (action === "fork") {
    return actionButton(label, "fork_runs", { paths, from_step: "", id: "" }, { ...options, ...FORK });
  }
  if (action === "reschedule") {
    const change = {
      fields: { at: "New time: 30m or 2h from now, or 2027-01-31T09:00 in UTC" },
      finish: (/** @type {{ at: string }} */ args) => ({ ...args, at: fromMoment(args.at) }),
    };
    /** @param {{ changed: string[] }} result */
    const report = ({ changed }) => changed.length > 0 && "The run is due now.";
    return [
      actionButton("Reschedule", "reschedule_runs", { paths, at: "1h" }, change),
      actionButton(
        "Run now",
        "reschedule_runs",
        { paths },
        { ...options, report, title: `Run ${run.run} now?` },
      ),
    ];
  }
  const verb = /** @type {"retry" | "cancel" | "terminate"} */ (action);
  return actionButton(label, `${verb}_runs`, option ? { paths, [option]: true } : { paths }, options);
}

/** @param {{ changed: string[] }} result */
function openFork({ changed: [path] }) {
  if (path) location.assign(runAddress(path));
}

/** @param {RunDetail} run @param {RunAction} choice */
function labelOf(run, { action, option }) {
  if (option) return OPTION_LABELS[option];
  if (action === "cancel") return run.would_undo.length ? "Cancel and undo" : "Cancel run";
  if (action !== "retry") return capitalize(action);
  if (!needsPerson(run)) return "Retry now";
  const step = stoppedStep(run);
  return step?.kind === "Step" ? `Retry from step ${step.number}` : "Retry";
}

/** A fork of a run that has stopped, unless one is recommended anyway. @param {RunDetail} run */
function forkButton({ run, status, ended, steps, choices }) {
  if ((!ended && status !== "parked") || choices.some(({ action }) => action === "fork")) return null;
  // A fork starts at a recorded step outside of any `gather`. The last one repeats the least.
  const last = steps.findLast(
    ({ number, state }) => /^\d+$/.test(number) && ["done", "failed", "waited"].includes(state),
  );
  if (!last) return null;
  const from_step = steps.some((each) => each !== last && each.step === last.step) ? last.number : last.step;
  return actionButton("Fork", "fork_runs", { paths: [run], from_step, id: "" }, FORK);
}

/** The box below a run's name. @param {RunDetail} run */
export function situation(run) {
  const { status, problem, retry_refusal, ended } = run;
  const hasError = ["parked", "failed", "retrying", "cancelled"].includes(status);
  const values = facts(
    {
      "Being undone": run.undoing !== null && highlightError(run.undoing),
      ...(hasError ? failure(run) : wait(run)),
      ...consequences(run),
      "Code mismatch": !ended && problem !== run.note && problem && prose(capitalize(problem)),
      "Retry refused": retry_refusal && prose(capitalize(retry_refusal.replace(/; `fork`.*/, ""))),
      "Continue at": run.see_run && runLink(run.see_run),
    },
    "strip",
  );
  return values && notice(status, values);
}

/** @param {RunDetail} run @returns {Facts} */
function failure(run) {
  const { status, note, last_error, due } = run;
  const step = stoppedStep(run);
  const error = status === "parked" ? splitReason(note ?? "").error : (last_error ?? note);
  const undone = stepsOf(run).filter(({ state }) => state === "undone");
  return {
    Error: status !== "cancelled" && error && highlightError(error),
    Step: step?.kind !== "Task" && step?.step,
    Child: step?.child && runLink(step.child),
    Attempts: step?.attempts_made || null,
    "Next attempt": status === "retrying" && due && later(due),
    Undone: undone.length > 0 && list(undone.map(({ name }) => name)),
    "May still be running": run.caveat,
  };
}

/** @param {number} time */
const later = (time) => `${moment(time)}, in ${duration(time - about().time)}`;
/** @param {number} time */
const earlier = (time) => `${moment(time)}, ${duration(about().time - time)} ago`;

/** @param {RunDetail} run @returns {Facts} */
function wait(run) {
  const { status, wait: stall, note, due, signals, started, queue, key, undoing } = run;
  if (stall) {
    const error = highlightError(stall.error);
    const terminate = undoing && stall.hang && run.choices.find(({ action }) => action === "terminate");
    return {
      "Waits for": capitalize(stall.waits_for),
      Since: earlier(stall.since),
      [stall.hang ? "Place" : "Last error"]: error,
      "To end it": terminate && capitalize(terminate.effect),
    };
  }
  const isToldAlready = signals.length > 0 || (undoing && note?.endsWith(undoing));
  const remarks = { Note: !isToldAlready && note && prose(capitalize(note)) };
  const open = stepsOf(run).filter(({ isOpen }) => isOpen);
  if (status === "scheduled") return { "Waits for": "Its start time", Due: due && later(due), ...remarks };
  if (status === "queued") {
    const since = stepsOf(run).findLast(({ isOpen }) => !isOpen)?.end ?? started;
    return {
      "Waits for": !remarks.Note && `A worker of the queue ${queue ?? "default"}`,
      "Held back": remarks.Note,
      Since: earlier(since),
      Key: key && link(address("queues", { keys: queue }), key),
    };
  }
  const awaited = open.filter(({ look, child }) => child || (look !== "queued" && look !== "running"));
  if (status === "done" || !awaited.length) return remarks;
  const first = retriedStep(run) ?? awaited[0];
  const retried = [first, ...awaited].find(({ look }) => look === "retrying")?.failed_attempts.at(-1);
  return {
    "Waits for": [subject(first), awaited.length > 1 && ` and ${awaited.length - 1} more`],
    Since: first.start !== null && earlier(first.start),
    [signals.length ? "Times out" : "Wakes"]: due && later(due),
    "Last error": retried && highlightError(retried[2]),
    ...remarks,
  };
}

/** Say what an open step waits for. @param {import("./steps.js").Step} step */
function subject(step) {
  if (step.child) return ["Child ", runLink(step.child)];
  if (step.remote_run) return ["Remote run ", remoteLink(step)];
  if (step.look === "retrying") return `Attempt ${step.attempts} of ${step.name}`;
  return step.kind === "Timer" ? "A timer" : `${step.kind} ${step.name}`;
}

/** What the actions keep, repeat and undo. @param {RunDetail} run @returns {Facts} */
function consequences(run) {
  const [first] = run.choices;
  const canCancel = run.status !== "running" && run.choices.some(({ action }) => action === "cancel");
  const undoes = { "Cancel undoes": canCancel && run.would_undo.length > 0 && list(run.would_undo) };
  if (!needsPerson(run) || !first || first.action === "cancel") return undoes;
  const mayRepeat = first.action !== "retry" || first.option === "restart" || /repeats/.test(first.effect);
  if (mayRepeat) return { [labelOf(run, first)]: capitalize(first.effect), ...undoes };
  return { "Retry keeps": kept(stepsOf(run)), ...undoes };
}

/** @param {import("./steps.js").Step[]} steps */
function kept(steps) {
  if (steps[0]?.kind === "Task") return "Its recorded effects";
  const done = steps.filter(({ look }) => look === "done");
  const signals = new Set(
    done.filter(({ kind, error }) => kind === "Signal" && !error).map(({ name }) => name),
  );
  return [
    count(done.length, "finished step"),
    signals.size > 0 && `, with the signal ${list([...signals])}`,
    steps.some(({ child, look }) => child && look !== "done") && ", and the progress of its children",
  ];
}
