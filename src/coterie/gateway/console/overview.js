// Overview: must I do something, and who is affected?

import { h } from "./dom.js";
import { errorTable } from "./errors.js";
import { diagnosis, findingList, verdict } from "./findings.js";
import { count, duration, percent } from "./format.js";
import { live } from "./live.js";
import { isHealthy, nodesPanel, topologyPanel } from "./nodes.js";
import { ratesPanel } from "./rates.js";
import { headline, link, loaded, panel, problem } from "./widgets.js";

/** @import { NodeSummary, Top } from "coterie-api" */

export function overview() {
  const { data, error } = diagnosis();
  const [nodes, top] = [live("nodes", {}).data, live("top", {}).data];
  // An old "Nothing needs you" must not outlive a failed check.
  const title = error
    ? "The cluster cannot be checked."
    : data
      ? verdict(data.findings)
      : "Checking the cluster…";
  return [
    headline(
      h("span", { role: "status", "aria-busy": (!data && !error) || null }, title),
      nodes && top && summary(nodes, top),
    ),
    error && error.status > 0 && problem(error),
    data && findingList(data.findings),
    topologyPanel(),
    ratesPanel(),
    nodesPanel(),
    panel(
      "Recent errors",
      { note: link("#errors", "All errors") },
      loaded(live("errors", {}, { everyS: 5 }), ({ groups }) => errorTable(groups.slice(0, 5))),
    ),
  ];
}

/** @param {NodeSummary[]} nodes @param {Top} top */
function summary(nodes, { calls }) {
  const healthy = nodes.filter(isHealthy).length;
  const serving = `${healthy < nodes.length ? `${healthy} of ` : ""}${count(nodes.length, "node is", "nodes are")} serving.`;
  if (!calls.per_s) return `${serving} No calls are coming in.`;
  const failed = calls.errors_per_s ? `${percent(calls.errors_per_s, calls.per_s)} fail` : "none fail";
  return `${serving} Of ${count(calls.per_s, "call")} per second, ${failed}, and half finish within ${duration(calls.p50_s)}.`;
}
