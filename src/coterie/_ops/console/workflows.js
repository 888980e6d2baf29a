// Tasks and workflows: which runs are stuck, or have failed? This is the list with its bulk actions; `run.js` shows one run.

import { actionButton } from "./actions.js";
import { h, redraw } from "./dom.js";
import { capitalize, count, duration, moment, number } from "./format.js";
import { live } from "./live.js";
import { runCounts, total } from "./queues.js";
import { param, setParams } from "./route.js";
import { runBadge, runnables, runPanel, STATUSES, FORK_FIELDS } from "./run.js";
import { askForValues, showsValues } from "./session.js";
import {
  button,
  clamped,
  code,
  facts,
  faint,
  filter,
  footer,
  headline,
  loaded,
  meter,
  padded,
  panel,
  pick,
  prose,
  remark,
  row,
  table,
  tabs,
} from "./widgets.js";

/** @import { Api, RunCounts, RunList, RunSummary, Status } from "coterie-api" */

const PAGE = 50;
const MAX_ROWS = 500;
let listing = newListing("");

/** The selection belongs to one filter, and starts empty when the filter changes. @param {string} key */
function newListing(key) {
  return { key, limit: PAGE, all: false, paths: /** @type {Set<string>} */ (new Set()), refused: {} };
}

/** @param {Partial<typeof listing>} changes */
function change(changes) {
  Object.assign(listing, changes);
  redraw();
}

export function workflows() {
  const counts = runCounts();
  if (counts.data && !Object.keys(counts.data.workflows).length)
    return headline(
      "This app has no tasks or workflows.",
      prose("Declare one with `@app.task` or `@app.workflow`."),
    );
  const statuses = STATUSES.filter((status) => !param("status") || status === param("status"));
  const wanted = { statuses, search: param("search"), workflow: param("workflow"), queue: param("queue") };
  const key = JSON.stringify(wanted);
  if (listing.key !== key) listing = newListing(key);
  const runs = live(
    "list_runs",
    { ...wanted, with_arguments: showsValues(), limit: listing.limit },
    { smooth: true, holdWhile: "tbody:hover" },
  );
  /** @type {[string, import("./dom.js").Content][]} */
  const options = STATUSES.map((status) => [
    status,
    [capitalize(status), counts.data && !wanted.queue && faint(total(counts.data, status, wanted.workflow))],
  ]);
  return [
    loaded(counts, story),
    batchesPanel(),
    panel(
      "Runs",
      {
        columns: param("run") ? 5 : 12,
        note: row(onlyOf("workflow"), onlyOf("queue"), askForValues("Show arguments")),
      },
      padded(tabs("status", [["", "All"], ...options]), filter("search", `Filter by id or ${runnables()}`)),
      loaded(runs, (found) => [runTable(found), found.runs.length > 0 && bulkActions(found, statuses)]),
      Object.keys(listing.refused).length > 0 &&
        padded(remark("These runs were not changed:"), facts(listing.refused)),
    ),
    param("run") && runPanel(param("run")),
  ];
}

/** The latest batches of `task.map`, if there are any. */
function batchesPanel() {
  const { data } = live("batches", { limit: 5 }, { everyS: 2 });
  return (
    !!data?.length &&
    panel(
      "Batches",
      {},
      table(data, { key: ({ batch }) => batch, empty: "" }, [
        ["Batch", ({ batch }) => batch, "wrap"],
        ["State", ({ state }) => state],
        ["Progress", ({ done, failed, inputs }) => meter(done + failed, inputs)],
        ["Done", ({ done }) => number(done), "numeric"],
        ["Failed", ({ failed }) => number(failed), "numeric"],
        ["Inputs", ({ inputs }) => number(inputs), "numeric wide"],
        ["Started", ({ started }) => moment(started), "numeric wide"],
      ]),
    )
  );
}

/** A filter that a link has set, as a button that removes it. @param {"workflow" | "queue"} name */
function onlyOf(name) {
  const label = name === "queue" ? `Only the queue ${param(name)}` : `Only ${param(name)}`;
  return (
    param(name) &&
    button([label, h("span", { "aria-hidden": true }, "×")], () => setParams({ [name]: "" }), {
      key: name,
      "aria-pressed": true,
    })
  );
}

