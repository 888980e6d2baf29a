// The form for a value of a declared type: the arguments of a run or a call, or a signal.
// It writes JSON as text, so that no digit is rounded. The node checks the value, and says what is wrong.

import { h, redraw } from "./dom.js";
import { blames, fieldMessage } from "./field_errors.js";
import { indentJson } from "./format.js";
import { button, part } from "./widgets.js";

/** @import { FormField } from "coterie-api" */
/** @import { Content } from "./dom.js" */
/** @import { FieldError } from "./field_errors.js" */

const MASK = '"(secret)"';
const JSON_NUMBER = String.raw`-?(0|[1-9]\d*)(\.\d+)?([eE][+\-]?\d+)?`;

/** Only a field with a default is a checkbox. Otherwise the user has to choose. @param {FormField} field */
const isCheckbox = (field) => field.kind === "boolean" && !field.is_nullable && field.default !== null;
/** Show a JSON string without its quotes. @param {string} json */
const unquoted = (json) => (json.startsWith('"') ? JSON.parse(json) : json);

/** Complete a time as the filter reads it: `2027-01-31 09:00`, or only the day, is in UTC. @param {string} text */
function fullTime(text) {
  const parts = /^(\d{4}-\d\d-\d\d)(?:[T ](\d\d:\d\d)(:[\d.]+)?)? ?(Z|UTC|[+-]\d\d:?\d\d)?$/.exec(text);
  if (!parts) return text;
  const [, day, minute = "00:00", second, zone = second ? "" : "Z"] = parts;
  return `${day}T${minute}${second ?? ":00"}${zone.replace("UTC", "Z")}`;
}

/** @param {FormField} field @param {string} text */
const asText = ({ type }, text) => (type.split(" | ").includes("datetime") ? fullTime(text.trim()) : text);

/** Enter submits the form, as in a field of one line. @param {KeyboardEvent & { target: HTMLTextAreaElement }} event */
function submitOnEnter(event) {
  if (event.key !== "Enter" || event.shiftKey || event.isComposing) return;
  event.preventDefault();
  event.target.form?.requestSubmit();
}

export class TypedForm {
  /** @type {Map<FormField, string>} */
  #typed = new Map();
  /** The whole value, once the user has chosen to edit it as JSON. @type {string | undefined} */
  #json;

  /** @param {FormField} root */
  constructor(root) {
    this.root = root;
  }

  /** @param {{ masked: boolean }} options */
  toJson({ masked }) {
    return this.#json ?? this.#encode(this.root, masked) ?? "null";
  }

  /** Return undefined for a field that is left out. @param {FormField} field @param {boolean} masked @returns {string | undefined} */
  #encode(field, masked) {
    if (field.kind === "object") {
      const members = field.parts.flatMap((each) => {
        const json = this.#encode(each, masked);
        return json === undefined ? [] : `${JSON.stringify(each.name)}: ${json}`;
      });
      return `{${members.join(", ")}}`;
    }
    const text = this.#typed.get(field);
    if (text && masked && field.is_secret) return MASK;
    if (text) return field.kind === "text" ? JSON.stringify(asText(field, text)) : text;
    return field.is_required ? "null" : undefined;
  }

  /** @param {string} title @param {FieldError} [error] */
  draw(title, error) {
    /** @param {string} label @param {() => string | undefined} json */
    const switchTo = (label, json) =>
      button(
        label,
        () => {
          this.#json = json();
          redraw();
        },
        { class: "quiet" },
      );
    if (this.#json !== undefined) {
      const area = jsonArea(this.#json, (text) => (this.#json = text), { rows: 8, required: true });
      return part(
        title,
        h("label", { key: "json" }, "JSON", area),
        switchTo("Discard the JSON", () => undefined),
      );
    }
    const { root } = this;
    const inputs = root.kind === "object" ? this.#parts(root, "", error) : [this.#input(root, root.name)];
    if (!inputs.length || root.kind === "none") return null;
    return part(
      title,
      inputs,
      switchTo("Edit as JSON", () => indentJson(this.toJson({ masked: true }))),
    );
  }

  /** @param {FormField} object @param {string} prefix @param {FieldError} [error] @returns {Content[]} */
  #parts(object, prefix, error) {
    return object.parts.flatMap((field) => {
      const path = prefix + field.name;
      return field.kind === "object"
        ? this.#parts(field, `${path}.`, error)
        : [this.#input(field, path, error)];
    });
  }

  /** @param {FormField} field @param {string} path @param {FieldError} [error] */
  #input(field, path, error) {
    const required = field.is_required && !field.is_nullable;
    const star = required && h("span.error", { "aria-hidden": true }, " *");
    const type = field.type + (field.default === null ? "" : ` = ${field.default}`);
    const name = h("span", {}, path, star, " ", h("small", {}, type));
    const props = { key: `${path} ${field.kind}`, class: blames(error, path) && "refused" };
    return h("label", props, name, this.#control(field, required), fieldMessage(error, path));
  }

  /** @param {FormField} field @param {boolean} required */
  #control(field, required) {
    const value = this.#typed.get(field) ?? "";
    const set = (/** @type {string} */ text) => this.#typed.set(field, text);
    /** @param {{ target: HTMLInputElement }} event */
    function oninput({ target }) {
      set(isCheckbox(field) ? String(target.checked) : target.value);
      redraw();
    }
    if (isCheckbox(field)) {
      return h("input", { type: "checkbox", checked: (value || field.default) === "true", oninput });
    }
    if (field.kind === "choice" || field.kind === "boolean") {
      const choices = field.kind === "choice" ? field.choices : ["true", "false"];
      const options = ["", ...choices].map((json) => h("option", { value: json }, unquoted(json)));
      return h("select", { value, required, oninput }, options);
    }
    const hasDefault = field.default !== null && field.default !== "null";
    const placeholder = hasDefault ? unquoted(field.default ?? "") : field.example;
    if (field.kind === "json")
      return jsonArea(value, set, { rows: 2, required, placeholder: placeholder || "JSON" });
    // An `input` would drop the line breaks of pasted text.
    if (field.kind === "text" && !field.is_secret && /^str\b/.test(field.type))
      return h("textarea.text", {
        value,
        required,
        placeholder,
        oninput,
        onkeydown: submitOnEnter,
        rows: 1,
        spellcheck: "false",
      });
    return h("input", {
      value,
      required,
      placeholder,
      oninput,
      type: field.is_secret ? "password" : "text",
      autocomplete: field.is_secret ? "new-password" : "off",
      autocapitalize: "off",
      spellcheck: "false",
      ...(field.kind === "number" && { pattern: JSON_NUMBER, title: "A number, such as 12 or -0.5" }),
    });
  }
}

/** @param {string} value @param {(text: string) => unknown} set @param {import("./dom.js").Props} props */
function jsonArea(value, set, props) {
  /** @param {{ target: HTMLTextAreaElement }} event */
  function oninput({ target }) {
    target.setCustomValidity(jsonProblem(target.value));
    set(target.value);
    redraw();
  }
  return h("textarea", { ...props, value, oninput, spellcheck: "false" });
}

/** @param {string} text */
function jsonProblem(text) {
  try {
    if (text) JSON.parse(text);
    return "";
  } catch (error) {
    return `This is not JSON: ${/** @type {Error} */ (error).message}`;
  }
}
