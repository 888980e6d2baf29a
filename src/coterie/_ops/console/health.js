// Health: must I do something, and how busy are the nodes?

import { failedRecently } from "./figures.js";
import { diagnosis, findingList, isUrgent } from "./findings.js";
import { duration, number, percent } from "./format.js";
import { live } from "./live.js";
import { isHealthy, nodesPanel } from "./nodes.js";
import { ratesPanel } from "./rates.js";
import { hasRuns } from "./session.js";
import { alarm, badge, heading, loaded } from "./widgets.js";

export function health() {
  const answer = diagnosis();
  return [
    heading("Health", {
      ...verdict(answer),
      "Nodes serving": serving(),
      "Runs failed in the last hour": hasRuns() && failedRecently(),
      ...load(),
    }),
    loaded(answer, ({ findings }) => findingList(findings)),
    nodesPanel(),
    ratesPanel(),
  ];
}

/** @param {ReturnType<typeof diagnosis>} answer */
function verdict({ data, error }) {
  if (error) return { Problems: badge("warning", "Unknown") }; // An old "None" must not outlive a failed check.
  if (!data) return {};
  const urgent = data.findings.filter(isUrgent).length;
  const isCritical = data.findings.some(({ urgency }) => urgency === "critical");
  return {
    Problems: alarm(isCritical ? "failed" : "warning", urgent) || badge("done", "None"),
    Recovering: alarm("retrying", data.findings.length - urgent) || null,
  };
}

function serving() {
  const nodes = live("nodes", {}).data;
  return nodes && `${nodes.filter(isHealthy).length} of ${nodes.length}`;
}

/** The rate of the first kind of work other than runs, such as calls. */
function load() {
  const top = live("top", {}).data;
  const kind = top?.kinds.find(({ name }) => name !== "workflow");
  if (!top || !kind) return {};
  const { per_s, errors_per_s, p50_s } = top.totals[kind.name];
  return {
    [`${kind.title}/s`]: number(per_s),
    [`${kind.title} failed`]: per_s > 0 && percent(errors_per_s, per_s),
    "Median time": per_s > 0 && duration(p50_s),
  };
}
