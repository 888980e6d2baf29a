// The queues: is work piling up, and what has an operator paused or limited?

import { actionButton } from "./actions.js";
import { h } from "./dom.js";
import { tasksPanel, toRuns } from "./figures.js";
import { count, duration, number, sum } from "./format.js";
import { limitsButton } from "./limits.js";
import { live } from "./live.js";
import { keyPanels } from "./queue_keys.js";
import { address, currentView, param } from "./route.js";
import { cli } from "./session.js";
import { alarm, badge, faint, footer, heading, link, loaded, meter, panel, pick, table } from "./widgets.js";
import { missingWorkers } from "./workers.js";

/** @import { Limits, QueueSummary } from "coterie-api" */

const UNITS = {
  concurrency: "at once",
  per_node: "per node",
  per_key: "per key",
  per_s: "starts/s",
  per_key_per_s: "starts/s per key",
};
const LIMITS = /** @type {(keyof Limits)[]} */ (Object.keys(UNITS));
const LABELS = {
  concurrency: "Runs at once, in the whole cluster",
  per_node: "Runs per node",
  per_key: "Runs per key",
  per_s: "Starts per second",
  per_key_per_s: "Starts per second and key",
};

const queueList = () => live("list_queues", {}, { everyS: 4, later: currentView() !== "queues" });

export function pauseBanner() {
  if (!queueList().data?.all_paused) return null;
  return h(
    "div.banner.row",
    { role: "status" },
    badge("paused"),
    h("b", {}, "All runs and schedules are paused."),
    "New runs wait.",
    actionButton(
      "Resume all",
      "resume_queue",
      { all: true },
      { primary: true, title: "Resume all runs and schedules?" },
    ),
  );
}

export function queues() {
  const all = queueList().data?.queues;
  const figures = all && {
    Queued: number(sum(all, ({ waiting }) => waiting)),
    Running: number(sum(all, ({ running }) => running)),
    Paused: alarm("paused", all.filter(({ paused }) => paused).length),
    "Paused keys":
      alarm(
        "paused",
        sum(all, ({ paused_keys }) => paused_keys),
      ) || null,
  };
  const below = param("keys") ? keyPanels(param("keys")) : tasksPanel();
  return [heading("Queues", figures), missingWorkers(), queuesPanel(), below];
}

function queuesPanel() {
  const answer = queueList();
  const pauseAll = actionButton(
    "Pause all",
    "pause_queue",
    { all: true },
    { title: "Pause all runs and schedules?" },
  );
  return panel(
    "All queues",
    { note: answer.data?.all_paused === false && pauseAll },
    loaded(answer, ({ queues, all_paused }) =>
      table(queues, { key: ({ queue }) => queue }, [
        ["Queue", ({ queue }) => link(address("runs", { queue }), queue), "wrap"],
        ["State", state],
        ["Queued", ({ queue, waiting }) => toRuns(number(waiting), { queue, status: "queued" }), "numeric"],
        ["Oldest", ({ oldest_s }) => duration(oldest_s), "numeric"],
        ["Running", ({ running }) => number(running), "numeric"],
        [
          "Shares taken",
          (row) => places(row) > 0 && `${number(taken(row))} of ${number(places(row))}`,
          "numeric",
        ],
        ["Load", (row) => places(row) > 0 && meter(taken(row), places(row))],
        ["Limits", limits, "wrap"],
        ["Keys", ({ queue }) => queue !== "default" && pick({ keys: queue, after: "" }, "Show keys")],
        ["Actions", (row) => actions(row, all_paused), "controls"],
      ]),
    ),
    footer(cli("queues")),
  );
}

/** @param {QueueSummary} queue */
function state({ queue, paused, paused_keys }) {
  const keys = paused_keys > 0 && link(address("queues", { keys: queue }), count(paused_keys, "paused key"));
  return [paused ? badge("paused") : badge("running", "Active"), keys && h("div", {}, keys)];
}

/** @param {QueueSummary} queue */
const places = ({ changed, in_code }) => changed.concurrency ?? in_code.concurrency ?? 0;

/** @param {QueueSummary} queue */
const taken = ({ shares_taken, running }) => shares_taken ?? running;

/** @param {QueueSummary} queue */
function limits({ changed, in_code, release_while_waiting }) {
  const described = LIMITS.filter((name) => changed[name] ?? in_code[name]).map((name) => {
    if (!changed[name]) return `${number(in_code[name] ?? 0)} ${UNITS[name]}`;
    return [
      h("b", {}, `${changed[name]} ${UNITS[name]}`),
      faint(` (in the code: ${in_code[name] ?? "none"})`),
    ];
  });
  if (release_while_waiting) described.push("released while waiting");
  return described.map((each, index) => [index > 0 && ", ", each]);
}

/** @param {QueueSummary} queue @param {boolean} allPaused */
function actions({ queue: name, paused, changed }, allPaused) {
  const current = Object.fromEntries(LIMITS.map((limit) => [limit, changed[limit] ?? null]));
  const reset = { title: `Reset the limits of ${name}?`, consequence: "The limits in the code apply again." };
  return [
    !paused && actionButton("Pause", "pause_queue", { name }),
    paused && !allPaused && actionButton("Resume", "resume_queue", { name }),
    limitsButton({ name }, current, LABELS),
    LIMITS.some((limit) => changed[limit]) &&
      actionButton("Reset", "set_queue", { name, reset: true }, reset),
  ];
}
