// One workflow run: what has happened, and what each action would do.

import { offer } from "./actions.js";
import { FORK_FIELDS } from "./bulk.js";
import { h } from "./dom.js";
import { capitalize, duration, moment } from "./format.js";
import { live } from "./live.js";
import { here } from "./route.js";
import { askForValues, cli, declares, showsValues } from "./session.js";
import { waterfall } from "./waterfall.js";
import {
  badge,
  block,
  facts,
  faint,
  footer,
  jsonBlock,
  link,
  loaded,
  padded,
  panel,
  prose,
  remark,
  row,
} from "./widgets.js";

/** @import { RunDetail, Status } from "coterie-api" */

/** @type {Record<Status, import("./widgets.js").Icon>} */
const ICONS = {
  parked: "need",
  running: "dot",
  queued: "wait",
  retrying: "wait",
  waiting: "wait",
  scheduled: "wait",
  failed: "fail",
  cancelled: "undo",
  done: "ok",
};
export const STATUSES = /** @type {Status[]} */ (Object.keys(ICONS));
/** @type {Record<string, import("./waterfall.js").Look>} */
const LOOKS = {
  failed: "failed",
  cancelled: "waiting",
  undone: "outside",
  waited: "waiting",
  waits: "waiting",
};
const LEGEND = {
  work: "step",
  outside: "undo",
  failed: "failed",
  waiting: "waiting",
  parked: "waiting for you",
};
const MAX_STEPS = 200;

/** The kinds of declarations that have runs. */
export const RUNNABLES = ["task", "workflow"];

/** What this program has runs of: "task", or "tasks and workflows". */
export function runnables(ending = "", between = " or ") {
  const kinds = RUNNABLES.filter((kind) => declares(kind));
  return (kinds.length ? kinds : ["workflow"]).map((kind) => kind + ending).join(between);
}

/** @param {Status} status */
export const runBadge = (status) => badge(ICONS[status], capitalize(status));

/** @param {string} path */
export function runPanel(path) {
  const answer = live("show_run", { run: path });
  return panel(
    path,
    {
      columns: 7,
      detail: true,
      note: row(answer.data && runBadge(answer.data.status), link(here({ run: "" }), "Close")),
    },
    loaded(answer, (run) => [
      padded(
        h("p", {}, prose(sentence(run.story))),
        run.problem && remark(prose(run.problem)),
        run.retry_refusal && remark("A retry would be refused: ", prose(run.retry_refusal), "."),
      ),
      run.steps.length > 0 && timeline(run),
      padded(
        choices(run),
        facts({
          Started: moment(run.started),
          Ended: run.ended && moment(run.ended),
          Waited: run.waiting_s !== null && duration(run.waiting_s),
          Ran: run.running_s !== null && duration(run.running_s),
          Attempts: run.attempts,
          Interruptions: run.interruptions || null,
          "Last error": run.last_error,
          [run.status === "retrying" ? "Next attempt" : "Due"]: run.due && moment(run.due),
          Queue: run.queue,
          Node: run.node,
          Logs:
            run.logs_url &&
            h("a", { href: run.logs_url, target: "_blank", rel: "noreferrer" }, "Open the logs"),
          ...run.attributes,
          ...Object.fromEntries(
            run.steps
              .slice(-MAX_STEPS)
              .map((step) => [`Step ${step.number} failed`, step.error])
              .filter(([, error]) => error && error !== run.last_error),
          ),
          ...Object.fromEntries(
            run.steps.slice(-MAX_STEPS).map((step) => [`Step ${step.number}: ${step.step}`, step.remote_run]),
          ),
        }),
        run.traceback && block(run.traceback),
        showsValues() && [declares("output") && outputs(run), values(run)],
      ),
    ]),
    footer(cli("runs show", path), askForValues("Show its values")),
  );
}

/** Most stories continue the name of the run, but some have a subject of their own. @param {string} story */
function sentence(story) {
  return (/^(its|no|the) /.test(story) ? capitalize(story) : `This run ${story}`).replace(/\.?$/, ".");
}

/** @param {RunDetail} run */
function values({ run, status }) {
  return loaded(live("run_values", { run }, { everyS: 5 }), (found) =>
    facts({
      Arguments: jsonBlock(found.arguments),
      Result: status === "done" && jsonBlock(found.result),
      Reported: found.queries !== "{}" && [jsonBlock(found.queries), linksIn(found.queries ?? "")],
    }),
  );
}

/** @param {RunDetail} run */
function outputs({ run, status }) {
  return loaded(live("run_output", { run }, { everyS: status === "running" ? 0.25 : 2 }), (found) =>
    facts(Object.fromEntries(Object.entries(found).map(([name, text]) => [`Output ${name}`, block(text)]))),
  );
}

/** Link the web addresses that a run has reported, such as the logs of its job. @param {string} json */
function linksIn(json) {
  return [...new Set(json.match(/(?<=")https?:\/\/[^"\\\s]+(?=")/g))].map((href) =>
    h("p", {}, h("a", { href, target: "_blank", rel: "noreferrer" }, href)),
  );
}

/** @param {RunDetail} run */
function choices({ run, status, steps, choices: advised }) {
  const paths = [run];
  const offers = advised.map(({ action, effect, signal, option }) => {
    const options = { effect: `${capitalize(effect)}.`, primary: action === "retry" };
    if (action === "fork") {
      return offer("Fork", "fork_runs", { paths, from_step: "" }, { ...options, fields: FORK_FIELDS });
    }
    if (action === "signal") {
      return offer(
        "Signal",
        "signal_runs",
        { paths, name: signal, value: "null" },
        { ...options, fields: { value: "Value, as JSON" } },
      );
    }
    const verb = /** @type {"retry" | "cancel" | "terminate"} */ (action);
    const given = option ? { paths, [option]: true } : { paths };
    return offer(verb === "cancel" ? "Cancel run" : capitalize(verb), `${verb}_runs`, given, options);
  });
  if (status === "running" || ICONS[status] === "wait") return offers;
  if (advised.some(({ action }) => action === "fork")) return offers;
  // A fork starts at a recorded step outside of any `gather`. The last one repeats the least.
  const last = steps.findLast(
    ({ number, state }) => /^\d+$/.test(number) && ["done", "failed", "waited"].includes(state),
  );
  if (!last) return offers;
  const from_step = steps.some((each) => each !== last && each.step === last.step) ? last.number : last.step;
  return [offers, offer("Fork", "fork_runs", { paths, from_step }, { fields: FORK_FIELDS })];
}

/** @param {RunDetail} run */
function timeline({ steps, status, started }) {
  const shown = steps.slice(-MAX_STEPS);
  const end = Math.max(started, ...shown.map((step) => (step.began ?? 0) + (step.took_s ?? 0)));
  const bars = shown.map(({ number, step, state, attempts, began, took_s }) => {
    const stuck = status === "parked" && state === "next";
    return {
      key: `${number} ${step}`,
      label: [faint(number), " ", step],
      note: stuck ? h("span.need", {}, "stuck") : attempts > 1 ? `${state}, ${attempts} tries` : state,
      start: stuck ? end : began,
      seconds: took_s,
      look: stuck ? "parked" : (LOOKS[state] ?? "work"),
    };
  });
  return [
    shown.length < steps.length && remark(`The last ${shown.length} of ${steps.length} steps.`),
    waterfall(["Step", "State"], bars, LEGEND),
  ];
}
