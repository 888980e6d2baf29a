// The figures of the stored runs: how many each task has, how long they take, and why they fail.

import { bulkButton } from "./bulk.js";
import { h } from "./dom.js";
import { capitalize, count, duration, moment, number, sum } from "./format.js";
import { live } from "./live.js";
import { address, here } from "./route.js";
import { runBadge, runnables } from "./run.js";
import { clamped, faint, footer, link, loaded, panel, row, table } from "./widgets.js";

/** @import { Api, CountRunsArguments as RunFilter, RunOverview, Status, TaskFigures } from "coterie-api" */
/** @import { Params } from "./route.js" */

const MAX_GROUPS = 8;
/** How many of the largest groups get a button. Each costs a search and a replay. */
const ADVISED_GROUPS = 10;
/** The node returns no more groups than this. */
const ALL_GROUPS = 200;
/** @type {RunFilter} */
const RECENT = { status: ["failed"], since: "1h" };
/** @type {Status[]} */
const COLUMNS = [
  "scheduled",
  "queued",
  "running",
  "waiting",
  "retrying",
  "parked",
  "failed",
  "cancelled",
  "done",
];
const ALWAYS_SHOWN = ["queued", "running", "failed", "done"];

export const runOverview = () => live("run_overview", {}, { everyS: 4 });

/** Return how many runs have a status. @param {RunOverview | TaskFigures} figures @param {Status} status */
export function total({ counts, done_is_estimate }, status) {
  if (status === "done" && done_is_estimate) return `about ${number(counts.done)}`;
  return number(counts[status]);
}

/** A count that leads to its runs. @param {string} n @param {Params} filter */
export const toRuns = (n, filter) => (n === "0" ? faint(n) : link(address("workflows", filter), n));

/** The figures of all tasks, or of one. */
export function countsPanel(only = "") {
  /** @param {Status} status @returns {import("./widgets.js").Column<TaskFigures>} */
  const column = (status) => [
    capitalize(status),
    (figures) => toRuns(total(figures, status), { task: figures.task, status }),
    "numeric",
  ];
  return panel(
    capitalize(runnables("s", " and ")),
    { note: "times are medians of the latest 20 successes" },
    loaded(runOverview(), ({ counts, tasks }) => {
      const shown = tasks.filter(({ task }) => !only || task === only.split("@")[0]);
      return table(shown, { key: ({ task }) => task, empty: "There are no such runs." }, [
        ["Name", ({ task }) => link(address("workflows", { task }), task), "wrap"],
        ...COLUMNS.filter((status) => counts[status] || ALWAYS_SHOWN.includes(status)).map(column),
        ["Waited", ({ waiting_s }) => duration(waiting_s), "numeric wide"],
        ["Ran", ({ running_s }) => duration(running_s), "numeric wide"],
      ]);
    }),
  );
}

/** The matching runs that have ended, over time. @param {RunFilter} filter @param {boolean} smooth */
export function chartPanel(filter, smooth) {
  const { data } = live("run_chart", filter, { everyS: 5, smooth });
  if (!data?.bars.length) return null;
  const { bars, step_s } = data;
  const peak = Math.max(...bars.map(({ done, failed }) => done + failed));
  const shapes = bars.map(
    ({ at, done, failed }, x) =>
      done + failed > 0 &&
      h(
        "g",
        { role: "img" },
        h("title", {}, `${moment(at)}: ${number(done)} done, ${number(failed)} failed`),
        h("rect.done", { x, width: 0.8, height: done + failed }),
        h("rect.failed", { x, width: 0.8, height: failed }),
      ),
  );
  /** @param {"done" | "failed"} status */
  const legend = (status) => [
    h("span", { class: status, "aria-hidden": true }, "■ "),
    `${number(sum(bars, (bar) => bar[status]))} ${status}`,
  ];
  const scale = { viewBox: `0 0 ${bars.length} ${peak}`, preserveAspectRatio: "none" };
  return panel(
    "Done and failed",
    { note: `up to ${number(peak)} in ${duration(step_s)}` },
    h(
      "div.padded.outcomes",
      {},
      h("svg", { ...scale, role: "group", "aria-label": "Runs over time" }, shapes),
      row(
        faint(moment(bars[0].at)),
        h("span", {}, legend("done"), ", ", legend("failed")),
        faint(moment(bars.at(-1)?.at)),
      ),
    ),
  );
}

/** @param {RunFilter} filter */
const errorGroups = (filter, smooth = false) =>
  live("run_errors", filter, { everyS: 5, smooth, holdWhile: "tbody:hover" }).data ?? [];

/** A sentence about the runs that have failed in the last hour, if there are any. */
export function recentFailures() {
  const groups = errorGroups(RECENT);
  const failed = sum(groups, (group) => group.count);
  if (!failed) return "";
  const bound = groups.length >= ALL_GROUPS ? "At least " : "";
  return `${bound}${count(failed, "run has", "runs have")} failed in the last hour.`;
}

export function failuresPanel() {
  const groups = errorGroups(RECENT);
  if (!groups.length) return null;
  return panel(
    "Failed in the last hour",
    { note: link("#workflows?status=failed", "All failed runs") },
    groupTable(groups.slice(0, MAX_GROUPS), RECENT, (group) =>
      address("workflows", { ...group, since: RECENT.since }),
    ),
    groups.length > MAX_GROUPS && footer(faint(`There are ${groups.length - MAX_GROUPS} more kinds.`)),
  );
}

/** The errors of the runs that match. @param {RunFilter} filter @param {boolean} smooth */
export function errorsPanel(filter, smooth) {
  const groups = errorGroups(filter, smooth);
  return (
    groups.length > 0 &&
    panel("Errors", { note: "the largest group first" }, groupTable(groups, filter, here))
  );
}

/**
 * @param {Api["run_errors"]["result"]} groups @param {RunFilter} filter The filter that has found them.
 * @param {(group: Params) => string} addressOf
 */
function groupTable(groups, filter, addressOf) {
  const rows = groups.map((group) => {
    const status = /** @type {Status} */ (group.status);
    const own = { task: filter.task || group.task, status, error: group.selector };
    return { ...group, status, href: addressOf(own), selection: { ...filter, ...own, status: [status] } };
  });
  /** @param {(typeof rows)[number]} row */
  const described = ({ href, error, message, fingerprint, has_other_messages }) =>
    clamped(
      [
        link(href, error),
        message && `: ${message}`,
        has_other_messages && faint(fingerprint ? " and similar" : " and other messages"),
      ],
      message,
    );
  return table(rows, { key: ({ task, status, selector }) => `${task} ${status} ${selector}` }, [
    ["Error", described, "wrap"],
    [capitalize(runnables()), ({ task }) => task, "wrap"],
    ["Status", ({ status }) => runBadge(status), "wide"],
    ["Runs", (row) => number(row.count), "numeric"],
    ["Last", ({ latest }) => moment(latest), "numeric wide"],
    ["Actions", (row) => rows.indexOf(row) < ADVISED_GROUPS && groupAction(row), "controls numeric"],
  ]);
}

/** The action that is recommended for a group's newest run. @param {{ count: number, selection: RunFilter }} group */
function groupAction({ count, selection }) {
  const { data } = live("recommended_action", selection, { everyS: 30 });
  if (!data || data.option) return null;
  const verb = data.action === "fork" ? "Fork" : "Retry";
  return bulkButton(`${verb} ${number(count)}`, verb, selection);
}
