// Maps: does the engine have all changes, and if not, who holds them?

import { capitalize, duration, list, moment, number, sum } from "./format.js";
import { live } from "./live.js";
import { address } from "./route.js";
import { about, cli } from "./session.js";
import {
  alarm,
  badge,
  chosenOf,
  code,
  faint,
  footer,
  heading,
  link,
  loaded,
  notFound,
  panel,
  pick,
  prose,
  remark,
  table,
} from "./widgets.js";

/** @import { MapHealth, ReplicaNode } from "coterie-api" */

const MAX_EDGES = 100;

/** @param {MapHealth} map */
const isCopied = ({ consistency }) => consistency === "eventual" || consistency === "causal";

/** @param {ReplicaNode} node */
const hasProblem = ({ state, refusal }) => state !== "up" || !!refusal;

/** @type {import("./pages.js").Page} */
export const page = {
  name: "maps",
  title: "Maps",
  draw: maps,
  areas: { maps: { label: "See the copies", parameter: "map" } },
};

function maps() {
  return loaded(live("replication", {}, { everyS: 1 }), ({ summary, detail, maps: all, nodes }) => {
    const merged = all.filter(isCopied);
    const chosen = chosenOf(merged, "map", ({ name }) => name);
    return [
      heading("Maps", {
        "With copies": merged.length,
        Undelivered: number(sum(merged, ({ undelivered }) => undelivered ?? 0)),
        "Nodes with a problem": alarm("warning", nodes.filter(hasProblem).length),
      }),
      chosen
        ? remark(summary, " ", detail)
        : remark(prose("This page shows the copies of each `EventualMap` and `CausalMap`.")),
      panel(
        "All maps",
        { note: `as ${about().node} sees them` },
        mapTable(all, chosen, nodes),
        footer(cli("maps copies")),
      ),
      chosen && [copyPanel(chosen, nodes), edgePanel(chosen)],
      !chosen && merged.length > 0 && notFound("map with copies", "map"),
    ];
  });
}

/** @param {number | null | undefined} value */
const figure = (value) => (value == null ? faint("unknown") : value ? number(value) : faint("0"));
/** @param {number | undefined} seconds */
const lag = (seconds) => (seconds ? duration(seconds) : faint("–"));

/** @param {MapHealth[]} all @param {MapHealth | undefined} chosen @param {ReplicaNode[]} nodes */
function mapTable(all, chosen, nodes) {
  /** @param {(map: MapHealth) => import("./dom.js").Content} cell @returns {typeof cell} */
  const merged = (cell) => (map) => isCopied(map) && cell(map);
  const name = merged(({ name }) => pick({ map: name }, name));
  const copied = merged(({ copies = [] }) => `on ${copies.length} of ${nodes.length} nodes`);
  const alone = nodes.filter(({ state }) => state === "cut off").map(({ name }) => name);
  const engine = alone.length ? badge("failed", `Unavailable on ${list(alone)}`) : faint("in the engine");
  return table(all, { key: ({ name }) => name, current: chosen?.name, empty: "This app has no maps." }, [
    ["Map", (map) => name(map) || link(address("state", { map: map.name }), map.name), "wrap"],
    ["Consistency", ({ consistency }) => capitalize(consistency)],
    ["Values", ({ type }) => code(type), "wrap"],
    ["Copies", (map) => copied(map) || engine, "wrap"],
    ["Keys", merged(({ keys }) => figure(keys)), "numeric"],
    ["Undelivered", merged(({ undelivered }) => figure(undelivered)), "numeric"],
    ["Waiting", merged(({ waiting_s }) => lag(waiting_s)), "numeric"],
    ["Conflicts", merged(({ conflicts }) => figure(conflicts)), "numeric"],
  ]);
}

/** @param {MapHealth} map */
function edgePanel(map) {
  const all = live("edges", {}, { everyS: 5 }).data ?? [];
  const edges = all.filter(({ sync }) => sync.some((part) => part.split("=")[0] === map.name));
  const note = `${edges.filter(({ connected }) => connected).length} of ${edges.length} connected`;
  const rows = table(
    edges.slice(0, MAX_EDGES),
    { key: (edge) => `${edge.name} ${edge.principal}`, empty: "" },
    [
      ["Edge", ({ name }) => name, "wrap"],
      [
        "State",
        ({ connected, node, problem, seen_at }) => [
          connected
            ? badge(problem ? "failed" : "done", `On ${node}`)
            : badge("paused", `Last seen ${moment(seen_at)}`),
          faint(` ${problem}`),
        ],
        "wrap",
      ],
      ["Syncs", ({ sync }) => code(sync.join(", ")), "wrap"],
      ["Bytes up", ({ bytes_sent }) => number(bytes_sent), "numeric"],
      ["Bytes down", ({ bytes_received }) => number(bytes_received), "numeric"],
    ],
  );
  return edges.length > 0 && panel("Edge nodes", { note }, rows, footer(cli("maps edges")));
}

/** @param {ReplicaNode} node */
function nodeState({ state, problem, refusal }) {
  if (state === "unreachable") return badge("failed", "Unreachable");
  if (refusal) return [badge("warning", "Failing"), ` ${refusal}`];
  if (state === "up") return badge("done", "Up");
  return [badge("failed", "Cut off"), " from the engine", problem && faint(`: ${problem}`)];
}

/** @param {MapHealth} map @param {ReplicaNode[]} nodes */
function copyPanel({ name, copies = [] }, nodes) {
  const rows = nodes.map((node) => ({ ...copies.find((copy) => copy.node === node.name), ...node }));
  return panel(
    `Copies of ${name}`,
    { detail: true, note: "every node has all keys, and the engine has the record" },
    table(rows, { key: ({ name }) => name }, [
      ["Node", ({ name }) => name],
      ["State", nodeState, "wrap"],
      ["Keys", ({ keys }) => figure(keys), "numeric"],
      ["Records behind", ({ behind }) => figure(behind), "numeric"],
      ["Undelivered", ({ undelivered }) => figure(undelivered), "numeric"],
      ["Waiting", ({ waiting_s }) => lag(waiting_s), "numeric"],
    ]),
    footer(cli("maps scan", name)),
  );
}
