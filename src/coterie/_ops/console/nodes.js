// The nodes with their load and their leases.

import { capitalize, compareNames, count, list, moment, number, percent } from "./format.js";
import { live } from "./live.js";
import { cursor } from "./rates.js";
import { param } from "./route.js";
import { cli, hasRuns } from "./session.js";
import { badge, facts, footer, loaded, notFound, padded, panel, pick, table } from "./widgets.js";

/** @import { NodeSummary, Top } from "coterie-api" */

/**
 * Draw the members, and the dead nodes that have not been replaced.
 * @param {(nodes: NodeSummary[]) => import("./dom.js").Content} draw
 */
export function withNodes(draw) {
  return loaded(live("nodes", {}), (nodes) => draw(nodes.toSorted((a, b) => compareNames(a.name, b.name))));
}

export function loadAtCursor() {
  const at = cursor();
  return (at ? live("top", { at }, { smooth: true, once: true }) : live("top", {})).data;
}

export function nodesPanel(columns = 7) {
  const isUnknown = param("node") && live("nodes", {}).data?.every(({ name }) => name !== param("node"));
  const all = panel(
    "Nodes",
    { columns, detail: !!param("node") && !isUnknown, note: cursor() > 0 && `load at ${moment(cursor())}` },
    withNodes((nodes) => [
      nodeTable(nodes, loadAtCursor()),
      nodes.filter(({ name }) => name === param("node")).map(nodeFacts),
    ]),
    footer(cli("status")),
  );
  return [all, isUnknown && notFound("node", "node")];
}

/** @param {NodeSummary} node */
export const isHealthy = (node) => node.answers && !node.reasons.length;
/** @param {NodeSummary} node */
export function stateOf(node) {
  if (node.answers) return isHealthy(node) ? "serving" : "not ready";
  return node.state === "dead" ? "dead" : "no answer";
}
/** @param {NodeSummary} node */
const nodeBadge = (node) => badge(isHealthy(node) ? "done" : "warning", capitalize(stateOf(node)));
/** @param {NodeSummary} node @param {Top} [top] */
export const loadOf = (node, top) => top?.nodes.find(({ name }) => name === node.name);

/** @param {NodeSummary} node */
export function leases(node) {
  const kinds = [...Map.groupBy(node.leases, (lease) => lease.kind)].map(([kind, held]) =>
    kind === "election" ? `leads ${list(held.map(({ name }) => name))}` : count(held.length, kind),
  );
  return kinds.join(", ") || "no leases";
}

/** @param {NodeSummary[]} nodes @param {Top} [top] */
function nodeTable(nodes, top) {
  const rows = nodes.map((node) => ({ ...node, load: loadOf(node, top) }));
  const kind = top?.kinds.find(({ name }) => name !== "workflow");
  rows.sort((a, b) => +isHealthy(a) - +isHealthy(b));
  return table(rows, { key: (node) => node.name, current: param("node") }, [
    ["Node", ({ name }) => pick({ node: name }, name)],
    nodes.some(({ zone }) => zone) && ["Zone", (node) => node.zone || "–"],
    ["State", nodeBadge],
    nodes.some((node) => node.leases.length) && ["Leases", leases, "wrap"],
    hasRuns() && ["Runs", ({ load }) => load && number(load.totals.workflow?.pending ?? 0), "numeric"],
    !!kind && [`${kind.title}/s`, ({ load }) => load && number(load.totals[kind.name].per_s), "numeric"],
    ["CPU", ({ load }) => load && percent(load.cpu, 1), "numeric"],
    ["Memory", ({ load }) => load && `${number(load.memory_bytes / 1e6)} MB`, "numeric"],
    ["Started", (node) => moment(node.started), "numeric"],
  ]);
}

/** @param {NodeSummary} node */
export function nodeFacts(node) {
  return padded(
    facts({
      Node: `${node.name}: process ${node.pid} on ${node.host}, version ${node.version}`,
      Problem: node.error || node.reasons.join("; "),
      Holds: node.leases.map(({ kind, name }) => `${kind} ${name}`).join(", "),
    }),
  );
}
