// Maps: do the replicas agree, and if not, who has what?

import { actionButton } from "./actions.js";
import { h } from "./dom.js";
import { capitalize, duration, list, moment, number } from "./format.js";
import { live } from "./live.js";
import { address, param, setParams } from "./route.js";
import { about, cli } from "./session.js";
import {
  badge,
  button,
  code,
  faint,
  filter,
  footer,
  headline,
  link,
  loaded,
  missingNodes,
  padded,
  panel,
  pick,
  prose,
  remark,
  row,
  table,
  tabs,
} from "./widgets.js";

/** @import { ComparedKey, MapHealth, ReplicaNode } from "coterie-api" */

const MAX_COLUMNS = 5;
const MAX_EDGES = 100;

export function maps() {
  return loaded(live("replication", {}, { everyS: 1 }), ({ summary, detail, maps: all, nodes }) => {
    const merged = all.filter(({ consistency }) => consistency !== "strong");
    const chosen = merged.find(({ name }) => name === param("map")) ?? merged.at(0);
    return [
      headline(
        summary,
        chosen ? detail : prose('This page shows the replicas of `app.map(…, consistency="eventual")`.'),
      ),
      panel(
        "Maps",
        { note: `as ${about().node} sees them` },
        mapTable(all, chosen, nodes),
        footer(cli("maps")),
      ),
      chosen && [replicaPanel(chosen, nodes), edgePanel(chosen), valuePanel(chosen)],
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
  const merged = (cell) => (map) => map.consistency !== "strong" && cell(map);
  const name = merged(({ name }) => pick({ map: name, prefix: "", after: "" }, name));
  const replicas = merged(({ available = 0, wanted = 0 }) =>
    badge(available < wanted ? "fail" : "ok", `${available} of ${wanted}`),
  );
  const alone = nodes.filter(({ lost_engine }) => lost_engine).map(({ name }) => name);
  const engine = alone.length ? badge("fail", `Unavailable on ${list(alone)}`) : faint("in the engine");
  return table(all, { key: ({ name }) => name, current: chosen?.name, empty: "This app has no maps." }, [
    ["Map", (map) => name(map) || link(address("state", { map: map.name }), map.name), "wrap"],
    ["Consistency", ({ consistency }) => capitalize(consistency)],
    ["Values", ({ type }) => code(type), "wrap wide"],
    ["Replicas", (map) => replicas(map) || engine, "wrap"],
    ["Keys", merged(({ keys }) => figure(keys)), "numeric wide"],
    ["Changes behind", merged(({ behind }) => figure(behind)), "numeric wide"],
    ["Lag", merged(({ lag_s }) => lag(lag_s)), "numeric wide"],
    ["Conflicts", merged(({ conflicts }) => figure(conflicts)), "numeric wide"],
    ["Hints", merged(({ hints }) => figure(hints)), "numeric wide"],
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
            ? badge(problem ? "fail" : "ok", `On ${node}`)
            : badge("pause", `Last seen ${moment(seen_at)}`),
          faint(` ${problem}`),
        ],
        "wrap",
      ],
      ["Syncs", ({ sync }) => code(sync.join(", ")), "wrap wide"],
      ["Bytes up", ({ bytes_sent }) => number(bytes_sent), "numeric wide"],
      ["Bytes down", ({ bytes_received }) => number(bytes_received), "numeric wide"],
    ],
  );
  return edges.length > 0 && panel("Edge nodes", { note }, rows, footer(cli("edges")));
}

/** @param {ReplicaNode} node */
function nodeState({ state, silent_s, cannot_reach, lost_engine, refusal }) {
  if (state === "stopped") return badge("pause", "Stopped");
  if (state === "unreachable") return [badge("fail", "Unreachable"), faint(` for ${duration(silent_s)}`)];
  if (refusal) return [badge("need", "Failing"), ` ${refusal}`];
  const cut = lost_engine ? [...cannot_reach, "the engine"] : cannot_reach;
  return cut.length ? [badge("fail", "Cut off"), ` from ${list(cut)}`] : badge("ok", "Up");
}

/** @param {MapHealth} map @param {ReplicaNode[]} nodes */
function replicaPanel({ name, replicas, copies = [] }, nodes) {
  const rows = nodes.map((node) => ({ ...copies.find((copy) => copy.node === node.name), ...node }));
  return panel(
    `Replicas of ${name}`,
    { detail: true, note: replicas ? `each key is on ${replicas} nodes` : "every node has all keys" },
    table(rows, { key: ({ name }) => name }, [
      ["Node", ({ name }) => name],
      ["State", nodeState, "wrap"],
      ["Partitions", ({ partitions }) => (replicas ? figure(partitions) : faint("all")), "numeric wide"],
      ["Keys", ({ keys }) => figure(keys), "numeric wide"],
      ["Changes behind", ({ behind }) => figure(behind), "numeric"],
      ["Lag", ({ lag_s }) => lag(lag_s), "numeric wide"],
      [
        "Actions",
        ({ name: node, state, quarantined }) =>
          quarantined
            ? actionButton("Accept", "accept_replica", { node })
            : state !== "up" && actionButton("Forget", "forget_replica", { node }),
        "controls",
      ],
    ]),
  );
}

/** @param {MapHealth} map */
function valuePanel({ name, per_tenant }) {
  const title = `Values of ${name}`;
  if (!about().may_act) return panel(title, {}, remark("Only operators may read values."));
  const only = /** @type {"" | "different" | "conflicts"} */ (param("only"));
  const wanted = {
    name,
    only,
    prefix: param("prefix"),
    after: param("after"),
    ...(per_tenant && { tenant: param("tenant") }),
  };
  return panel(
    title,
    {
      note: tabs("only", [
        ["", "All"],
        ["different", "Different"],
        ["conflicts", "Conflicts"],
      ]),
    },
    padded(
      per_tenant && filter("tenant", "Tenant", { after: "" }),
      filter("prefix", "Key starts with", { after: "" }),
    ),
    wanted.tenant !== "" &&
      loaded(live("compare_replicas", wanted, { everyS: 1 }), ({ nodes, silent, keys, after }) => [
        table(
          keys,
          { key: ({ key }) => key, empty: after ? "No key on this page matches." : "No key matches." },
          [
            ["Key", ({ key }) => key, "wrap"],
            [
              "State",
              ({ differs, conflict }) =>
                differs
                  ? badge("heal", "Different")
                  : conflict
                    ? badge("undo", "Conflict")
                    : badge("ok", "Same"),
              "wide",
            ],
            ...valueColumns(nodes),
          ],
        ),
        missingNodes(silent),
        footer(
          cli("maps compare", name),
          wanted.after && button("First page", () => setParams({ after: "" }), { key: "first" }),
          after && button("Next page", () => setParams({ after })),
        ),
      ]),
  );
}

/**
 * A column for each node. With many nodes, one column lists the different states.
 * @param {string[]} nodes @returns {[string, (key: ComparedKey) => import("./dom.js").Content, string][]}
 */
function valueColumns(nodes) {
  if (nodes.length <= MAX_COLUMNS)
    return nodes.map((node) => [node, ({ values }) => shown(values[node]), "wrap"]);
  /** @param {ComparedKey} key */
  const variants = ({ values }) =>
    [...Map.groupBy(Object.keys(values), (node) => values[node].variant).values()].map((same) =>
      row(shown(values[same[0]]), faint(`on ${list(same)}`)),
    );
  return [["Values", variants, "wrap"]];
}

/** @param {ComparedKey["values"][string] | undefined} held */
function shown(held) {
  if (!held) return faint("not a replica");
  if (held.absent || held.value === null) return faint(held.absent ? "absent" : "encrypted or too large");
  const cut = (/** @type {string} */ text) => (text.length > 200 ? `${text.slice(0, 200)}…` : text);
  return [
    h(held.variant ? "ins" : "div", {}, code(cut(held.value))),
    held.concurrent.length > 0 && faint(`concurrent: ${list(held.concurrent.map(cut))}`),
  ];
}
