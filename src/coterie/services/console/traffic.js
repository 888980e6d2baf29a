// The panel "Who calls whom": the calls between nodes, which topology.js draws.

import { duration, moment, number, sum } from "./format.js";
import { live } from "./live.js";
import { isHealthy, leases, loadAtCursor, loadOf, nodeFacts, stateOf, withNodes } from "./nodes.js";
import { cursor } from "./rates.js";
import { param } from "./route.js";
import { CLIENTS, topology } from "./topology.js";
import { panel, table } from "./widgets.js";

/** @import { NodeSummary, PeerCalls, Top } from "coterie-api" */

export function trafficPanel() {
  const [top, at] = [loadAtCursor(), cursor()];
  const edges =
    (at ? live("topology", { at }, { smooth: true, once: true }) : live("topology", {})).data ?? [];
  const note = cursor()
    ? `calls at ${moment(cursor())}; nodes and leases as they are now`
    : "calls per second, and their mean time";
  return panel(
    "Who calls whom",
    { columns: 7, detail: !!param("node"), note },
    withNodes((nodes) => {
      const chosen = nodes.find(({ name }) => name === param("node"));
      const all = links(nodes, edges, top);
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

/** @param {NodeSummary} node @param {Top} [top] */
function vertex(node, top) {
  const calls = loadOf(node, top)?.totals.method;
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
 * @param {NodeSummary[]} nodes @param {PeerCalls[]} edges @param {Top} [top]
 */
function links(nodes, edges, top) {
  /** @type {Map<string, import("./topology.js").Link>} */
  const found = new Map();
  for (const [key, pair] of Map.groupBy(edges, (edge) => `${edge.caller} ${edge.callee}`)) {
    const perS = sum(pair, (edge) => edge.per_s);
    const latencyS = sum(pair, (edge) => edge.per_s * (edge.latency_s ?? 0)) / perS || null;
    if (perS) found.set(key, { from: pair[0].caller, to: pair[0].callee, perS, latencyS, cut: false });
  }
  for (const { name: to, totals } of top?.nodes ?? []) {
    const perS = (totals.method?.per_s ?? 0) - sum(edges, (edge) => (edge.callee === to ? edge.per_s : 0));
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
    nodeFacts(node),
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
