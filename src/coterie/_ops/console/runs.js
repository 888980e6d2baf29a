// The list of runs, with its counts, its filter and its bulk actions. `run.js` shows one run.

import { actionButton } from "./actions.js";
import { bulkButton, FORK_FIELDS } from "./bulk.js";
import { h, redraw } from "./dom.js";
import { batchesPanel, chartPanel, countsRail, errorGroupsPanel, runCounter } from "./figures.js";
import { filterText } from "./filter_text.js";
import { filterBar, foldsChildren, hasFilter, noMatches, runFilter } from "./filters.js";
import { number } from "./format.js";
import { live } from "./live.js";
import { here, param } from "./route.js";
import { runTable } from "./run_table.js";
import { about, hasRuns, showsValues } from "./session.js";
import {
  button,
  code,
  emptyPage,
  facts,
  faint,
  footer,
  link,
  loaded,
  part,
  prose,
  remark,
} from "./widgets.js";
import { missingWorkers } from "./workers.js";

/** @import { Api, CountRunsArguments as RunFilter, RunList, Status } from "coterie-api" */

const PAGE = 50;
/** The statuses of the runs that each action is meant for. */
const STATUSES_FOR = {
  Retry: ["failed", "parked", "retrying"],
  Cancel: ["scheduled", "queued", "running", "waiting", "retrying", "parked"],
  Delete: ["failed", "cancelled", "done"],
};
let selection = newSelection({});

/** A selection belongs to one filter, and starts anew when that changes. @param {RunFilter} filter */
function newSelection(filter) {
  return { filter, all: false, paths: /** @type {Set<string>} */ (new Set()), refused: {} };
}

/** @param {Partial<typeof selection>} changes */
function select(changes) {
  Object.assign(selection, changes);
  redraw();
}

export function runList() {
  if (!hasRuns())
    return emptyPage("No tasks or workflows", prose("Declare one with `@app.task` or `@app.workflow`."));
  const filter = runFilter();
  if (JSON.stringify(filter) !== JSON.stringify(selection.filter)) selection = newSelection(filter);
  const page = {
    top_level: foldsChildren(),
    with_arguments: showsValues(),
    limit: PAGE,
    after: param("after"),
  };
  const answer = live("list_runs", { ...filter, ...page }, { holdWhile: "tbody:hover" });
  const counter = runCounter(filter);
  // The counts know no versions.
  const total = filter.task?.includes("@")
    ? undefined
    : counter?.count(filter.task ?? "", filter.status ?? []);
  return [
    h("h1.unseen", {}, "Runs"),
    missingWorkers(),
    h(
      "div.runs",
      {},
      countsRail(filter, counter),
      h(
        "section.panel",
        { "aria-label": "Runs" },
        filterBar(),
        loaded(answer, (found) => {
          const table = listed(found);
          return [actions(found, counter), table, paging(found, total)];
        }),
      ),
      h("div.side", {}, chartPanel(filter), errorGroupsPanel(filter), batchesPanel()),
    ),
  ];
}

/** Draw the rows. Runs that are no longer among them drop out of the selection. @param {RunList} found */
function listed({ runs }) {
  const { all, paths } = selection;
  /** @type {import("./run_table.js").Selection} */
  const checkboxes = {
    has: (path) => all || paths.has(path),
    isLocked: all,
    set(changed, isSelected) {
      const given = new Set(changed);
      select({ paths: isSelected ? selection.paths.union(given) : selection.paths.difference(given) });
    },
  };
  const options = {
    folds: foldsChildren(),
    selection: about().may_act ? checkboxes : undefined,
    drawn: new Set(),
  };
  const table = runs.length ? runTable(runs, options) : remark(noMatches());
  selection.paths = paths.intersection(options.drawn);
  return table;
}

