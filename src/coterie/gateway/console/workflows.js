// Workflows: which runs are stuck? This is the list with its bulk actions; `run.js` shows one run.

import { actionButton } from "./actions.js";
import { h, redraw } from "./dom.js";
import { capitalize, count, moment, number } from "./format.js";
import { live } from "./live.js";
import { param } from "./route.js";
import { runBadge, runPanel, STATUSES } from "./run.js";
import {
  button,
  facts,
  faint,
  filter,
  footer,
  headline,
  loaded,
  padded,
  panel,
  pick,
  prose,
  remark,
  table,
  tabs,
} from "./widgets.js";

/** @import { Api, RunCounts, RunList, Status } from "coterie-api" */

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
  const counts = live("run_counts", {}, { everyS: 4 });
  if (counts.data?.workflows.length === 0)
    return headline("This app has no workflows.", prose("Declare one with `@app.workflow`."));
  const statuses = STATUSES.filter((status) => !param("status") || status === param("status"));
  const key = `${statuses} ${param("search")}`;
  if (listing.key !== key) listing = newListing(key);
  const runs = live(
    "list_runs",
    { statuses, search: param("search"), limit: listing.limit },
    { smooth: true, holdWhile: "tbody:hover" },
  );
  /** @type {[string, import("./dom.js").Content][]} */
  const options = STATUSES.map((status) => [
    status,
    [capitalize(status), counts.data && faint(total(counts.data, status))],
  ]);
  return [
    loaded(counts, story),
    panel(
      "Runs",
      { columns: param("run") ? 5 : 12 },
      padded(tabs("status", [["", "All"], ...options]), filter("search", "Filter by id or workflow")),
      loaded(runs, (found) => [runTable(found), found.runs.length > 0 && bulkActions(found, statuses)]),
      Object.keys(listing.refused).length > 0 &&
        padded(remark("These runs were not changed:"), facts(listing.refused)),
    ),
    param("run") && runPanel(param("run")),
  ];
}

/** @param {RunCounts} counted @param {Status} status */
function total({ counts, limit }, status) {
  const n = counts[status] ?? 0;
  return n >= limit ? `${number(limit)}+` : number(n);
}

/** @param {RunCounts} counted */
function story(counted) {
  const { parked } = counted.counts;
  return headline(
    parked
      ? `${total(counted, "parked")} ${parked === 1 ? "run is" : "runs are"} stuck.`
      : "No run is stuck.",
    !!parked && "A parked run keeps its progress and waits for you. ",
    `Right now, ${total(counted, "running")} running and ${total(counted, "due")} waiting for a time, a signal or a node.`,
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
  return table(runs, { key: ({ run }) => run, current: param("run"), empty: "No run matches." }, [
    ["Select", ({ run }) => checkbox(run), "controls"],
    ["Run", ({ run }) => pick({ run, values: "" }, run), "wrap"],
    ["Status", ({ status }) => runBadge(status)],
    ["Note", ({ note }) => faint(note), param("run") ? "unseen" : "wrap wide"],
    ["Started", ({ started }) => moment(started), "numeric wide"],
  ]);
}

/** @param {RunList} found @param {Status[]} statuses */
function bulkActions({ runs, more }, statuses) {
  const { all, paths, limit } = listing;
  const selected = all || paths.size > 0;
  const args = all ? { statuses } : { paths: [...paths] };
  /** @param {Api["resume_runs"]["result"]["result"]} result */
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
      // An action can choose runs by their status, but not by a search text.
      more &&
        !all &&
        param("status") &&
        !param("search") &&
        button(`Select all ${param("status")} runs`, () => change({ all: true })),
      more &&
        (limit < MAX_ROWS
          ? button("Show more", () => change({ limit: limit + 3 * PAGE }))
          : faint("Use the filter to see others.")),
    ),
    selected &&
      footer(
        h("b", {}, all ? `All ${param("status")} runs:` : `${number(paths.size)} selected:`),
        actionButton("Resume", "resume_runs", args, { done }),
        actionButton("Retry", "retry_runs", args, { done }),
        actionButton(
          "Fork",
          "fork_runs",
          { ...args, from_step: "1" },
          { done, fields: { from_step: "From step: its number or name" } },
        ),
        actionButton("Cancel runs", "cancel_runs", args, { done }),
      ),
  ];
}
