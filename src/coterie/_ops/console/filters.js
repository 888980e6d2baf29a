// The filter by which runs are listed, counted and changed. It is kept in the address.

import { h } from "./dom.js";
import { capitalize, list } from "./format.js";
import { live } from "./live.js";
import { here, param, setParams } from "./route.js";
import { about } from "./session.js";
import { filter, link, withValue } from "./widgets.js";

/** @import { CountRunsArguments as RunFilter, Status } from "coterie-api" */

const PLACEHOLDERS = {
  task: "name",
  queue: "name",
  error: "Type: text",
  argument: "name=value, …",
  attribute: "name=value, …",
  since: "2h, or UTC time",
  until: "2027-01-31T09:00",
};

export const hasFilter = () => ["status", "search", ...Object.keys(PLACEHOLDERS)].some(param);

/** A wrong condition is passed on, because an action would touch more runs without it. @returns {RunFilter} */
export function runFilter() {
  return {
    task: param("task"),
    status: /** @type {Status[]} */ (param("status") ? param("status").split(",") : []),
    queue: param("queue"),
    error: param("error"),
    arguments: pairs(param("argument")),
    attributes: pairs(param("attribute")),
    since: param("since"),
    until: param("until"),
    search: param("search"),
  };
}

/** Say that the filter matches nothing, and what may have been meant. */
export function noMatches() {
  const meant = live("suggest_filter", runFilter(), { once: true }).data ?? {};
  const parts = Object.entries(meant).map(([name, text]) => `${name} “${text}”`);
  return ["No run matches.", parts.length > 0 && [" Did you mean ", link(here(meant), list(parts)), "?"]];
}

/** Parse `customer=42, country=AT`. @param {string} text */
function pairs(text) {
  if (!text) return {};
  const entries = text.split(/,(?=\s*[\w.-]+=)/).map((pair) => {
    const [name, ...value] = pair.split("=");
    return [name.trim(), value.join("=").trim()];
  });
  return Object.fromEntries(entries);
}

/** A field applies when it is left, or on Enter, since half a condition is a wasted scan. */
export function filterFields() {
  const fields = Object.entries(PLACEHOLDERS).map(([name, placeholder]) => {
    if (name === "argument" && !about().may_act) return null;
    if (param("run") && !param(name)) return null; // There is little room beside a run.
    const onchange = withValue((value) => setParams({ [name]: value.trim() }));
    const input = h("input", { value: param(name), placeholder, onchange, spellcheck: "false" });
    return h("label", { key: name }, h("span.faint", {}, capitalize(name)), input);
  });
  const search = h("label", {}, h("span.faint", {}, "Search"), filter("search", "Search by id"));
  return h("div.fields", {}, search, fields);
}
