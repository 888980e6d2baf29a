// Errors: what went wrong, how often, and where in the code?

import { actionButton } from "./actions.js";
import { h } from "./dom.js";
import { count, moment, number, sum } from "./format.js";
import { live } from "./live.js";
import { address, param } from "./route.js";
import { cli } from "./session.js";
import {
  block,
  code,
  facts,
  footer,
  headline,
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
      headline(
        total
          ? `${count(groups.length, "kind")} of error occurred in the last hour.`
          : "No errors in the last hour.",
        total > 0 && `The nodes logged ${count(total, "error")}. Pick one to see its traceback. `,
        dropped > 0 && `${number(dropped)} more did not fit in memory.`,
      ),
      panel(
        "Errors, grouped",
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
export function errorTable(groups) {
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
      traceback && block(traceback),
    ),
  );
}
