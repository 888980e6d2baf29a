// The figures of the stored runs: how many there are, how long they take, and why they fail.

import { bulkButton } from "./bulk.js";
import { h } from "./dom.js";
import { filtered } from "./filters.js";
import { capitalize, duration, moment, nameOfRun, number, sum } from "./format.js";
import { highlightError, splitReason } from "./highlight.js";
import { live } from "./live.js";
import { address, currentView } from "./route.js";
import { about } from "./session.js";
import { alarm, badge, faint, footer, icon, link, loaded, meter, panel, row, table } from "./widgets.js";

/** @import { Api, CountRunsArguments as RunFilter, Status, TaskFigures } from "coterie-api" */
/** @import { Params } from "./route.js" */

/** How many of the largest groups are shown. The action of each costs a search and a replay. */
const MAX_GROUPS = 10;
/** The most urgent first. @type {Status[]} */
const STATUSES = [
  "parked",
  "failed",
  "retrying",
  "running",
  "waiting",
  "queued",
  "scheduled",
  "done",
  "cancelled",
];
const ALWAYS_SHOWN = ["queued", "running", "failed", "done"];

const runOverview = () => live("run_overview", {}, { everyS: 4, later: currentView() !== "queues" });
/** @param {number} n @param {boolean} isEstimate */
const roughly = (n, isEstimate) => (isEstimate ? "≈ " : "") + number(n);

/** A count that leads to its runs. @param {string} n @param {Params} filter */
export const toRuns = (n, filter) => (n === "0" ? faint(n) : link(address("runs", filter), n));

/**
 * Return a function that counts the runs which match `filter`, but with another task and other statuses.
 * @param {RunFilter} filter
 */
export function runCounter(filter) {
  const { task: _task, status: _status, ...others } = filter;
  const overview = runOverview().data;
  const isNarrowed = Object.values(others).some((value) => Object.keys(value).length);
  const exact = isNarrowed ? live("count_runs", others, { everyS: 5, later: true }).data : undefined;
  if (!overview || (isNarrowed && !exact)) return undefined;
  /** @param {string} name An empty name stands for all. @param {Status[]} statuses Likewise. */
  function count(name, statuses) {
    const wanted = STATUSES.filter((status) => !statuses.length || statuses.includes(status));
    const tasks = overview?.tasks.filter(({ task }) => !name || task === name) ?? [];
    const n = sum(tasks, ({ task, counts }) =>
      sum(wanted, (status) => (exact ? exact.tasks[task] : counts)?.[status] ?? 0),
    );
    const isEstimate = !exact && wanted.includes("done") && tasks.some((each) => each.done_is_estimate);
    return roughly(n, isEstimate);
  }
  return { tasks: overview.tasks.map(({ task }) => task), count };
}

/** The counts by status and by task, as links. @param {RunFilter} filter @param {ReturnType<typeof runCounter>} counter */
export function countsRail({ task = "", status = [] }, counter) {
  const [name] = task.split("@");
  /** @param {Params} changes @param {import("./dom.js").Content} label @param {string | undefined} n */
  const item = (changes, label, n, isCurrent = false) =>
    h(
      "a",
      { href: filtered(changes), "aria-current": isCurrent || null, class: n === "0" && "none" },
      label,
      h("span.number", {}, n),
    );
  const statuses = STATUSES.map((each) =>
    item(
      { status: each },
      [icon(each), capitalize(each)],
      counter?.count(name, [each]),
      status.includes(each),
    ),
  );
  const tasks = counter?.tasks.map((each) =>
    item(
      { task: each === name ? "" : each },
      h("span.line", { title: each }, each),
      counter.count(each, status),
      each === name,
    ),
  );
  return h(
    "aside.rail",
    { "aria-label": "Counts", "aria-busy": !counter || null },
    h("h2", {}, "Status"),
    h(
      "div",
      {},
      item({ status: "" }, [icon("all"), "All"], counter?.count(name, []), !status.length),
      statuses,
    ),
    h("h2", {}, "Task"),
    h("div", {}, tasks),
  );
}

