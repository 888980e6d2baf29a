// The workers, and the queues that have none.

import { h } from "./dom.js";
import { duration, number, sum } from "./format.js";
import { live } from "./live.js";
import { nodesPanel } from "./nodes.js";
import { currentView } from "./route.js";
import { suggested } from "./session.js";
import { alarm, badge, heading, loaded, notice, panel, row, table } from "./widgets.js";

const workerList = () => live("list_workers", {}, { everyS: 4, later: currentView() !== "workers" });

export function workers() {
  const all = workerList().data?.workers;
  const alive = all?.filter(({ is_dead }) => !is_dead) ?? [];
  const figures = all && {
    Workers: alive.length < all.length ? `${alive.length} of ${all.length}` : all.length,
    Slots: number(sum(alive, ({ slots }) => slots)),
    "Not responding": alarm("warning", all.filter(({ is_silent }) => is_silent).length),
  };
  return [heading("Workers", figures), missingWorkers(), workersPanel(), nodesPanel(12)];
}

/** @param {{ is_dead: boolean }} worker */
const trouble = ({ is_dead }) => (is_dead ? "Dead" : "Not responding");

function workersPanel() {
  return panel(
    "All workers",
    {},
    loaded(workerList(), ({ workers }) =>
      table(workers, { key: ({ kind, name }) => `${kind} ${name}`, empty: "No worker is running." }, [
        ["Name", ({ name }) => name, "wrap"],
        ["Kind", ({ kind }) => kind],
        ["State", (worker) => (worker.is_silent ? badge("warning", trouble(worker)) : badge("done", "Up"))],
        ["Queues", ({ queues }) => queues.join(", ") || "all", "wrap"],
        ["Slots", ({ slots }) => number(slots), "numeric"],
        [
          "Last heard",
          ({ heard_s }) => (heard_s === null ? "within its lease" : `${duration(heard_s)} ago`),
          "numeric",
        ],
      ]),
    ),
  );
}

/** A notice for each queue that has no worker, and for each worker that does not respond. */
export function missingWorkers() {
  const { workers = [], unserved = [] } = workerList().data ?? {};
  return [
    unserved.map(({ queue, waiting, command }) =>
      warning("No worker", [`Queue `, h("b", {}, queue), `, ${number(waiting)} queued`], suggested(command)),
    ),
    workers
      .filter(({ is_silent }) => is_silent)
      .map((worker) => warning(trouble(worker), ["Worker ", h("b", {}, worker.name)])),
  ];
}

/** @param {string} label @param {import("./dom.js").Content[]} details */
function warning(label, ...details) {
  return notice(
    "warning",
    row(
      badge("warning", label),
      details.map((each) => h("div", {}, each)),
    ),
  );
}
