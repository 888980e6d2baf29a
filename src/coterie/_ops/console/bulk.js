// An action on all runs that match a filter. It is sent in chunks, so it shows progress and can be continued.

import { preview, reasonField } from "./actions.js";
import { ApiError, request } from "./api.js";
import { closeDialog, isOpen, openDialog } from "./dialog.js";
import { find, h, redraw } from "./dom.js";
import { count, number } from "./format.js";
import { refresh } from "./live.js";
import { about } from "./session.js";
import { announce } from "./toast.js";
import {
  button,
  command,
  facts,
  footer,
  loaded,
  meter,
  problem,
  prose,
  remark,
  withValue,
} from "./widgets.js";

/** @import { ForkRunsArguments } from "coterie-api" */

const CHUNK = 200;
const MAX_REFUSALS = 5;
const MAX_NOTES = 5;
const VERBS = /** @type {const} */ ({
  Retry: { name: "retry_runs", done: "Retried" },
  Fork: { name: "fork_runs", done: "Forked" },
  Cancel: { name: "cancel_runs", done: "Cancelled" },
  Delete: { name: "delete_runs", done: "Deleted" },
});
export const FORK_FIELDS = { from_step: "From step (empty for the first)" };

/** @param {string} label @param {keyof typeof VERBS} verb @param {ForkRunsArguments} selection */
export function bulkButton(label, verb, selection) {
  const open = () => openDialog(new BulkAction(verb, selection).draw);
  return about().may_act && button(label, open, { key: verb, "data-action": true });
}

class BulkAction {
  /** @type {"asking" | "working" | "stopping" | "stopped" | "finished"} */
  state = "asking";
  /** @type {ApiError | undefined} */
  error;
  /** Whether a chunk may have changed runs that are not counted here. */
  inDoubt = false;
  reason = "";
  total = 0;
  /** The arguments that keep the action to the runs that the question has counted. */
  pinned = {};
  changed = 0;
  unchanged = 0;
  refused = 0;
  /** @type {[string, string][]} */
  refusals = [];
  /** @type {string[]} */
  notes = [];

  /** @param {keyof typeof VERBS} verb @param {ForkRunsArguments} selection */
  constructor(verb, selection) {
    this.verb = verb;
    this.name = VERBS[verb].name;
    this.selection = selection;
  }

  /** Send chunks until the last one, an error or a stop. Only the user ever repeats a chunk. */
  async work() {
    this.state = "working";
    this.error = undefined;
    let after = this.selection.after ?? "";
    try {
      do {
        redraw();
        after = await this.send(after);
      } while (after && this.state === "working" && isOpen(this.draw));
      this.state = after ? "stopped" : "finished";
    } catch (caught) {
      this.error = /** @type {ApiError} */ (caught);
      this.inDoubt ||= this.error.outcome === "unknown";
      const matchesMore = this.error.status === 409 && !after && !this.inDoubt;
      this.state = matchesMore ? "asking" : "stopped";
    }
    if (after) this.selection = { ...this.selection, after };
    this.report();
    refresh();
  }

  /** Change one chunk, and return the cursor for the next. @param {string} after */
  async send(after) {
    const expect = this.total - this.visited();
    const args = { ...this.selection, ...this.pinned, expect, after, limit: CHUNK, reason: this.reason };
    const { result } = await request(this.name, args);
    this.changed += result.changed.length;
    this.unchanged += result.left.length;
    for (const [path, { message }] of Object.entries(result.refused)) {
      this.refused += 1;
      if (this.refused <= MAX_REFUSALS) this.refusals.push([path, message]);
    }
    this.notes = [...new Set([...this.notes, ...result.notes])].slice(0, MAX_NOTES);
    return this.visited() < this.total ? result.after : "";
  }

  visited() {
    return this.changed + this.unchanged + this.refused;
  }

  report() {
    if (this.state !== "finished" || this.refused || this.notes.length) return openDialog(this.draw);
    announce(this.summary());
    if (!isOpen(this.draw)) return;
    closeDialog();
    find("main")?.focus({ preventScroll: true });
  }

  summary() {
    const parts = [
      `${VERBS[this.verb].done} ${this.inDoubt ? "at least " : ""}${count(this.changed, "run")}`,
    ];
    if (this.unchanged) parts.push(`${number(this.unchanged)} unchanged`);
    parts.push(`${number(this.refused)} refused`);
    return `${parts.join("; ")}.`;
  }

  draw = () => {
    const answer = preview(this.name, this.selection);
    if (this.state === "asking") {
      this.total = answer.data?.count ?? 0;
      this.pinned = answer.data?.pinned ?? {};
    }
    const isCounted = this.state !== "asking" || answer.data;
    const title = isCounted ? `${this.verb} ${count(this.total, "run")}` : this.verb;
    /** @param {SubmitEvent & { target: HTMLFormElement }} event */
    const onsubmit = (event) => {
      event.preventDefault();
      if (this.state === "asking") this.reason = event.target.reason.value;
      if (this.state === "asking" || this.state === "stopped") this.work();
    };
    return h(
      "form",
      { onsubmit },
      h("h2", { id: "dialog-title" }, title, this.state === "asking" && "?"),
      this.state === "asking" ? this.question(answer) : this.progress(),
      this.state !== "finished" && answer.data && command(answer.data.command),
      footer(this.buttons(title)),
    );
  };

  /** @param {ReturnType<typeof preview>} answer */
  question(answer) {
    const oninput = withValue((from_step) => {
      this.selection = { ...this.selection, from_step };
      redraw();
    });
    return [
      loaded(answer, ({ consequence }) => h("p", {}, prose(consequence))),
      this.verb === "Fork" && h("label", { key: "step" }, FORK_FIELDS.from_step, h("input", { oninput })),
      reasonField(),
      this.error && problem(this.error),
    ];
  }

  progress() {
    return [
      meter(this.visited(), this.total),
      h("p", { role: "status" }, this.state === "stopped" && "Interrupted. ", this.summary()),
      this.refused > 0 && facts(Object.fromEntries(this.refusals)),
      this.notes.map((note) => remark(prose(note))),
      this.error && problem(this.error),
      this.error?.outcome === "unknown" &&
        remark(
          `Up to ${CHUNK} more runs may have been changed. If you continue, only those that are retrying or parked again can be changed twice.`,
        ),
    ];
  }

  /** @param {string} title */
  buttons(title) {
    const close = button("Close", closeDialog, { key: "close" });
    if (this.state === "asking") return [close, h("button.primary", { disabled: !this.total }, title)];
    if (this.state === "stopped") return [close, h("button.primary", {}, "Continue")];
    if (this.state === "finished") return close;
    const stop = () => {
      this.state = "stopping";
      redraw();
    };
    return [
      button("Stop", stop, { disabled: this.state === "stopping" }),
      h("button.primary", { key: "busy", disabled: true }, "Working…"),
    ];
  }
}
