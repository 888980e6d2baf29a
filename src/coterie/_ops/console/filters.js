// The filter by which runs are listed, counted and changed. It is kept in the address, and typed in one box.

import { request } from "./api.js";
import { h } from "./dom.js";
import {
  asWord,
  CONDITIONS,
  filterText,
  incomparable,
  otherReadings,
  pairs,
  parseFilter,
} from "./filter_text.js";
import { list } from "./format.js";
import { live } from "./live.js";
import { here, param } from "./route.js";
import { about, askForValues } from "./session.js";
import { link, withValue } from "./widgets.js";

/** @import { CountRunsArguments as RunFilter, Status } from "coterie-api" */
/** @import { Conditions } from "./filter_text.js" */
/** @import { Params } from "./route.js" */

const PERIODS = { "": "Any time", "1h": "Last hour", "24h": "Last 24 h", "7d": "Last 7 days" };

export const hasFilter = () => CONDITIONS.some(param);
/** A filter also finds children, so it shows them unfolded. */
export const foldsChildren = () => !hasFilter() && !param("children");

/** Return the address of the first page with some conditions changed. @param {Params} changes */
export const filtered = (changes) => here({ ...changes, after: "" });
/** @param {Params} changes */
const apply = (changes) => location.assign(filtered(changes));

/** A wrong condition is passed on, because an action would touch more runs without it. @returns {RunFilter} */
export function runFilter(valueOf = param) {
  return {
    task: valueOf("task"),
    status: /** @type {Status[]} */ (valueOf("status") ? valueOf("status").split(",") : []),
    queue: valueOf("queue"),
    error: valueOf("error"),
    arguments: Object.fromEntries(pairs(valueOf("argument"))),
    attributes: Object.fromEntries(pairs(valueOf("attribute"))),
    since: valueOf("since"),
    until: valueOf("until"),
    search: valueOf("search"),
  };
}

/** Say that the filter matches nothing, and what may have been meant. */
export function noMatches() {
  if (!hasFilter()) return "No runs yet.";
  const filter = Object.fromEntries(CONDITIONS.map((name) => [name, param(name)]));
  const asError = otherReadings(filter).find(({ error }) => error !== filter.error);
  const leftOut = incomparable(filter.argument);
  return [
    "No run matches.",
    suggestion(filter) || (asError && suggestion(asError)),
    leftOut.length > 0 && ` An empty, shortened or masked value cannot be compared: ${list(leftOut)}.`,
  ];
}

/** @param {Conditions} conditions */
function suggestion(conditions) {
  const meant = live("suggest_filter", asFilter(conditions), { once: true }).data ?? {};
  const parts = Object.entries(meant).map(([name, text]) => `${name}:${asWord(text)}`);
  return (
    parts.length > 0 && [" Did you mean ", link(filtered({ ...conditions, ...meant }), list(parts)), "?"]
  );
}

/** @param {Conditions} conditions */
const asFilter = (conditions) => runFilter((name) => conditions[name] ?? "");

/** Apply a typed filter. If it finds nothing, but another reading of it does, that takes its place. @param {string} text */
async function search(text) {
  const filter = parseFilter(text);
  apply(filter);
  const shown = location.hash;
  const others = otherReadings(filter).filter(({ argument }) => !argument || about().may_act);
  if (!others.length || (await findsRuns(filter))) return;
  for (const reading of others) {
    const meant = (await findsRuns(reading)) ? reading : await withLineBreaks(reading);
    if (location.hash !== shown) return;
    if (meant) return location.replace(filtered(meant));
  }
}

/** Return the filter for an error of several lines that was pasted as one, if there is any. @param {Conditions} conditions */
async function withLineBreaks(conditions) {
  if (!conditions.error?.includes(" ")) return undefined;
  const { error } = await request("suggest_filter", asFilter(conditions)).catch(() => ({ error: "" }));
  return error?.replace(/\s+/g, " ") === conditions.error ? { ...conditions, error } : undefined;
}

/** @param {Conditions} conditions */
function findsRuns(conditions) {
  return request("list_runs", { ...asFilter(conditions), limit: 1 }).then(
    ({ runs }) => runs.length > 0,
    () => false,
  );
}

/** The box applies on Enter, since half a condition is a wasted scan. */
export function filterBar() {
  /** @param {SubmitEvent & { target: HTMLFormElement }} event */
  function onsubmit(event) {
    event.preventDefault();
    search(event.target.filter.value);
  }
  const examples = ["id", "task:ingest", about().may_act && "customer=42", "error:KeyError", "queue:mail"];
  const box = h("input", {
    type: "search",
    name: "filter",
    "aria-label": "Filter",
    placeholder: `Filter: ${examples.filter(Boolean).join(", ")}`,
    title: "Also status:failed, attribute:plan=pro, since:2h and until:2027-01-31. Quote text with spaces.",
    value: filterText(),
    oninput: withValue((text) => !text && hasFilter() && apply(parseFilter(""))),
    autocomplete: "off",
    spellcheck: "false",
  });
  const since = param("since");
  const children = { "": "Children folded", shown: "All runs" };
  return h(
    "form.filter",
    { role: "search", onsubmit },
    box,
    select(
      "Time",
      "since",
      Object.hasOwn(PERIODS, since) ? PERIODS : { ...PERIODS, [since]: `Since ${since}` },
    ),
    !hasFilter() && select("Children", "children", children),
    askForValues("Show arguments"),
  );
}

/** @param {string} label @param {string} name @param {Record<string, string>} options */
function select(label, name, options) {
  const onchange = withValue((value) => apply({ [name]: value }));
  return h(
    "select",
    { key: name, "aria-label": label, value: param(name), onchange },
    Object.entries(options).map(([value, text]) => h("option", { key: value, value }, text)),
  );
}
