// The parts that all views are made of.

import { h } from "./dom.js";
import { capitalize, indentJson, list } from "./format.js";
import { here, param, setParams } from "./route.js";
import { announce } from "./toast.js";

/** @import { Content, Props } from "./dom.js" */
/** @import { Answer } from "./live.js" */
/** @import { Params } from "./route.js" */
/** @template T @typedef {[heading: string, cell: (row: T) => Content, classes?: string]} Column */
/** @typedef {"need" | "heal" | "ok" | "fail" | "dot" | "wait" | "undo" | "pause"} Icon */

/**
 * A state is always a shape and a word. Only "need" has a colour.
 * @param {Icon} icon @param {Content} word
 */
export function badge(icon, word) {
  const shape = h("svg.icon", { "aria-hidden": true }, h("use", { href: `#icon-${icon}` }));
  return h("span.badge", { class: icon === "need" && "need" }, shape, word);
}

/** The sentence that answers a view's question. @param {Content} title @param {Content[]} detail */
export function headline(title, ...detail) {
  return h("div.headline", {}, h("h1", {}, title), h("p", {}, detail));
}

/**
 * `columns` is the width in twelfths. A `detail` panel is scrolled into view when the user picks a row.
 * @param {string} title @param {{ columns?: number, note?: Content, detail?: boolean }} options
 * @param {Content[]} body
 */
export function panel(title, { columns = 12, note, detail }, ...body) {
  const header = h("header", {}, h("h2", {}, title), note && h("div.note", {}, note));
  const props = { key: title, class: `span-${columns}`, "aria-label": title, "data-detail": detail };
  return h("section.panel", props, header, body);
}

/** @param {Content[]} content */
export const padded = (...content) => h("div.padded", {}, content);
/** @param {Content[]} content */
export const row = (...content) => h("div.row", {}, content);
/** @param {Content[]} content */
export const footer = (...content) => h("footer.row", {}, content);
/** @param {Content[]} content */
export const remark = (...content) => h("p.remark", {}, content);
/** @param {Content[]} content */
export const faint = (...content) => h("span.faint", {}, content);
/** @param {Content} text */
export const code = (text) => h("code", {}, text);
/** At most two lines. The pointer shows all of `title`. @param {Content} content @param {string} title */
export const clamped = (content, title) => h("div.clamped", { title }, content);
/** @param {string} text */
export const block = (text) => h("pre", { tabindex: 0 }, text);
/** The API sends the app's values as JSON text, or null if it withholds them. @param {string | null} text */
export const jsonBlock = (text) =>
  text === null ? remark("This value is too large to show.") : block(indentJson(text));
/** @param {string} href @param {Content} label */
export const link = (href, label) => h("a", { href }, label);
/** A link that opens a row's details. @param {Params} changes @param {Content} label */
export const pick = (changes, label) => h("a.pick", { href: here(changes) }, label);

/** @param {Content} label @param {() => unknown} onclick @param {Props} props */
export function button(label, onclick, props = {}) {
  return h("button", { type: "button", onclick, ...props }, label);
}

/** Show what a message has in `backticks` as code. @param {string} text */
export function prose(text) {
  return text.split("`").map((part, index) => (index % 2 ? code(part) : part));
}

/** @param {Error} error */
export function problem(error) {
  return h(
    "p.problem",
    { role: "alert" },
    badge("fail", ""),
    h("span", {}, prose(capitalize(error.message))),
  );
}

/**
 * Draw an answer, or say why there is none.
 * @template T @param {Answer<T>} answer @param {(data: T) => Content} draw @returns {Content}
 */
export function loaded({ data, error }, draw) {
  // A lost connection has a banner of its own.
  if (data !== undefined) return [error && error.status > 0 && problem(error), draw(data)];
  return error ? problem(error) : h("p.remark", { "aria-busy": true }, "Loading…");
}

/** @param {string[]} silent */
export function missingNodes(silent) {
  return silent.length > 0 && remark(`This is incomplete: ${list(silent)} did not answer.`);
}

/** A shell command with a button that copies it. @param {string} text */
export function command(text) {
  async function copy() {
    try {
      await navigator.clipboard.writeText(text);
      announce("Copied the command.");
    } catch {
      announce("The browser does not allow copying here. Select the command instead.");
    }
  }
  const words = text.split(/( +)/).map((word) => (word.startsWith("--") ? h("span.option", {}, word) : word));
  return h("div.command", {}, code(words), button("Copy", copy, { "aria-label": `Copy ${text}` }));
}

/** Labelled values. Empty ones are left out. @param {Record<string, Content>} values */
export function facts(values) {
  const given = Object.entries(values).filter(([, value]) => value || value === 0);
  return h(
    "dl",
    {},
    given.map(([key, value]) => [h("dt", { key }, key), h("dd", { key }, value)]),
  );
}

/** @param {(value: string) => void} handle @returns {(event: { target: HTMLInputElement }) => void} */
export const withValue = (handle) => (event) => handle(event.target.value);

/**
 * A search box for a parameter of the address.
 * @param {string} name @param {string} label @param {Params} reset
 */
export function filter(name, label, reset = {}) {
  const oninput = withValue((value) => setParams({ ...reset, [name]: value }));
  return h("input", { type: "search", "aria-label": label, placeholder: label, value: param(name), oninput });
}

/** Buttons that choose the value of a parameter. @param {string} name @param {[string, Content][]} options */
export function tabs(name, options) {
  return h(
    "div.tabs",
    {},
    options.map(([key, label]) =>
      button(label, () => setParams({ [name]: key }), { key, "aria-pressed": param(name) === key }),
    ),
  );
}

/** @param {number} part @param {number} whole */
export function meter(part, whole) {
  return h(
    "span.meter",
    {},
    h("i", { style: { width: `${whole && Math.min(100, (100 * part) / whole)}%` } }),
  );
}

/**
 * A column is a heading, a function that draws a cell, and classes: `numeric` aligns right, `wrap` breaks
 * lines, `wide` is left out on phones, and `controls` shows the heading to screen readers only.
 * @template T
 * @param {T[]} rows
 * @param {{ key: (row: T) => string | number, current?: string, empty?: Content }} options
 * @param {(Column<T> | false)[]} wanted
 */
export function table(rows, { key, current, empty }, wanted) {
  if (!rows.length) return empty && remark(empty);
  const columns = wanted.filter((column) => column !== false);
  const head = columns.map(([heading, , classes]) => h("th", { class: classes }, h("span", {}, heading)));
  const body = rows.map((each) => {
    const cells = columns.map(([, cell, classes]) => h("td", { class: classes }, cell(each)));
    return h("tr", { key: key(each), "aria-current": key(each) === current || null }, cells);
  });
  return h(
    "div.scroll",
    { tabindex: 0 },
    h("table", {}, h("thead", {}, h("tr", {}, head)), h("tbody", {}, body)),
  );
}
