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

/** Return where a finding links to. @param {Finding} finding @returns {{ view?: string, href?: string, label?: string }} */
function linkOf({ area, link, subjects }) {
  if (link) {
    const [view] = link.split("?");
    return { view, href: `#${link}`, label: `See the ${link.startsWith("runs?run=") ? "run" : view}` };
  }
  const page = addedPages().find(({ areas }) => areas?.[area]);
  const { view, label, parameter } = page ? { view: page.name, ...page.areas?.[area] } : (AREAS[area] ?? {});
  return { view, label, href: view && address(view, parameter ? { [parameter]: subjects[0] } : {}) };
}

/** Other views need it only for the numbers in the menu. */
export const diagnosis = () =>
  live("doctor", {}, currentView() === "health" ? { everyS: 3 } : { everyS: 10, later: true });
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

/** @param {Finding} finding */
function item(finding) {
  const { check, subjects, summary, consequence } = finding;
  const { href, label } = linkOf(finding);
  const [title, cause] = clauses(summary);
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
    row(href && h("a.button", { href }, label)),
  );
}
