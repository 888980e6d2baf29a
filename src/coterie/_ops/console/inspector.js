// The chosen step of a run: its traceback, input, output and attempts.

import { h } from "./dom.js";
import { duration, exactMoment, moment } from "./format.js";
import { highlightError, highlightJson, highlightTraceback } from "./highlight.js";
import { runLink } from "./run_table.js";
import { askForValues } from "./session.js";
import {
  badge,
  block,
  copyButton,
  externalLink,
  facts,
  faint,
  icon,
  jsonBlock,
  padded,
  part,
  remark,
  row,
} from "./widgets.js";

/** @import { StepValues } from "coterie-api" */
/** @import { Content } from "./dom.js" */
/** @import { Step } from "./steps.js" */

/** What the node sends in place of a large value. */
export const TOO_LARGE = '"(too large to show)"';

/** @param {Step} step @param {StepValues | undefined} values @param {Content} placeholder Stands in for missing values. */
export function inspector(step, values, placeholder) {
  const { kind, number, name, error, traceback } = step;
  const title = [h("span.faint", {}, kind === "Step" ? `Step ${number}` : kind), " ", name];
  const isInputLost = values && !values.arguments && kind === "Step";
  const told = facts(factsOf(step), "strip");
  const ask = askForValues("Show values");
  return h(
    "section.panel.inspector",
    { "aria-label": "Chosen step", "data-detail": true },
    h("header", {}, row(h("h2", {}, title), badge(step.look, step.word))),
    told && padded(told),
    traceback ? tracebackPart(traceback) : error && part("Error", h("p", {}, highlightError(error))),
    valuePart("Input", values?.arguments),
    isInputLost && part("Input", remark("Unknown, because the code has changed.")),
    valuePart(kind === "Signal" ? "Value" : "Output", values?.result),
    ask ? padded(row(ask)) : placeholder,
    attempts(step),
  );
}

/** @param {string} traceback */
export function tracebackPart(traceback) {
  return part("Traceback", block(highlightTraceback(traceback)), copyButton(traceback, "the traceback"));
}

/** @param {string} title @param {string | null | undefined} json @param {number} maxLine How much fits on one line. */
export function valuePart(title, json, maxLine = 0) {
  if (!json || json === "{}") return null;
  if (json === TOO_LARGE)
    return part(title, remark("Too large to show here. The command below prints it with --json."));
  const body = json.length <= maxLine ? block(highlightJson(json)) : jsonBlock(json);
  return part(title, body, copyButton(json, title.toLowerCase()));
}

/** @param {Step} step */
function factsOf({ began, took_s, isOpen, child, child_status, has_undo, ...step }) {
  return {
    Started: began !== null && exactMoment(began),
    [isOpen ? "So far" : "Took"]: took_s !== null && duration(took_s),
    Undo: has_undo && "Declared",
    Child: child && row(runLink(child), child_status && badge(child_status)),
    "Remote run": remoteLink(step),
  };
}

/** @param {Pick<Step, "remote_run" | "remote_url">} step */
export function remoteLink({ remote_run, remote_url }) {
  const name = remote_run?.replace(/^the run /, "");
  return remote_url ? externalLink(remote_url, name) : name;
}

/** Only the first failed attempt and the latest four are stored. @param {Step} step */
function attempts({ failed_attempts, attempts: latest, look, word, error, isOpen, end }) {
  if (!failed_attempts.length) return null;
  /** @param {string} state @param {number} number @param {Content} outcome @param {number | null} at */
  const item = (state, number, outcome, at) =>
    h("li", { key: number }, icon(state), faint(number), h("span", {}, outcome), at && faint(moment(at)));
  const items = failed_attempts.map(([number, at, text], index) => {
    const skipped = number - (failed_attempts[index - 1]?.[0] ?? 0) - 1;
    return [
      skipped > 0 && h("li.faint", { key: "skipped" }, `${skipped} more, not stored`),
      item("failed", number, highlightError(text), at),
    ];
  });
  const isLatestListed = failed_attempts.some(([number]) => number >= latest);
  const outcome = !isOpen && error ? highlightError(error) : word;
  return part(
    "Attempts",
    h("ol.tries", {}, items, !isLatestListed && item(look, latest, outcome, isOpen ? null : end)),
  );
}
