// Errors: what went wrong, how often, and where in the code?

import { actionButton } from "./actions.js";
import { moment, number, sum } from "./format.js";
import { highlightTraceback } from "./highlight.js";
import { live } from "./live.js";
import { param } from "./route.js";
import { runLink } from "./run_table.js";
import { cli } from "./session.js";
import {
  block,
  code,
  facts,
  filter,
  footer,
  heading,
  loaded,
  missingNodes,
  notFound,
  padded,
  panel,
  pick,
  row,
  table,
} from "./widgets.js";

/** @typedef {import("coterie-api").Api["errors"]["result"]["groups"][number]} ErrorGroup */

export function errors() {
  return loaded(live("errors", {}, { holdWhile: "tbody:hover" }), ({ groups, dropped, silent }) => {
    const chosen = groups.find(({ id }) => id === param("id"));
    const search = filter("search", "Search the errors");
    const total = sum(groups, (group) => group.count);
    const fields = { levels: "Levels, such as info,coterie.workflows=debug", for_s: "Seconds" };
    return [
      heading("Errors", {
        "Logged in the last hour": number(total),
        Groups: groups.length,
        "Not kept": dropped > 0 && number(dropped),
      }),
      panel(
        "Logged errors",
        {
          note: actionButton(
            "Change log level",
            "set_log_level",
            { levels: "debug", for_s: 600 },
            { fields },
          ),
        },
        groups.length > 0 && padded(search),
        errorTable(groups),
        missingNodes(silent),
        footer(cli("logs errors")),
      ),
      chosen ? detail(chosen) : param("id") && notFound("group of errors", "id"),
    ];
  });
}

/** @param {ErrorGroup[]} groups */
function errorTable(groups) {
  const wanted = param("search").toLowerCase();
  const empty = wanted
    ? "No logged error matches. Errors that the app declares or expects are not logged."
    : "The nodes have logged no errors.";
  return table(
    groups.filter(({ type, message, where }) =>
      `${type}: ${message} ${where}`.toLowerCase().includes(wanted),
    ),
    { key: ({ id }) => id, current: param("id"), empty },
    [
      ["Error", ({ id, type, logger }) => pick({ id }, type || logger)],
      ["Message", (group) => group.message.slice(0, 200), "wrap"],
      ["Where", (group) => code(group.where)],
      ["Times", (group) => number(group.count), "numeric"],
      ["Last", (group) => moment(group.last), "numeric"],
    ],
  );
}

/** @param {ErrorGroup} group */
function detail({ type, logger, message, first, last, nodes, runs, traces, traceback }) {
  return panel(
    type || logger,
    { detail: true, note: `${moment(first)} to ${moment(last)}` },
    padded(
      facts({
        Message: message,
        Nodes: Object.entries(nodes)
          .map(([node, n]) => `${node} (${number(n)})`)
          .join(", "),
        "Latest runs": runs.length > 0 && row(runs.map(runLink)),
        Traces: traces.length > 0 && row(traces.map((id) => code(id))),
      }),
      traceback && block(highlightTraceback(traceback)),
    ),
  );
}
