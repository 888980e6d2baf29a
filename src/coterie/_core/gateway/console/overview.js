// Overview: must I do something, and who is affected?

import { h } from "./dom.js";
import { errorTable } from "./errors.js";
import { diagnosis, findingList, needsYou, verdict } from "./findings.js";
import { count, duration, percent } from "./format.js";
import { live } from "./live.js";
import { isHealthy, nodesPanel, topologyPanel } from "./nodes.js";
import { countsPanel, failuresPanel, queuesPanel, recentFailures, runCounts, total } from "./queues.js";
import { ratesPanel } from "./rates.js";
import { param } from "./route.js";
import { RUNNABLES } from "./run.js";
import { declares, hasCalls } from "./session.js";
import { headline, link, loaded, panel, problem } from "./widgets.js";

/** @import { NodeSummary, Top } from "coterie-api" */

export function overview() {
  const { data, error } = diagnosis();
  const [nodes, top] = [live("nodes", {}).data, live("top", {}).data];
  const hasRuns = declares(...RUNNABLES);
  const failures = hasRuns ? recentFailures() : null;
  const hasTopology = hasCalls() || !!param("node");
  // An old "Nothing needs you" must not outlive a failed check, nor stand above runs that have failed.
  let title = data ? verdict(data.findings) : "Checking the cluster…";
  if (data && failures?.runs.length)
    title = `${data.findings.some(needsYou) ? title : ""} ${failures.told}`.trim();
  if (error) title = "The cluster cannot be checked.";
  const runs = hasRuns && [queuesPanel(), countsPanel()];
  const cluster = hasTopology
    ? [topologyPanel(), ratesPanel(), nodesPanel(12)]
    : [nodesPanel(7), ratesPanel()];
  return [
    headline(
      h("span", { role: "status", "aria-busy": (!data && !error) || null }, title),
      nodes && top && summary(nodes, top),
      hasRuns && backlog(),
    ),
    error && error.status > 0 && problem(error),
    data && findingList(data.findings),
    hasRuns && failuresPanel(),
    hasCalls() ? [cluster, runs] : [runs, cluster],
    panel(
      "Recent errors",
      { note: link("#errors", "All errors") },
      loaded(live("errors", {}, { everyS: 5 }), ({ groups }) => errorTable(groups.slice(0, 5))),
    ),
  ];
}

function backlog() {
  const { data } = runCounts();
  return data && ` Runs: ${total(data, "running")} running, ${total(data, "due")} waiting.`;
}

/** @param {NodeSummary[]} nodes @param {Top} top */
function summary(nodes, { calls }) {
  const healthy = nodes.filter(isHealthy).length;
  const serving = `${healthy < nodes.length ? `${healthy} of ` : ""}${count(nodes.length, "node is", "nodes are")} serving.`;
  if (!hasCalls()) return serving;
  if (!calls.per_s) return `${serving} No calls are coming in.`;
  const failed = calls.errors_per_s ? `${percent(calls.errors_per_s, calls.per_s)} fail` : "none fail";
  return `${serving} Of ${count(calls.per_s, "call")} per second, ${failed}, and half finish within ${duration(calls.p50_s)}.`;
}
