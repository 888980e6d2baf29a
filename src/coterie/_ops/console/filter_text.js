// The text of the filter box, and the parameters of the address that it stands for.

import { parseJson, toJson } from "./format.js";
import { param } from "./route.js";

/** @typedef {Record<string, string | undefined>} Conditions */

/** The conditions that are typed as `task:ingest`. */
const SIMPLE = ["status", "task", "queue", "error", "since", "until"];
export const CONDITIONS = [...SIMPLE, "argument", "attribute", "search"];
/** The conditions that may be repeated. Of any other, the last one counts. */
const LISTS = ["status", "argument", "attribute"];
const WORD = /(?:"(?:[^"\\]|\\.)*"|\S)+/g;
const QUOTED = /"((?:[^"\\]|\\.)*)"/g;
const PAIR = /^([\w.-]+)=(.*?),?$/;
/** How a pasted error begins: `KeyError: `. */
const ERROR = /^[\w.]*[A-Z]\w*: /;

/** A value in the list that is empty, shortened or masked. The node cannot compare it. */
const INCOMPARABLE = /^(null|\[.*\]|\{.*\})$|…$|\(secret\)/;

/** Parse `customer=42, country=AT`. @param {string} text */
export function pairs(text) {
  if (!text) return [];
  return text.split(/,(?=\s*[\w.-]+=)/).map((pair) => {
    const [name, ...value] = pair.split("=");
    return [name.trim(), value.join("=").trim()];
  });
}

/** @param {string} text */
const inQuotes = (text) => JSON.stringify(text);
/** @param {string} text */
export const asWord = (text) => (/[\s"]|,$/.test(text) ? inQuotes(text) : text);

/** @param {string} word */
function unquote(word) {
  return word.replace(QUOTED, (quoted, inner) => {
    try {
      return JSON.parse(quoted);
    } catch {
      return inner.replace(/\\(.)/g, "$1");
    }
  });
}

/** Return the names of the arguments in a filter that cannot be compared. @param {string} argument */
export function incomparable(argument) {
  return pairs(argument).flatMap(([name, value]) => (INCOMPARABLE.test(value) ? name : []));
}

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

/** The inverse of `filterText`. What is no condition goes to `search`. @param {string} text @returns {Conditions} */
export function parseFilter(text) {
  const none = Object.fromEntries(CONDITIONS.map((name) => [name, ""]));
  if (ERROR.test(text.trim())) return { ...none, search: text.trim() };
  /** @type {Conditions} */
  const found = { ...none };
  /** @param {string} name @param {string} value */
  function add(name, value) {
    found[name] = found[name] && LISTS.includes(name) ? `${found[name]},${value}` : value;
  }
  const rest = [];
  for (const word of wordsOf(text)) {
    const [, name, value] = /^(\w+):(.+)/.exec(word) ?? [];
    if (name === "status") add(name, value.toLowerCase().replace(/,$/, ""));
    else if (CONDITIONS.includes(name)) add(name, unquote(value));
    else rest.push(word);
  }
  // Among several plain words, `a=1` is a part of a sentence.
  const isSentence = rest.filter((word) => !PAIR.test(word)).length > 1;
  if (isSentence) return { ...found, search: rest.join(" ") };
  for (const word of rest) {
    const [, name, value] = PAIR.exec(word) ?? [];
    if (name) argumentsIn(name, value).forEach((pair) => add("argument", pair));
    else add("search", unquote(word));
  }
  return found;
}

/** Split a filter. A space after a colon, or after a comma between statuses, ends no word. @param {string} text */
function wordsOf(text) {
  /** @type {string[]} */
  const words = [];
  for (const word of text.match(WORD) ?? []) {
    const last = words.at(-1) ?? "";
    const lacksValue = last.endsWith(":") && CONDITIONS.includes(last.slice(0, -1));
    const isNextStatus = /^status:.*,$/.test(last) && /^[a-z,]+$/i.test(word);
    if (lacksValue || isNextStatus) words[words.length - 1] += word;
    else words.push(word);
  }
  return words;
}

/** Read an argument as the list shows it: `order={"id":7}` is `order.id=7`. @param {string} name @param {string} text */
function argumentsIn(name, text) {
  /** @param {string} path @param {unknown} value @returns {string[]} */
  function leaves(path, value) {
    if (value === null) return [];
    if (typeof value !== "object") return [`${path}=${typeof value === "string" ? value : toJson(value)}`];
    return Object.entries(value).flatMap(([key, each]) => leaves(`${path}.${key}`, each));
  }
  try {
    const found = /^[[{]/.test(text) ? leaves(name, parseJson(text)) : [];
    if (found.length) return found;
  } catch {
    // It is text that begins with a bracket.
  }
  return [`${name}=${unquote(text).replace(/^'(.*)'$/, "$1")}`];
}

/** Return what else a filter may mean, the most likely first. @param {Conditions} filter @returns {Conditions[]} */
export function otherReadings(filter) {
  const { search = "", argument, attribute, error } = filter;
  if (!search) return argument ? otherArguments(filter, argument) : [];
  const [, task, shortId] = /^(?:(.+)\/)?…(\w+)$/.exec(search) ?? [];
  const [, name, value] = /^([\w.-]+): ?(\S+)$/.exec(search) ?? [];
  const pair = name && `${name}=${unquote(value)}`;
  const message = search.replace(/…$/, "");
  const readings = [
    shortId && { search: shortId, task: task ?? filter.task },
    !error && /^[\w.]+($|: )/.test(message) && { error: message },
    pair && !argument && { argument: pair },
    pair && !attribute && { attribute: pair },
    !error && { error: `: ${message}` },
  ];
  return readings.flatMap((each) => (each ? { ...filter, search: "", ...each } : []));
}

/** @param {Conditions} filter @param {string} argument @returns {Conditions[]} */
function otherArguments(filter, argument) {
  const leftOut = incomparable(argument);
  const rest = pairs(argument).filter(([name]) => !leftOut.includes(name));
  const readings = [
    leftOut.length > 0 && rest.length > 0 && { argument: rest.map((pair) => pair.join("=")).join(",") },
    !filter.attribute && { argument: "", attribute: argument },
  ];
  return readings.flatMap((each) => (each ? { ...filter, ...each } : []));
}
