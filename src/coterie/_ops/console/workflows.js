// Tasks and workflows: which runs are stuck, or have failed? This is the list with its bulk actions; `run.js` shows one run.

import { actionButton } from "./actions.js";
import { bulkButton, FORK_FIELDS } from "./bulk.js";
import { h, redraw } from "./dom.js";
import { chartPanel, countsPanel, errorsPanel, runOverview, total } from "./figures.js";
import { filterFields, hasFilter, noMatches, runFilter } from "./filters.js";
import { capitalize, count, duration, moment, number } from "./format.js";
import { live } from "./live.js";
import { address, param } from "./route.js";
import { runBadge, runPanel, STATUSES } from "./run.js";
import { about, askForValues, showsValues } from "./session.js";
import {
  button,
  clamped,
  code,
  facts,
  faint,
  footer,
  headline,
  link,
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
import { workersPanel, workerWarnings } from "./workers.js";

/** @import { Api, CountRunsArguments as RunFilter, RunOverview, RunList, RunSummary } from "coterie-api" */

const PAGE = 50;
let listing = newListing({});

/** The selection and the page belong to one filter, and start anew when it changes. @param {RunFilter} filter */
function newListing(filter) {
  return { filter, cursors: [""], all: false, paths: /** @type {Set<string>} */ (new Set()), refused: {} };
}

/** @param {RunFilter} filter */
const isListed = (filter) => JSON.stringify(filter) === JSON.stringify(listing.filter);

/** @param {Partial<typeof listing>} changes */
function change(changes) {
  Object.assign(listing, changes);
  redraw();
}

export function workflows() {
  if (runOverview().data?.tasks.length === 0)
    return headline(
      "This app has no tasks or workflows.",
      prose("Declare one with `@app.task` or `@app.workflow`."),
    );
  const filter = runFilter();
  // Old rows stay while a search is typed. Under another filter, they would pass for its result.
  const smooth = isListed({ ...filter, search: listing.filter.search });
  if (!isListed(filter)) listing = newListing(filter);
  return [
    loaded(runOverview(), story),
    workerWarnings(),
    !param("run") && [
      chartPanel(filter, smooth),
      errorsPanel(filter, smooth),
      countsPanel(filter.task),
      !hasFilter() && workersPanel(),
      batchesPanel(),
    ],
    runsPanel(smooth),
    param("run") && runPanel(param("run")),
  ];
}

/** @param {boolean} smooth */
function runsPanel(smooth) {
  const runs = live(
    "list_runs",
    { ...listing.filter, with_arguments: showsValues(), limit: PAGE, after: listing.cursors.at(-1) },
    { smooth, holdWhile: "tbody:hover" },
  );
  /** @type {[string, string][]} */
  const options = STATUSES.map((status) => [status, capitalize(status)]);
  const clear = hasFilter() && link(address("workflows", { values: param("values") }), "Clear the filter");
  return panel(
    "Runs",
    {
      columns: param("run") ? 5 : 12,
      detail: !param("run"),
      note: row(clear, askForValues("Show arguments")),
    },
    padded(
      tabs("status", [["", "All"], ...options]),
      filterFields(),
      !!runs.data?.runs.length && row(listing.paths.size ? selectionActions() : filterActions(runs.data)),
    ),
    loaded(runs, (found) => [runTable(found), paging(found)]),
    Object.keys(listing.refused).length > 0 &&
      padded(remark("These runs were not changed:"), facts(listing.refused)),
  );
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

/** @param {RunOverview} counted */
function story(counted) {
  const { parked, failed } = counted.counts;
  return headline(
    [
      parked
        ? `${total(counted, "parked")} ${parked === 1 ? "run is" : "runs are"} stuck.`
        : "No run is parked.",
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
  return table(runs, { key: ({ run }) => run, current: param("run"), empty: !runs.length && noMatches() }, [
    ["Select", ({ run }) => checkbox(run), "controls"],
    ["Run", ({ run }) => pick({ run }, run), "wrap name"],
    roomy && showsValues() && ["Arguments", given, "wrap wide"],
    ["Status", ({ status }) => runBadge(status)],
    roomy && ["Error or note", errorOrNote, "wrap wide"],
    roomy && ["Attempts", ({ attempts }) => attempts, "numeric wide"],
    roomy && ["Waited", ({ waiting_s }) => duration(waiting_s), "numeric wide"],
    roomy && ["Ran", ({ running_s }) => duration(running_s), "numeric wide"],
    ["Started", ({ started }) => moment(started), "numeric wide"],
    roomy && ["Actions", nextAction, "controls wide"],
  ]);
}

/** @param {RunSummary} run */
function errorOrNote({ status, note, last_error, due }) {
  let text = note ?? last_error;
  if (status === "retrying") text = `Next attempt at ${moment(due)}. ${last_error ?? ""}`;
  return text && clamped(faint(text), text);
}

/** @param {RunSummary} run */
function nextAction({ run, status }) {
  if (listing.all || listing.paths.size) return null; // It could be taken for the button of the selection.
  const args = { paths: [run] };
  if (status === "parked" || status === "failed") return null; // Only its page knows what will work.
  if (status === "cancelled") return actionButton("Fork", "fork_runs", args);
  return status !== "done" && actionButton("Cancel", "cancel_runs", args);
}

/** The actions on all matching runs. Without a filter, the user first has to select all. @param {RunList} found */
function filterActions(found) {
  const { filter, all } = listing;
  if (!hasFilter() && !all) return about().may_act && button("Select all runs", () => change({ all: true }));
  const selection = { ...filter, all };
  /** @param {string[]} statuses */
  const mayHave = (...statuses) =>
    !filter.status?.length || filter.status.some((each) => statuses.includes(each));
  return [
    h("b", {}, all ? "All runs:" : matches(found)),
    mayHave("failed", "parked", "retrying") && bulkButton("Retry all", "Retry", selection),
    param("status") && bulkButton("Fork all", "Fork", selection),
    mayHave("scheduled", "queued", "running", "waiting", "retrying", "parked") &&
      bulkButton("Cancel all", "Cancel", selection),
    mayHave("failed", "cancelled", "done") && bulkButton("Delete all", "Delete", selection),
  ];
}

/** Say how many runs match. A single page needs no second query. @param {RunList} found */
function matches({ runs, after }) {
  if (!after && listing.cursors.length === 1) return count(runs.length, "run matches.", "runs match.");
  const { data, error } = live("count_runs", listing.filter, { everyS: 5 });
  if (data) return count(data.total, "run matches.", "runs match.");
  return error ? "The runs could not be counted." : "Counting…";
}

function selectionActions() {
  const paths = [...listing.paths];
  /** @param {Api["retry_runs"]["result"]["result"]} result */
  function done({ refused }) {
    const reasons = Object.entries(refused)
      .slice(0, PAGE)
      .map(([path, { message }]) => [path, message]);
    change({ paths: new Set(), refused: Object.fromEntries(reasons) });
  }
  return [
    h("b", {}, `${number(paths.length)} selected:`),
    actionButton("Retry", "retry_runs", { paths }, { done }),
    actionButton("Fork", "fork_runs", { paths, from_step: "" }, { done, fields: FORK_FIELDS }),
    actionButton("Cancel runs", "cancel_runs", { paths }, { done }),
    actionButton("Delete", "delete_runs", { paths }, { done }),
  ];
}

/** @param {RunList} found */
function paging({ runs, after }) {
  const { all, paths, cursors } = listing;
  if (!runs.length && cursors.length === 1) return null;
  const isLoading = after === cursors.at(-1);
  return footer(
    all || paths.size > 0
      ? button("Select none", () => change({ all: false, paths: new Set() }))
      : button(`Select ${count(runs.length, "run")}`, () =>
          change({ paths: new Set(runs.map(({ run }) => run)) }),
        ),
    (after || cursors.length > 1) && [
      button("Newer", () => change({ cursors: cursors.slice(0, -1) }), { disabled: cursors.length === 1 }),
      button("Older", () => change({ cursors: [...cursors, after] }), { disabled: !after || isLoading }),
      faint(`Page ${cursors.length}, the newest first`),
    ],
  );
}
