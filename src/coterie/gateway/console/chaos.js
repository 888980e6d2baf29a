// Chaos, for development only: does the cluster heal?

import { actionButton } from "./actions.js";
import { diagnosis, findingList } from "./findings.js";
import { capitalize, duration, list, moment } from "./format.js";
import { live } from "./live.js";
import { nodeBadge, topologyPanel, withNodes } from "./nodes.js";
import { ratesPanel } from "./rates.js";
import { about } from "./session.js";
import { badge, faint, headline, loaded, panel, prose, table } from "./widgets.js";

/** @import { Fault, NodeSummary } from "coterie-api" */

const FOR_S = 30;
const fields = { for_s: "Seconds until it ends" };

export function chaos() {
  if (!about().chaos)
    return headline(
      "Chaos is turned off.",
      prose("To break a development cluster, start it with `coterie up --chaos`."),
    );
  const faults = live("faults", {});
  const active = faults.data?.some((fault) => fault.active);
  return [
    headline(
      "Break something, and watch the cluster heal.",
      "This is for development only. Every fault ends by itself.",
    ),
    withNodes((nodes) => [nodePanel(nodes, faults.data ?? []), networkPanel(nodes)]),
    topologyPanel(),
    ratesPanel(),
    panel("Faults", { note: active && actionButton("Heal all", "heal", {}) }, loaded(faults, faultTable)),

    findingList(diagnosis().data?.findings.filter(({ area }) => area === "nodes") ?? []),
  ];
}

/** @param {NodeSummary[]} nodes @param {Fault[]} faults */
function nodePanel(nodes, faults) {
  return panel(
    "Nodes",
    { columns: 7 },
    table(nodes, { key: ({ name }) => name }, [
      ["Node", ({ name }) => [name, name === about().node && faint(" serves this page")], "wrap"],
      ["State", nodeBadge],
      ["Started", ({ started }) => moment(started), "numeric wide"],
      [
        "Actions",
        ({ name: node }) => [
          faults.some((fault) => fault.active && fault.kind === "pause" && fault.nodes.includes(node))
            ? actionButton("Wake", "heal", { node })
            : actionButton("Pause", "pause_node", { node, for_s: FOR_S }, { fields }),
          actionButton("Kill", "kill_node", { node }),
        ],
        "controls",
      ],
    ]),
  );
}

/** @param {NodeSummary[]} nodes */
function networkPanel(nodes) {
  const zones = new Set(nodes.filter(({ zone }) => zone).map(({ zone }) => `zone:${zone}`));
  const link = { other: "The other side: a node, zone:NAME, or empty for all others", ...fields };
  return panel(
    "Network",
    { columns: 5 },
    table([...zones, ...nodes.map(({ name }) => name)], { key: (side) => side }, [
      ["Links of", (side) => side.replace(":", " ")],
      [
        "Actions",
        (side) => [
          actionButton(
            "Slow down",
            "slow_link",
            { side, delay_s: 0.2, for_s: FOR_S },
            { fields: { delay_s: "Delay in seconds", ...link } },
          ),
          actionButton("Partition", "partition", { side, for_s: FOR_S }, { fields: link }),
        ],
        "controls",
      ],
    ]),
  );
}

/** @param {Fault[]} faults */
function faultTable(faults) {
  return table(
    faults.toSorted((a, b) => b.began - a.began),
    { key: ({ began }) => began, empty: "Nothing has been broken yet." },
    [
      ["Time", ({ began }) => moment(began)],
      [
        "Fault",
        ({ kind, nodes, others, delay_s }) => [
          `${capitalize(kind)} ${list(nodes)}`,
          others.length > 0 && ` ↔ ${list(others)}`,
          !!delay_s && ` by ${duration(delay_s)}`,
        ],
        "wrap",
      ],
      [
        "State",
        ({ active, until }) => (active ? badge("wait", `Until ${moment(until)}`) : badge("ok", "Over")),
      ],
    ],
  );
}
