// Errors: what went wrong, how often, and where in the code?

import { actionButton } from "./actions.js";
import { h } from "./dom.js";
import { moment, number, sum } from "./format.js";
import { highlightTraceback } from "./highlight.js";
import { live } from "./live.js";
import { address, param } from "./route.js";
import { cli } from "./session.js";
import {
  block,
  code,
  facts,
  footer,
  heading,
  loaded,
  missingNodes,
  padded,
  panel,
  row,
  table,
} from "./widgets.js";

/** @typedef {import("coterie-api").Api["errors"]["result"]["groups"][number]} ErrorGroup */

export function errors() {
  return loaded(live("errors", {}, { holdWhile: "tbody:hover" }), ({ groups, dropped, silent }) => {
    const chosen = groups.find(({ id }) => id === param("id"));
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
        errorTable(groups),
        missingNodes(silent),
        footer(cli("logs errors")),
      ),
      chosen && detail(chosen),
    ];
  });
}

/** @param {ErrorGroup[]} groups */
function errorTable(groups) {
  return table(
    groups,
    { key: ({ id }) => id, current: param("id"), empty: "The nodes have logged no errors." },
    [
      ["Error", ({ id, type, logger }) => h("a.pick", { href: address("errors", { id }) }, type || logger)],
      ["Message", (group) => group.message.slice(0, 200), "wrap"],
      ["Where", (group) => code(group.where), "wide"],
      ["Times", (group) => number(group.count), "numeric"],
      ["Last", (group) => moment(group.last), "numeric wide"],
    ],
  );
}

/** @param {ErrorGroup} group */
function detail({ type, logger, message, first, last, nodes, traces, traceback }) {
  return panel(
    type || logger,
    { detail: true, note: `${moment(first)} to ${moment(last)}` },
    padded(
      facts({
        Message: message,
        Nodes: Object.entries(nodes)
          .map(([node, n]) => `${node} (${number(n)})`)
          .join(", "),
        Traces: traces.length > 0 && row(traces.map((id) => code(id))),
      }),
      traceback && block(highlightTraceback(traceback)),
    ),
  );
}
