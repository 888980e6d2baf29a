// Overview: must I do something, and who is affected?

import { h } from "./dom.js";
import { errorTable } from "./errors.js";
import { countsPanel, failuresPanel, recentFailures, runOverview, total } from "./figures.js";
import { diagnosis, findingList, needsYou, verdict } from "./findings.js";
import { count, duration, number, percent } from "./format.js";
import { live } from "./live.js";
import { isHealthy, nodesPanel } from "./nodes.js";
import { queuesPanel } from "./queues.js";
import { ratesPanel } from "./rates.js";
import { RUNNABLES } from "./run.js";
import { declares } from "./session.js";
import { headline, link, loaded, panel, problem } from "./widgets.js";

/** @import { NodeSummary, Top } from "coterie-api" */

export function overview() {
  const { data, error } = diagnosis();
  const [nodes, top] = [live("nodes", {}).data, live("top", {}).data];
  const hasRuns = declares(...RUNNABLES);
  const failures = hasRuns && recentFailures();
  // An old "Nothing needs you" must not outlive a failed check, nor stand above runs that have failed.
  let title = data ? verdict(data.findings) : "Checking the cluster…";
  if (data && failures) title = `${data.findings.some(needsYou) ? title : ""} ${failures}`.trim();
  if (error) title = "The cluster cannot be checked.";
  return [
    headline(
      h("span", { role: "status", "aria-busy": (!data && !error) || null }, title),
      nodes && top && summary(nodes, top),
      hasRuns && backlog(),
    ),
    error && error.status > 0 && problem(error),
    data && findingList(data.findings),
    hasRuns && failuresPanel(),
    hasRuns && [queuesPanel(), countsPanel()],
    nodesPanel(),
    ratesPanel(),
    panel(
      "Recent errors",
      { note: link("#errors", "All errors") },
      loaded(live("errors", {}, { everyS: 5 }), ({ groups }) => errorTable(groups.slice(0, 5))),
    ),
  ];
}

function backlog() {
  const { data } = runOverview();
  return data && ` Runs: ${total(data, "running")} running, ${total(data, "queued")} queued.`;
}

/** @param {NodeSummary[]} nodes @param {Top} top */
function summary(nodes, { kinds, totals }) {
  const healthy = nodes.filter(isHealthy).length;
  const serving = `${healthy < nodes.length ? `${healthy} of ` : ""}${count(nodes.length, "node is", "nodes are")} serving.`;
  const kind = kinds.find(({ name }) => name !== "workflow"); // Runs have a sentence of their own.
  if (!kind) return serving;
  const [red, what] = [totals[kind.name], kind.title.toLowerCase()];
  if (!red.per_s) return `${serving} There are no ${what} at the moment.`;
  const failed = red.errors_per_s ? `${percent(red.errors_per_s, red.per_s)} fail` : "none fail";
  return `${serving} Of ${number(red.per_s)} ${what} per second, ${failed}, and half finish within ${duration(red.p50_s)}.`;
}
