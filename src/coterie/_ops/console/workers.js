// The workers, and the queues that have none.

import { h } from "./dom.js";
import { count, duration, number } from "./format.js";
import { live } from "./live.js";
import { suggested } from "./session.js";
import { badge, loaded, panel, table } from "./widgets.js";

const workerList = () => live("list_workers", {}, { everyS: 4 });

export function workersPanel() {
  return panel(
    "Workers",
    {},
    loaded(workerList(), ({ workers }) =>
      table(workers, { key: ({ kind, name }) => `${kind} ${name}`, empty: "No worker is running." }, [
        ["Name", ({ name }) => name, "wrap"],
        ["Kind", ({ kind }) => kind, "wide"],
        ["State", ({ is_silent }) => (is_silent ? badge("need", "Silent") : badge("ok", "Up"))],
        ["Queues", ({ queues }) => queues.join(", ") || "all", "wrap"],
        ["Slots", ({ slots }) => number(slots), "numeric"],
        [
          "Last heard",
          ({ heard_s }) => (heard_s === null ? "within its lease" : `${duration(heard_s)} ago`),
          "numeric wide",
        ],
      ]),
    ),
  );
}

export function workerWarnings() {
  const { workers = [], unserved = [] } = workerList().data ?? {};
  const warnings = [
    ...unserved.map(({ queue, waiting, command }) =>
      warning(
        `The queue ${queue} has no worker, and ${count(waiting, "run is", "runs are")} waiting.`,
        command,
      ),
    ),
    ...workers
      .filter(({ is_silent }) => is_silent)
      .map(({ name }) => warning(`The worker ${name} is silent.`)),
  ];
  return warnings.length > 0 && panel("Missing workers", {}, h("ul", {}, warnings));
}

/** @param {string} text */
function warning(text, command = "") {
  const body = h("div.stack", {}, h("b", {}, text), command && suggested(command));
  return h("li.finding.urgent", {}, badge("need", "Needs you"), body);
}
