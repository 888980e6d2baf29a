// The filter by which runs are listed, counted and changed. It is kept in the address, and typed in one box.

import { h } from "./dom.js";
import { list } from "./format.js";
import { live } from "./live.js";
import { here, param } from "./route.js";
import { about, askForValues } from "./session.js";
import { link, withValue } from "./widgets.js";

/** @import { CountRunsArguments as RunFilter, Status } from "coterie-api" */
/** @import { Params } from "./route.js" */

/** The conditions that are typed as `task:ingest`. */
const SIMPLE = ["status", "task", "queue", "error", "since", "until"];
const CONDITIONS = [...SIMPLE, "argument", "attribute", "search"];
/** The conditions that may be repeated. Of any other, the last one counts. @type {Record<string, string>} */
const SEPARATORS = { status: ",", argument: ",", attribute: ",", search: " " };
const PERIODS = { "": "Any time", "1h": "Last hour", "24h": "Last 24 h", "7d": "Last 7 days" };
const WORD = /(?:"(?:[^"\\]|\\.)*"|\S)+/g;
const QUOTED = /"((?:[^"\\]|\\.)*)"/g;
const PAIR = /^[\w.-]+=/;

export const hasFilter = () => CONDITIONS.some(param);
/** A filter also finds children, so it shows them unfolded. */
export const foldsChildren = () => !hasFilter() && !param("children");

/** Return the address of the first page with some conditions changed. @param {Params} changes */
export const filtered = (changes) => here({ ...changes, after: "" });
/** @param {Params} changes */
const apply = (changes) => location.assign(filtered(changes));

/** A wrong condition is passed on, because an action would touch more runs without it. @returns {RunFilter} */
export function runFilter() {
  return {
    task: param("task"),
    status: /** @type {Status[]} */ (param("status") ? param("status").split(",") : []),
    queue: param("queue"),
    error: param("error"),
    arguments: Object.fromEntries(pairs(param("argument"))),
    attributes: Object.fromEntries(pairs(param("attribute"))),
    since: param("since"),
    until: param("until"),
    search: param("search"),
  };
}

/** Say that the filter matches nothing, and what may have been meant. */
export function noMatches() {
  if (!hasFilter()) return "No runs yet.";
  const meant = live("suggest_filter", runFilter(), { once: true }).data ?? {};
  const parts = Object.entries(meant).map(([name, text]) => `${name}:${asWord(text)}`);
  return ["No run matches.", parts.length > 0 && [" Did you mean ", link(filtered(meant), list(parts)), "?"]];
}

/** Parse `customer=42, country=AT`. @param {string} text */
function pairs(text) {
  if (!text) return [];
  return text.split(/,(?=\s*[\w.-]+=)/).map((pair) => {
    const [name, ...value] = pair.split("=");
    return [name.trim(), value.join("=").trim()];
  });
}

/** @param {string} text */
const inQuotes = (text) => `"${text.replace(/["\\]/g, "\\$&")}"`;
/** @param {string} text */
const asWord = (text) => (/[\s"]/.test(text) ? inQuotes(text) : text);
/** @param {string} word */
const unquote = (word) => word.replace(QUOTED, (_, inner) => inner.replace(/\\(.)/g, "$1"));

/** Return the filter in the address as it is typed. */
export function filterText() {
  const search = param("search");
  const words = [
    ...SIMPLE.filter(param).map((name) => `${name}:${asWord(param(name))}`),
    ...pairs(param("argument")).map(([name, value]) => `${name}=${asWord(value)}`),
    ...pairs(param("attribute")).map(([name, value]) => `attribute:${name}=${asWord(value)}`),
    /[:=]/.test(search) ? inQuotes(search) : asWord(search),
  ];
  return words.filter(Boolean).join(" ");
}

/** The inverse of `filterText`. A word that is no condition is a part of an id. @param {string} text */
function parseFilter(text) {
  /** @type {Record<string, string[]>} */
  const found = Object.fromEntries(CONDITIONS.map((name) => [name, []]));
  for (const word of text.match(WORD) ?? []) {
    const [, name, value] = /^(\w+):(.+)/.exec(word) ?? [];
    if (CONDITIONS.includes(name)) found[name].push(name === "status" ? value.toLowerCase() : unquote(value));
    else found[PAIR.test(word) ? "argument" : "search"].push(unquote(word));
  }
  /** @param {[string, string[]]} condition */
  const joined = ([name, values]) => [
    name,
    name in SEPARATORS ? values.join(SEPARATORS[name]) : values.at(-1),
  ];
  return Object.fromEntries(Object.entries(found).map(joined));
}

/** The box applies on Enter, since half a condition is a wasted scan. */
export function filterBar() {
  /** @param {SubmitEvent & { target: HTMLFormElement }} event */
  function onsubmit(event) {
    event.preventDefault();
    apply(parseFilter(event.target.filter.value));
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
