// Overview: must I do something, and who is affected?

import { h } from "./dom.js";
import { errorTable } from "./errors.js";
import { diagnosis, findingList, verdict } from "./findings.js";
import { capitalize, compareNames, count, duration, list, moment, number, percent, sum } from "./format.js";
import { live } from "./live.js";
import { cursor, ratesPanel } from "./rates.js";
import { param } from "./route.js";
import { cli } from "./session.js";
import { CLIENTS, topology } from "./topology.js";
import {
  badge,
  facts,
  footer,
  headline,
  link,
  loaded,
  padded,
  panel,
  pick,
  problem,
  table,
} from "./widgets.js";

/** @import { NodeSummary, Top } from "coterie-api" */

export function overview() {
  const { data, error } = diagnosis();
  const nodes = live("nodes", {});
  const now = live("top", {}).data;
  const at = cursor();
  const top = at ? live("top", { at, window_s: 30 }, { smooth: true, once: true }).data : now;
  const title = data
    ? verdict(data.findings)
    : error
      ? "The cluster cannot be checked."
      : "Checking the cluster…";
  return [
    headline(
      h("span", { role: "status", "aria-busy": (!data && !error) || null }, title),
      nodes.data && now && summary(nodes.data, now),
    ),
    error && error.status > 0 && problem(error),
    data && findingList(data.findings),
    panel(
      "Who calls whom",
      {
        columns: 7,
        detail: true,
        note: at ? `calls at ${moment(at)}, on the nodes of now` : "calls per second, and their mean time",
      },
      loaded(nodes, (all) => [
        topology(
          all.map((node) => vertex(node, top)),
          links(all, top),
          param("node"),
        ),
        all.filter((node) => node.name === param("node")).map((node) => nodeDetail(node, links(all, top))),
      ]),
    ),
    ratesPanel(),
    panel(
      "Nodes",
      {},
      loaded(nodes, (all) => nodeTable(all, top)),
      footer(cli("status")),
    ),
    panel(
      "Recent errors",
      { note: link("#errors", "All errors") },
      loaded(live("errors", {}, { everyS: 5 }), ({ groups }) => errorTable(groups.slice(0, 5))),
    ),
  ];
}

/** @param {NodeSummary[]} nodes @param {Top} top */
function summary(nodes, { calls }) {
  const serving = `${nodes.filter(isHealthy).length} of ${count(nodes.length, "node is", "nodes are")} serving.`;
  if (!calls.per_s) return `${serving} No calls are coming in.`;
  const failed = calls.errors_per_s ? `${percent(calls.errors_per_s, calls.per_s)} fail` : "none fail";
  return `${serving} Of ${count(calls.per_s, "call")} per second, ${failed}, and half finish within ${duration(calls.p50_s)}.`;
}

/** @param {NodeSummary} node */
const isHealthy = (node) => node.answers && !node.reasons.length;
/** @param {NodeSummary} node */
const stateOf = (node) => (!node.answers ? "no answer" : isHealthy(node) ? "serving" : "not ready");
/** @param {NodeSummary} node */
export const nodeBadge = (node) => badge(isHealthy(node) ? "ok" : "pause", capitalize(stateOf(node)));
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

/** Return a link for each pair of nodes, over all services. @param {NodeSummary[]} nodes @param {Top} [top] */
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
  rows.sort((a, b) => +isHealthy(a) - +isHealthy(b) || compareNames(a.name, b.name));
  return table(rows, { key: (node) => node.name, current: param("node") }, [
    ["Node", ({ name }) => pick({ node: name }, name)],
    ["Zone", (node) => node.zone || "–", "wide"],
    ["State", nodeBadge],
    ["Leases", leases, "wrap wide"],
    ["Calls/s", ({ load }) => load && number(load.calls.per_s), "numeric"],
    ["p99", ({ load }) => duration(load?.calls.p99_s), "numeric wide"],
    ["CPU", ({ load }) => load && percent(load.cpu, 1), "numeric wide"],
    ["Memory", ({ load }) => load && `${number(load.memory_bytes / 1e6)} MB`, "numeric wide"],
    ["Started", (node) => moment(node.started), "numeric"],
  ]);
}
