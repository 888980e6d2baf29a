// What the overview says of runs: is work piling up, and what fails?

import { actionButton } from "./actions.js";
import { capitalize, count, duration, moment, number } from "./format.js";
import { live } from "./live.js";
import { address } from "./route.js";
import { runnables } from "./run.js";
import { about, cli } from "./session.js";
import { clamped, faint, footer, link, loaded, meter, panel, table } from "./widgets.js";

/** @import { QueueSummary, RunCounts, RunSummary, Status } from "coterie-api" */

const RECENT_S = 3600;
const MAX_FAILURES = 100;
const MAX_GROUPS = 8;

export const runCounts = () => live("run_counts", {}, { everyS: 4 });

/**
 * Return how many runs have a status, in all or of one workflow. "+" says that the node stopped counting.
 * @param {RunCounts} counted @param {Status} status
 */
export function total({ counts, limit, workflows }, status, workflow = "") {
  const n = (workflow ? workflows[workflow] : counts)?.[status] ?? 0;
  return number(n) + ((counts[status] ?? 0) >= limit ? "+" : "");
}

/** The runs that have failed in the last hour, the latest first, and whether there are more. */
export function recentFailures() {
  const options = { everyS: 5, holdWhile: "tbody:hover" };
  const { data } = live("list_runs", { statuses: ["failed"], limit: MAX_FAILURES }, options);
  const runs = data?.runs.filter(({ ended }) => about().time - (ended ?? 0) < RECENT_S) ?? [];
  const more = !!data?.more && runs.length === MAX_FAILURES;
  const told = `${more ? "More than " : ""}${count(runs.length, "run has", "runs have")} failed in the last hour.`;
  return { runs, more, told };
}

export function failuresPanel() {
  const { runs, more } = recentFailures();
  // Messages often name their run, so only the type of the error groups them.
  const groups = [...Map.groupBy(runs, ({ workflow, note }) => `${workflow} ${note?.split(":")[0]}`)];
  /** @param {RunSummary[]} alike */
  const retry = (alike) =>
    actionButton(`Retry ${alike.length}`, "retry_runs", { paths: alike.map(({ run }) => run) });
  /** @param {RunSummary} run */
  const open = ({ run, workflow }) =>
    link(address("workflows", { status: "failed", workflow, run }), workflow);
  return (
    runs.length > 0 &&
    panel(
      "Failed in the last hour",
      {
        note: [more && `the latest ${MAX_FAILURES} · `, link("#workflows?status=failed", "All failed runs")],
      },
      table(groups.slice(0, MAX_GROUPS), { key: ([key]) => key }, [
        [capitalize(runnables()), ([, [latest]]) => open(latest), "wrap"],
        ["Latest error", ([, [{ note }]]) => note && clamped(note, note), "wrap"],
        ["Runs", ([, alike]) => number(alike.length), "numeric"],
        ["Last", ([, [{ ended }]]) => moment(ended), "numeric wide"],
        ["Actions", ([, alike]) => retry(alike), "controls"],
      ]),
      groups.length > MAX_GROUPS && footer(faint(`There are ${groups.length - MAX_GROUPS} more kinds.`)),
    )
  );
}

export function queuesPanel() {
  /** @param {QueueSummary} queue */
  function limits({ per_key, per_node, starts_per_s }) {
    const all = [
      per_node && `${number(per_node)} per node`,
      per_key && `${number(per_key)} per key`,
      starts_per_s && `${number(starts_per_s)} starts/s`,
    ];
    return all.filter(Boolean).join(", ");
  }
  /** Only the row of the runs without a queue has no limit. @param {QueueSummary} row */
  const named = ({ queue, running }) => (running === null ? "" : queue);
  /** @param {QueueSummary} row */
  const waiting = (row) =>
    toRuns(number(row.waiting) + (row.more ? "+" : ""), { queue: named(row), status: "queued" });
  /** @param {QueueSummary} row */
  const places = ({ running, concurrency }) =>
    running !== null && number(running) + (concurrency ? ` of ${number(concurrency)}` : "");
  return panel(
    "Queues",
    {},
    loaded(live("queues", {}, { everyS: 4 }), (queues) =>
      table(queues, { key: ({ queue }) => queue }, [
        [
          "Queue",
          (row) => (named(row) ? link(address("workflows", { queue: row.queue }), row.queue) : "No queue"),
          "wrap",
        ],
        ["Waiting", waiting, "numeric"],
        ["Oldest", ({ oldest_s, more }) => [more && "at least ", duration(oldest_s)], "numeric"],
        ["Running", places, "numeric"],
        [
          "Places taken",
          ({ running, concurrency }) => concurrency && meter(running ?? 0, concurrency),
          "wide",
        ],
        queues.some(limits) && ["Other limits", limits, "wide"],
      ]),
    ),
    footer(cli("workflows queues")),
  );
}

/** A count that leads to its runs. @param {string} n @param {import("./route.js").Params} filter */
const toRuns = (n, filter) => (n === "0" ? faint(n) : link(address("workflows", filter), n));

export function countsPanel() {
  const { data: top } = live("top", { window_s: 300 }, { everyS: 5 });
  /** The busiest version stands for all. @param {string} name */
  const red = (name) =>
    top?.activities.workflow?.find(({ labels }) => labels.workflow.split("@")[0] === name)?.red;
  return panel(
    capitalize(runnables("s", " and ")),
    { note: "times are from start to end, in the last 5 minutes" },
    loaded(runCounts(), (counted) => {
      /** @param {Status} status @returns {import("./widgets.js").Column<string>} */
      const column = (status) => [
        capitalize(status),
        (workflow) => toRuns(total(counted, status, workflow), { workflow, status }),
        "numeric",
      ];
      return table(Object.keys(counted.workflows), { key: (name) => name }, [
        ["Name", (workflow) => link(address("workflows", { workflow }), workflow), "wrap"],
        .../** @type {Status[]} */ (["queued", "running", "retrying", "failed", "done"]).map(column),
        ["Median", (name) => duration(red(name)?.p50_s), "numeric wide"],
        ["p99", (name) => duration(red(name)?.p99_s), "numeric wide"],
      ]);
    }),
  );
}