/** The counts and the times of each task. */
export function tasksPanel() {
  /** @param {Status} status @returns {import("./widgets.js").Column<TaskFigures>} */
  const column = (status) => [
    capitalize(status),
    ({ task, counts, done_is_estimate }) =>
      toRuns(roughly(counts[status], status === "done" && done_is_estimate), { task, status }),
    "numeric",
  ];
  return panel(
    "Tasks",
    { note: "Times are medians of the latest 20 successes" },
    loaded(runOverview(), ({ counts, tasks }) =>
      table(tasks, { key: ({ task }) => task, empty: "No tasks." }, [
        ["Name", ({ task }) => link(address("runs", { task }), task), "wrap"],
        ...STATUSES.filter((status) => counts[status] || ALWAYS_SHOWN.includes(status)).map(column),
        ["Queue time", ({ waiting_s }) => duration(waiting_s), "numeric"],
        ["Run time", ({ running_s }) => duration(running_s), "numeric"],
      ]),
    ),
  );
}

/** The matching runs that have ended, over time. @param {RunFilter} filter */
export function chartPanel(filter) {
  const { data } = live("run_chart", filter, { everyS: 5, later: true });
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
        h("rect.done", { x, width: 0.7, height: done }),
        h("rect.failed", { x, y: done, width: 0.7, height: failed }),
      ),
  );
  /** @param {"done" | "failed"} status */
  const legend = (status) =>
    h("span", {}, icon(status), ` ${number(sum(bars, (bar) => bar[status]))} ${status}`);
  const scale = { viewBox: `0 0 ${bars.length} ${peak}`, preserveAspectRatio: "none" };
  return panel(
    "Ended",
    { note: `Peak: ${number(peak)} in ${duration(step_s)}` },
    h(
      "div.padded.outcomes",
      {},
      h("svg.bars", { ...scale, role: "group", "aria-label": "Runs over time" }, shapes),
      h("div.axis", {}, faint(moment(bars[0].at)), faint(moment(bars.at(-1)?.at))),
      row(legend("done"), legend("failed")),
    ),
  );
}

/** The number of runs that have failed in the last hour, as a link to them. */
export function failedRecently() {
  const { data } = live("count_runs", { status: ["failed"], since: "1h" }, { everyS: 5, later: true });
  if (!data?.total) return data?.total;
  return link(address("runs", { status: "failed", since: "1h" }), alarm("failed", data.total));
}

/** The errors of the runs that match, the largest group first. @param {RunFilter} filter */
export function errorGroupsPanel(filter) {
  const groups = live("run_errors", filter, { everyS: 5, later: true, holdWhile: ".group:hover" }).data ?? [];
  if (!groups.length) return null;
  const items = groups.slice(0, MAX_GROUPS).map((group) => errorGroup(group, filter));
  const others = groups.length - items.length;
  return panel(
    "Error groups",
    {},
    h("ul", {}, items),
    others > 0 && footer(faint(`${others} more: choose a task or a status`)),
  );
}

/** @param {Api["run_errors"]["result"][number]} group @param {RunFilter} filter The filter that has found it. */
function errorGroup({ task, selector, error, message, count, latest, has_other_messages, ...group }, filter) {
  const status = /** @type {Status} */ (group.status);
  const own = { task: filter.task || task, status, error: selector };
  const reason = status === "parked" ? splitReason(message) : { step: "", error: `${error}: ${message}` };
  const where = [task, reason.step, `${duration(about().time - latest)} ago`];
  if (has_other_messages) where.push(group.fingerprint ? "and similar" : "and other messages");
  return h(
    "li.group",
    { key: `${task} ${status} ${selector}` },
    h("a", { href: filtered(own), title: reason.error }, highlightError(reason.error)),
    faint(where.filter(Boolean).join(" · ")),
    row(
      badge(status),
      groupAction(count, { ...filter, ...own, status: [status] }) ?? h("b", {}, number(count)),
    ),
  );
}

/** The action that is recommended for a group's newest run. @param {number} count @param {RunFilter} selection */
function groupAction(count, selection) {
  const advice = about().may_act && live("recommended_action", selection, { everyS: 60, later: true }).data;
  if (!advice || advice.option) return null;
  const verb = advice.action === "fork" ? "Fork" : "Retry";
  return bulkButton(`${verb} ${number(count)}`, verb, selection);
}

/** The latest batches of `task.map`, if there are any. */
export function batchesPanel() {
  const batches = live("batches", { limit: 5 }, { later: true }).data ?? [];
  const items = batches.map(({ batch, state, done, failed, inputs }) =>
    h(
      "li.group",
      { key: batch },
      link(address("runs", { task: nameOfRun(batch).task, search: nameOfRun(batch).id }), batch),
      meter(done + failed, inputs),
      faint(`${capitalize(state)} · ${number(done)} of ${number(inputs)} done · ${number(failed)} failed`),
    ),
  );
  return items.length > 0 && panel("Batches", {}, h("ul", {}, items));
}
