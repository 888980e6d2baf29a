// The nodes with their load and their leases, as a picture and as a table.

import { capitalize, compareNames, count, duration, list, moment, number, percent, sum } from "./format.js";
import { live } from "./live.js";
import { cursor } from "./rates.js";
import { param } from "./route.js";
import { RUNNABLES } from "./run.js";
import { about, cli, declares, hasCalls } from "./session.js";
import { CLIENTS, topology } from "./topology.js";
import { badge, facts, footer, loaded, padded, panel, pick, table } from "./widgets.js";

/** @import { NodeSummary, Top } from "coterie-api" */

const REMEMBER_S = 120;
/** @type {Map<string, { node: NodeSummary, time: number }>} */
const seen = new Map();

/**
 * Draw the members, and the nodes that were members a moment ago: a dead node should not just vanish.
 * @param {(nodes: NodeSummary[]) => import("./dom.js").Content} draw
 */
function withNodes(draw) {
  return loaded(live("nodes", {}), (members) => {
    const now = about().time;
    for (const node of members) seen.set(node.name, { node, time: now });
    for (const [name, { time }] of seen) if (now - time > REMEMBER_S) seen.delete(name);
    const gone = {
      state: "gone",
      answers: false,
      error: "It is no longer a member.",
      leases: [],
      suspected_by: [],
    };
    const nodes = [...seen.values()].map(({ node }) =>
      members.includes(node) ? node : { ...node, ...gone },
    );
    return draw(nodes.sort((a, b) => compareNames(a.name, b.name)));
  });
}

function loadAtCursor() {
  const at = cursor();
  return (at ? live("top", { at }, { smooth: true, once: true }) : live("top", {})).data;
}

export function topologyPanel() {
  const top = loadAtCursor();
  const note = cursor()
    ? `calls at ${moment(cursor())}; nodes and leases as they are now`
    : "calls per second, and their mean time";
  return panel(
    "Who calls whom",
    { columns: 7, detail: true, note },
    withNodes((nodes) => {
      const chosen = nodes.find(({ name }) => name === param("node"));
      const all = links(nodes, top);
      return [
        topology(
          nodes.map((node) => vertex(node, top)),
          all,
          chosen?.name ?? "",
        ),
        chosen && nodeDetail(chosen, all),
      ];
    }),
  );
}

/** @param {number} columns */
export function nodesPanel(columns) {
  return panel(
    "Nodes",
    { columns, note: cursor() > 0 && `load at ${moment(cursor())}` },
    withNodes((nodes) => nodeTable(nodes, loadAtCursor())),
    footer(cli("status")),
  );
}

/** @param {NodeSummary} node */
export const isHealthy = (node) => node.answers && !node.reasons.length;
/** @param {NodeSummary} node */
function stateOf(node) {
  if (node.answers) return isHealthy(node) ? "serving" : "not ready";
  return node.state === "gone" ? "gone" : "no answer";
}
/** @param {NodeSummary} node */
const nodeBadge = (node) => badge(isHealthy(node) ? "ok" : "pause", capitalize(stateOf(node)));
/** @param {NodeSummary} node @param {Top} [top] */
const loadOf = (node, top) => top?.nodes.find(({ name }) => name === node.name);

/** @param {NodeSummary} node */
function leases(node) {
  const kinds = [...Map.groupBy(node.leases, (lease) => lease.kind)].map(([kind, held]) =>
    kind === "election" ? `leads ${list(held.map(({ name }) => name))}` : count(held.length, kind),
  );
  return kinds.join(", ") || "no leases";
}

/** @param {NodeSummary} node @param {Top} [top] */
function vertex(node, top) {
  const calls = loadOf(node, top)?.calls;
  const load = calls?.per_s
    ? `${number(calls.per_s)}/s, p99 ${duration(calls.p99_s)}`
    : calls
      ? "idle"
      : "serving";
  return {
    name: node.name,
    zone: node.zone,
    healthy: isHealthy(node),
    lines: [isHealthy(node) ? load : stateOf(node), leases(node)],
  };
}

/**
 * Return a link for each pair of nodes, over all services.
 * @param {NodeSummary[]} nodes @param {Top} [top]
 */
function links(nodes, top) {
  /** @type {Map<string, import("./topology.js").Link>} */
  const found = new Map();
  for (const [key, edges] of Map.groupBy(top?.edges ?? [], (edge) => `${edge.caller} ${edge.callee}`)) {
    const perS = sum(edges, (edge) => edge.per_s);
    const latencyS = sum(edges, (edge) => edge.per_s * (edge.latency_s ?? 0)) / perS || null;
    if (perS) found.set(key, { from: edges[0].caller, to: edges[0].callee, perS, latencyS, cut: false });
  }
  for (const { name: to, calls } of top?.nodes ?? []) {
    const perS = calls.per_s - sum(top?.edges ?? [], (edge) => (edge.callee === to ? edge.per_s : 0));
    if (perS > 0.01) found.set(to, { from: CLIENTS, to, perS, latencyS: null, cut: false });
  }
  for (const { name: to, suspected_by } of cursor() ? [] : nodes) {
    for (const from of suspected_by)
      found.set(`${from} ${to}`, { from, to, perS: 0, latencyS: null, cut: true });
  }
  return [...found.values()];
}

/** @param {NodeSummary} node @param {ReturnType<typeof links>} all */
function nodeDetail(node, all) {
  return [
    padded(
      facts({
        Node: `${node.name}: process ${node.pid} on ${node.host}, version ${node.version}`,
        Problem: node.error || node.reasons.join("; "),
        Holds: node.leases.map(({ kind, name }) => `${kind} ${name}`).join(", "),
      }),
    ),
    table(
      all.filter(({ from, to }) => [from, to].includes(node.name)),
      { key: ({ from, to }) => `${from} ${to}` },
      [
        ["From", (each) => each.from],
        ["To", (each) => each.to],
        ["Calls/s", (each) => (each.cut ? "no answer" : number(each.perS)), "numeric"],
        ["Mean", (each) => duration(each.latencyS), "numeric"],
      ],
    ),
  ];
}

/** @param {NodeSummary[]} nodes @param {Top} [top] */
function nodeTable(nodes, top) {
  const rows = nodes.map((node) => ({ ...node, load: loadOf(node, top) }));
  rows.sort((a, b) => +isHealthy(a) - +isHealthy(b));
  return table(rows, { key: (node) => node.name, current: param("node") }, [
    ["Node", ({ name }) => pick({ node: name }, name)],
    nodes.some(({ zone }) => zone) && ["Zone", (node) => node.zone || "–", "wide"],
    ["State", nodeBadge],
    nodes.some((node) => node.leases.length) && ["Leases", leases, "wrap wide"],
    declares(...RUNNABLES) && [
      "Runs",
      ({ load }) => load && number(load.runs),
      hasCalls() ? "numeric wide" : "numeric",
    ],
    hasCalls() && ["Calls/s", ({ load }) => load && number(load.calls.per_s), "numeric"],
    hasCalls() && ["p99", ({ load }) => duration(load?.calls.p99_s), "numeric wide"],
    ["CPU", ({ load }) => load && percent(load.cpu, 1), "numeric wide"],
    ["Memory", ({ load }) => load && `${number(load.memory_bytes / 1e6)} MB`, "numeric wide"],
    ["Started", (node) => moment(node.started), "numeric"],
  ]);
}
