// A form to call a method, built from the JSON Schema of its arguments.

import { actionButton, preview } from "./actions.js";
import { find, h, redraw } from "./dom.js";
import { duration } from "./format.js";
import { about } from "./session.js";
import { badge, command, faint, jsonBlock, padded, panel, prose, remark, row, withValue } from "./widgets.js";

/** @import { MethodInfo, CallResult } from "coterie-api" */
/** @typedef {Record<string, any>} Schema */
/** @typedef {{ name: string, path: string, schema: Schema, required: boolean, parts?: Field[] }} Field */

const MAX_DEPTH = 3;
/** @type {{ method: string, typed: Map<string, string>, reply?: CallResult }} */
let form = { method: "", typed: new Map() };

/** @param {MethodInfo} method */
export function callPanel({ method, doc, schema, streaming }) {
  if (form.method !== method) form = { method, typed: new Map() };
  const own = form;
  const fields = fieldsOf(schema, schema, []);
  const args = { method, arguments: argumentsOf(fields) };
  const line = about().may_act && preview("call", args, true).data?.command;
  const done = (/** @type {CallResult} */ reply) => (own.reply = reply);
  return panel(
    `Call ${method}`,
    { columns: 5, detail: true },
    padded(
      doc && remark(prose(doc)),
      about().may_act ? fields.map(input) : remark("Only operators may call methods from here."),
      line && command(line),
      row(actionButton("Call", "call", args, { primary: true, done })),
      own.reply && [
        badge("ok", `${streaming ? "First items" : "Last reply"}, after ${duration(own.reply.took_s)}`),
        own.reply.values.map(jsonBlock),
      ],
    ),
  );
}

/** @param {Schema} schema @param {Schema} root @returns {Schema} */
function resolve(schema, root) {
  /** @type {string[] | undefined} */
  const path = schema.$ref?.split("/").slice(1);
  return { ...path?.reduce((found, name) => found?.[name], root), ...schema };
}

/**
 * Required objects get a field for each part.
 * @param {Schema} object @param {Schema} root @param {string[]} parents @returns {Field[]}
 */
function fieldsOf(object, root, parents) {
  const { properties = {}, required: names = [] } = resolve(object, root);
  return Object.keys(properties).map((name) => {
    const [schema, path, required] = [
      resolve(properties[name], root),
      [...parents, name],
      names.includes(name),
    ];
    const nested = required && schema.properties && path.length < MAX_DEPTH;
    return {
      name,
      path: path.join("."),
      schema,
      required,
      parts: nested ? fieldsOf(schema, root, path) : undefined,
    };
  });
}

/** Whether the user types plain text, as opposed to JSON. @param {Schema} schema @returns {boolean} */
function isText({ type, enum: values, anyOf }) {
  return (
    anyOf?.every((/** @type {Schema} */ each) => each.type === "null" || isText(each)) ??
    (type ?? typeof values?.[0]) === "string"
  );
}

/**
 * Return JSON text. The node checks it, and says what is wrong with it.
 * @param {Field[]} fields @returns {string}
 */
function argumentsOf(fields) {
  const members = fields.flatMap(({ name, path, schema, required, parts }) => {
    const text = form.typed.get(path) ?? "";
    const json = parts
      ? argumentsOf(parts)
      : isText(schema) && (text || required)
        ? JSON.stringify(text)
        : text;
    return json ? `${JSON.stringify(name)}: ${json}` : [];
  });
  return `{${members.join(", ")}}`;
}

/** @param {Field} field @returns {import("./dom.js").Content} */
function input({ path, schema, required, parts }) {
  if (parts) return parts.map(input);
  const oninput = withValue((text) => {
    form.typed.set(path, text);
    redraw();
  });
  /** @param {KeyboardEvent} event */
  function onkeydown(event) {
    if (event.key !== "Enter") return;
    event.preventDefault();
    find("[data-detail] [data-action]")?.click();
  }
  const props = { value: form.typed.get(path) ?? "", oninput };
  const options = schema.type === "boolean" ? [true, false] : schema.enum;
  const type = isText(schema)
    ? (schema.format ?? "text")
    : /integer|number|boolean/.test(schema.type)
      ? schema.type
      : "JSON";
  return h(
    "label",
    { key: path },
    h("span", {}, path, " ", faint(type, !required && ", optional")),
    options
      ? h(
          "select",
          props,
          ["", ...options].map((option) => h("option", {}, String(option))),
        )
      : h("input", {
          ...props,
          onkeydown,
          autocapitalize: "off",
          placeholder: isText(schema) ? schema.default : JSON.stringify(schema.default),
        }),
  );
}
