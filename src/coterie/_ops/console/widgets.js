// The parts that all views are made of.

import { h } from "./dom.js";
import { highlightJson } from "./highlight.js";
import { capitalize, indentJson, list, number } from "./format.js";
import { here, param, setParams } from "./route.js";
import { announce } from "./toast.js";

/** @import { Content, Props } from "./dom.js" */
/** @import { Answer } from "./live.js" */
/** @import { Params } from "./route.js" */
/** @template T @typedef {[heading: string, cell: (row: T) => Content, classes?: string]} Column */
/**
 * The name of a symbol in `index.html`, and of the class that gives it its colour.
 * @typedef {import("coterie-api").Status | "undone" | "paused" | "warning"} State
 */

/** @param {string} name */
export function icon(name) {
  return h("svg.icon", { class: name, "aria-hidden": true }, h("use", { href: `#icon-${name}` }));
}

/** A state is always a shape, a colour and a word. @param {State} state @param {Content} word */
export function badge(state, word = capitalize(state)) {
  return h("span.badge", { class: state }, icon(state), word);
}

/** A number that stands out unless it is zero. @param {State} state @param {number} n */
export const alarm = (state, n) => (n ? badge(state, number(n)) : 0);

/** @param {Content[]} content */
export const tag = (...content) => h("span.tag", {}, content);

/** The top of a page: its name, and its key figures by label. @param {string} title @param {Record<string, Content>} figures */
export function heading(title, figures = {}) {
  return h("div.heading", {}, h("h1", {}, title), facts(figures, "figures"));
}

/** A box in the colour of a state. @param {State} state @param {Content[]} content */
export const notice = (state, ...content) => h("div.notice", { class: state }, content);

/** Stands in for a page that has nothing to show. @param {Content} title @param {Content[]} detail */
export function emptyPage(title, ...detail) {
  return h("div.empty", {}, h("h1", {}, title), h("p", {}, detail));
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
/** One line, which is cut. The pointer shows all of `title`. @param {Content} content @param {string | null} [title] */
export const line = (content, title) => h("div.line", { title }, content);
/** @param {Content} text */
export const block = (text) => h("pre", { tabindex: 0 }, text);
/** The API sends the app's values as JSON text, or null if it withholds them. @param {string | null} text */
export const jsonBlock = (text) =>
  text === null ? remark("This value is too large to show.") : block(highlightJson(indentJson(text)));
/** @param {string} href @param {Content} label */
export const link = (href, label) => h("a", { href }, label);
/** A link to another site, which opens in a new tab. @param {string} href @param {Content} label */
export const externalLink = (href, label, props = {}) =>
  h("a", { href, target: "_blank", rel: "noreferrer", ...props }, label, icon("external"));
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
  return h("p.problem", { role: "alert" }, icon("failed"), h("span", {}, prose(capitalize(error.message))));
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
  return silent.length > 0 && remark(`This is incomplete: ${list(silent)} did not respond.`);
}

/** @param {string} text @param {string} what Names the text for screen readers. */
export function copyButton(text, what) {
  async function copy() {
    try {
      await navigator.clipboard.writeText(text);
      announce("Copied.");
    } catch {
      announce("The browser does not allow copying here. Select the text instead.");
    }
  }
  return button("Copy", copy, { class: "quiet", "aria-label": `Copy ${what}` });
}

/** A shell command with a button that copies it. @param {string} text */
export function command(text) {
  const words = text.split(/( +)/).map((word) => (word.startsWith("--") ? h("span.option", {}, word) : word));
  return h("div.command", {}, code(words), copyButton(text, "the command"));
}

/**
 * Labelled values: one below the other, or side by side as a `strip` or as `figures`. Empty ones are left out.
 * @param {Record<string, Content>} values @param {"list" | "strip" | "figures"} layout
 */
export function facts(values, layout = "list") {
  const given = Object.entries(values).filter(([, value]) => value || value === 0);
  const items = given.map(([key, value]) => h("div", { key }, h("dt", {}, key), h("dd", {}, value)));
  return items.length > 0 && h("dl", { class: layout }, items);
}

/** A part of a panel, under a small heading. @param {string} title @param {Content} body @param {Content} [note] */
export function part(title, body, note) {
  return h("div.part", { key: title }, h("div.row", {}, h("h3", {}, title), note), body);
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
 * lines, and `controls` shows the heading to screen readers only. On phones, each row becomes a card.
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
    const cells = columns.map(([label, cell, classes]) =>
      h("td", { class: classes, "data-label": label }, cell(each)),
    );
    return h("tr", { key: key(each), "aria-current": key(each) === current || null }, cells);
  });
  return h(
    "div.scroll",
    { tabindex: 0 },
    h("table", {}, h("thead", {}, h("tr", {}, head)), h("tbody", {}, body)),
  );
}

/**
 * Return the item that a parameter of the address names, or without one the `usual` item. Never another one.
 * @template T @param {T[]} items @param {string} parameter @param {(item: T) => string} nameOf
 * @returns {T | undefined}
 */
export function chosenOf(items, parameter, nameOf, usual = items.at(0)) {
  return param(parameter) ? items.find((item) => nameOf(item) === param(parameter)) : usual;
}

/** What stands in place of the details if `chosenOf` finds nothing. @param {string} kind @param {string} parameter */
export function notFound(kind, parameter) {
  return panel("Not found", { detail: true }, remark(`There is no ${kind} `, code(param(parameter)), "."));
}
