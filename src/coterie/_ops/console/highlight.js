// Colours for JSON, errors and tracebacks. Each function only splits its text into elements.

import { h } from "./dom.js";
import { capitalize } from "./format.js";

const JSON_TOKEN = /("(?:[^"\\]|\\.)*":?|-?\d[\d.eE+-]*|\b(?:true|false|null)\b)/;
const ERROR = /^([A-Za-z_][\w.]*)(?:: (.*))?$/s;
const STOPPED_AT_STEP = /^the (?:step '(.+?)' [^:]*:|body raised) (.*)/s;
/** They would point at the wrong place once a line is wrapped. */
const CARETS = /^ +[~^]+$/;
const FRAME = /^\s*File "(.+)", line (\d+)(?:, in (.*))?$/;

/** @param {string} text */
export function highlightJson(text) {
  return text.split(JSON_TOKEN).map((token, index) => {
    if (index % 2 === 0) return token;
    if (token.endsWith(":")) return h("span.key", {}, token);
    if (token === '"(secret)"') return h("span.masked", {}, token);
    return h(token.startsWith('"') ? "span.string" : "span.literal", {}, token);
  });
}

/** Shorten the sentence that says why a run is parked to its error, and the step if it names one. @param {string} reason */
export function splitReason(reason) {
  const [, step, error] = STOPPED_AT_STEP.exec(reason) ?? [];
  return { step, error: error ?? capitalize(reason) };
}

/** Show `KeyError: 'vat'` with its type set apart. Other text stays as it is. @param {string} text */
export function highlightError(text) {
  const [, type, message] = ERROR.exec(text) ?? [];
  return type ? [h("b.error", {}, type, message && ":"), message && ` ${message}`] : text;
}

/** Dim the locations in a traceback, and mark the frame that has raised the error. @param {string} text */
export function highlightTraceback(text) {
  const lines = text
    .trimEnd()
    .split("\n")
    .filter((line) => !CARETS.test(line));
  const first = lines.findLastIndex((line) => FRAME.test(line));
  const end = lines.findIndex((line, index) => index > first && !line.startsWith(" "));
  const shown = lines.map((line, index) => {
    const [, file, number, name] = FRAME.exec(line) ?? [];
    if (file)
      return h(
        "span.frame",
        { title: file },
        `${file.split("/").slice(-2).join("/")}:${number}`,
        name && ` in ${name}`,
        "\n",
      );
    if (first >= 0 && index === end) return [highlightError(line), "\n"];
    return `${line.replace(/^ {2}(?= )/, "")}\n`;
  });
  if (first < 0 || end < 0) return shown;
  return [shown.slice(0, first), h("mark", {}, shown.slice(first, end)), shown.slice(end)];
}