/** @param {RunCounts} counted */
function story(counted) {
  const { parked, failed } = counted.counts;
  return headline(
    [
      parked
        ? `${total(counted, "parked")} ${parked === 1 ? "run is" : "runs are"} stuck.`
        : "No run is stuck.",
      !!failed && ` ${total(counted, "failed")} ${failed === 1 ? "has" : "have"} failed.`,
    ],
    !!parked && "A parked run keeps its progress and waits for you. ",
    `Right now, ${total(counted, "running")} running, ${total(counted, "queued")} queued, ${total(counted, "retrying")} retrying, ${total(counted, "waiting")} waiting and ${total(counted, "scheduled")} scheduled.`,
  );
}

/** @param {RunList} found */
function runTable({ runs }) {
  /** @param {string} path */
  function checkbox(path) {
    const onchange = () => change({ paths: listing.paths.symmetricDifference(new Set([path])) });
    return h("input", {
      type: "checkbox",
      "aria-label": `Select ${path}`,
      checked: listing.all || listing.paths.has(path),
      disabled: listing.all,
      onchange,
    });
  }
  const roomy = !param("run");
  /** @param {RunSummary} run */
  const given = (run) =>
    run.arguments === null ? faint("too large or unreadable") : clamped(code(run.arguments), run.arguments);
  return table(runs, { key: ({ run }) => run, current: param("run"), empty: "No run matches." }, [
    ["Select", ({ run }) => checkbox(run), "controls"],
    ["Run", ({ run }) => pick({ run }, run), "wrap"],
    roomy && showsValues() && ["Arguments", given, "wrap wide"],
    ["Status", ({ status }) => runBadge(status)],
    roomy && ["Error or note", ({ note }) => note && clamped(faint(note), note), "wrap wide"],
    roomy && ["Attempts", ({ attempts }) => attempts, "numeric wide"],
    roomy && ["Took", ({ took_s }) => took_s !== null && duration(took_s), "numeric wide"],
    ["Started", ({ started }) => moment(started), "numeric wide"],
    roomy && ["Actions", nextAction, "controls wide"],
  ]);
}

/** @param {RunSummary} run */
function nextAction({ run, status }) {
  if (listing.all || listing.paths.size) return null; // It could be taken for the button of the selection.
  const args = { paths: [run] };
  if (status === "parked" || status === "failed") return actionButton("Retry", "retry_runs", args);
  if (status === "cancelled") return actionButton("Fork", "fork_runs", args);
  return status !== "done" && actionButton("Cancel", "cancel_runs", args);
}

/** @param {RunList} found @param {Status[]} statuses */
function bulkActions({ runs, more }, statuses) {
  const { all, paths, limit } = listing;
  const named = `${statuses[0]} runs${param("workflow") && ` of ${param("workflow")}`}`;
  const selected = all || paths.size > 0;
  const args = all ? { statuses, workflow: param("workflow") } : { paths: [...paths] };
  /** @param {Api["retry_runs"]["result"]["result"]} result */
  function done({ refused }) {
    const reasons = Object.entries(refused)
      .slice(0, PAGE)
      .map(([path, { message }]) => [path, message]);
    change({ all: false, paths: new Set(), refused: Object.fromEntries(reasons) });
  }
  return [
    footer(
      selected
        ? button("Select none", () => change({ all: false, paths: new Set() }))
        : button(`Select ${count(runs.length, "run")}`, () =>
            change({ paths: new Set(runs.map(({ run }) => run)) }),
          ),
      // An action can choose runs by their status, but not by a search text or a queue.
      more &&
        !all &&
        param("status") &&
        !param("search") &&
        !param("queue") &&
        button(`Select all ${named}`, () => change({ all: true })),
      more &&
        (limit < MAX_ROWS
          ? button("Show more", () => change({ limit: limit + 3 * PAGE }))
          : faint("Use the filter to see others.")),
    ),
    selected &&
      footer(
        h("b", {}, all ? `All ${named}:` : `${number(paths.size)} selected:`),
        actionButton("Retry", "retry_runs", args, { done }),
        actionButton("Fork", "fork_runs", { ...args, from_step: "" }, { done, fields: FORK_FIELDS }),
        actionButton("Cancel runs", "cancel_runs", args, { done }),
      ),
  ];
}