/** @param {RunList} found @param {ReturnType<typeof runCounter>} counter */
function actions({ runs }, counter) {
  const { all, paths, refused } = selection;
  const buttons = paths.size
    ? selectionActions(runs)
    : runs.length > 0 && (all || hasFilter()) && filterActions(runs, counter);
  const none =
    (all || paths.size > 0) &&
    button("Select none", () => select(newSelection(selection.filter)), { class: "quiet" });
  return [
    about().may_act && buttons && h("div.toolbar.row", {}, buttons, none),
    Object.keys(refused).length > 0 && part("Not changed", facts(refused)),
  ];
}

/**
 * The actions on all matching runs. Without a filter, the user first has to select all.
 * @param {RunList["runs"]} runs @param {ReturnType<typeof runCounter>} counter
 */
function filterActions(runs, counter) {
  const { filter, all } = selection;
  const matching = { ...filter, all };
  /** @param {string[]} statuses */
  function mayHave(statuses) {
    if (runs.some(({ status }) => statuses.includes(status))) return true;
    const wanted = /** @type {Status[]} */ (statuses).filter(
      (each) => !filter.status?.length || filter.status.includes(each),
    );
    return wanted.length > 0 && counter?.count(filter.task?.split("@")[0] ?? "", wanted) !== "0";
  }
  // An error also finds the workflows whose step is in a backoff.
  const retried = [...STATUSES_FOR.Retry, ...(filter.error ? ["running", "waiting"] : [])];
  return [
    h("b", {}, all ? "All runs" : ["All runs with ", code(filterText())]),
    mayHave(retried) && bulkButton("Retry all", "Retry", matching),
    param("status") && bulkButton("Fork all", "Fork", matching),
    mayHave(STATUSES_FOR.Cancel) && bulkButton("Cancel all", "Cancel", matching),
    mayHave(STATUSES_FOR.Delete) && bulkButton("Delete all", "Delete", matching),
  ];
}

/** @param {RunList["runs"]} runs */
function selectionActions(runs) {
  const paths = [...selection.paths];
  // A workflow whose step is in a backoff can be retried too.
  const statusOf = new Map(runs.map((run) => [run.run, run.backoff ? "retrying" : run.status]));
  /**
   * A button for the selected runs that the action can change. The status of an unfolded child is not known here.
   * @param {string} label @param {"retry_runs" | "cancel_runs" | "delete_runs"} name @param {string[]} statuses
   */
  function buttonFor(label, name, statuses) {
    const own = paths.filter((path) => !statusOf.has(path) || statuses.includes(statusOf.get(path) ?? ""));
    return own.length > 0 && actionButton(label, name, { paths: own }, { done });
  }
  /** @param {Api["retry_runs"]["result"]["result"]} result */
  function done({ refused }) {
    const reasons = Object.entries(refused)
      .slice(0, PAGE)
      .map(([path, { message }]) => [path, message]);
    select({ paths: new Set(), refused: Object.fromEntries(reasons) });
  }
  return [
    h("b", {}, `${number(paths.length)} selected`),
    buttonFor("Retry", "retry_runs", STATUSES_FOR.Retry),
    actionButton("Fork", "fork_runs", { paths, from_step: "" }, { done, fields: FORK_FIELDS }),
    buttonFor("Cancel runs", "cancel_runs", STATUSES_FOR.Cancel),
    buttonFor("Delete", "delete_runs", STATUSES_FOR.Delete),
    !hasFilter() &&
      button("Select all runs", () => select({ all: true, paths: new Set() }), { class: "quiet" }),
  ];
}

/** @param {RunList} found @param {string | undefined} total */
function paging({ runs, after }, total) {
  if (!runs.length && !param("after")) return null;
  const isWhole = !after && !param("after");
  const ofTotal = !isWhole && total && ` of ${total}${foldsChildren() ? ", counting children" : ""}`;
  return footer(
    faint(isWhole ? "Runs: " : "", number(runs.length), ofTotal),
    h(
      "div.row.end",
      {},
      param("after") && link(here({ after: "" }), "Newest"),
      after && h("a.button", { href: here({ after }) }, "Older"),
    ),
  );
}
