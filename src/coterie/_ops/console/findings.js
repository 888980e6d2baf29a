// What `coterie doctor` finds, with a way from each finding to its remedy.

import { h } from "./dom.js";
import { live } from "./live.js";
import { addedPages } from "./pages.js";
import { address, currentView } from "./route.js";
import { suggested } from "./session.js";
import { badge, prose, remark, row } from "./widgets.js";

/** @import { Finding } from "coterie-api" */

/** @type {Record<string, import("./pages.js").Area & { view: string }>} */
const AREAS = {
  workflows: { view: "runs", label: "See the run", parameter: "run" },
  locks: { view: "state", label: "See the locks" },
  state: { view: "state", label: "See the maps" },
  schedules: { view: "schedules", label: "See the schedule", parameter: "schedule" },
  errors: { view: "errors", label: "See the error", parameter: "id" },
};

const BADGES = {
  critical: badge("failed", "Critical"),
  warning: badge("warning", "Warning"),
  healing: badge("retrying", "Recovering"),
};

/** Return where a finding links to. @param {Finding} finding @returns {Partial<(typeof AREAS)[string]>} */
function linkOf({ area, check }) {
  if (["queue_paused", "all_paused"].includes(check)) return { view: "queues", label: "See the queues" };
  const page = addedPages().find(({ areas }) => areas?.[area]);
  return page ? { view: page.name, ...page.areas?.[area] } : (AREAS[area] ?? {});
}

/** Other views need it only for the numbers in the menu. */
export const diagnosis = () =>
  live("doctor", {}, { everyS: currentView() === "health" ? 3 : 10, later: true });
/** @param {Finding} finding */
export const isUrgent = (finding) => finding.urgency !== "healing";
/** @param {Finding} finding */
export const viewOf = (finding) => linkOf(finding).view ?? "health";

/** @param {Finding[]} findings */
export function findingList(findings) {
  return (
    findings.length > 0 && h("ol.panel", { "aria-label": "Findings, most urgent first" }, findings.map(item))
  );
}

/** A summary may end in a long error message, so its first clause is set apart. @param {string} summary */
const clauses = (summary) => /^(.*?)(?:[.:] |\.?$)(.*)/s.exec(summary)?.slice(1) ?? [];

/** Return the filter for a finding about runs. @param {Finding} finding */
function runsOf({ check, subjects }) {
  if (["runs_failing", "runs_unresolved"].includes(check)) return { status: "failed", task: subjects[0] };
  if (check === "parked_workflows") return { status: "parked" };
  return null;
}

/** @param {Finding} finding */
function item(finding) {
  const { check, subjects, summary, consequence } = finding;
  const { view, label, parameter } = linkOf(finding);
  const [title, cause] = clauses(summary);
  const runs = runsOf(finding);
  const target = runs ?? { status: "", ...(parameter && { [parameter]: subjects[0] }) };
  return h(
    "li.finding",
    { key: `${check} ${subjects[0]}` },
    BADGES[finding.urgency],
    h(
      "div.stack",
      {},
      h("h2", {}, prose(title), "."),
      cause && h("p", {}, prose(cause.replace(/^the /, "The "))),
      remark(prose(consequence)),
      finding.symptoms.map((each) => remark("Symptom: ", prose(clauses(each.summary)[0]), ".")),
      finding.command && suggested(finding.command),
    ),
    row(view && h("a.button", { href: address(view, target) }, runs ? "See the runs" : label)),
  );
}
