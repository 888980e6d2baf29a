// A refusal of one value of a form, in plain words, so that it can stand beside its field.

import { h } from "./dom.js";
import { capitalize } from "./format.js";

/** @typedef {{ path: string, text: string }} FieldError */

/** @type {Record<string, string>} */
const TYPES = {
  int: "a whole number",
  float: "a number",
  str: "text",
  bool: "true or false",
  array: "a list, such as [1, 2]",
  object: 'an object, such as {"a": 1}',
};
/** @type {Record<string, string>} */
const BOUNDS = { ">=": "at least", ">": "more than", "<=": "at most", "<": "less than" };

/** Return the field that an error of the node blames, if any. @param {import("./api.js").ApiError} [error] @returns {FieldError | undefined} */
export function fieldError(error) {
  if (error?.fault) {
    const [reason, within = ""] = error.fault.message.split(/ - at `\$(.+)`$/);
    return { path: error.fault.parameter + within, text: inPlainWords(reason) };
  }
  const [, reason, path] = /^(?:[^`\n]*?: )?([^\n]+) - at `\$\.([^`]+)`/.exec(error?.message ?? "") ?? [];
  return path ? { path, text: inPlainWords(reason) } : undefined;
}

/** @param {string} reason */
function inPlainWords(reason) {
  if (/^(JSON is malformed|Input data was truncated)/.test(reason))
    return 'This is not JSON. Write a number as 12, and text in double quotes, as "tea".';
  const bound = /^Expected `\w+` (of length )?([<>]=?) (\S+)/.exec(reason);
  if (bound) return `${bound[1] ? "Its length" : "It"} must be ${BOUNDS[bound[2]]} ${bound[3]}.`;
  const [, types] = /^Expected `([\w |]+)`, got/.exec(reason) ?? [];
  const wanted = types?.split(" | ").flatMap((type) => (type === "null" ? [] : (TYPES[type] ?? `a ${type}`)));
  if (wanted) return `Enter ${wanted.join(" or ")}.`;
  return `${capitalize(reason).replace(/^Invalid (?:RFC3339 encoded |ISO8601 )?(\w+)(?: string)?$/, "This is not a valid $1")}.`;
}

/** Whether an error is about this field or a part of its value. @param {FieldError | undefined} error @param {string} path */
export function blames(error, path) {
  return !!error && error.path.startsWith(path) && /^($|[.[])/.test(error.path.slice(path.length));
}

/** @param {FieldError | undefined} error @param {string} path */
export function fieldMessage(error, path) {
  if (!error || !blames(error, path)) return null;
  const where = error.path === path ? "" : `${error.path}: `;
  return h("span.error", { key: "error", role: "alert" }, where + error.text);
}
