// Every action shows its consequence and its command, asks for a reason, and reports its outcome.
// The texts come from the node, which also authorises and logs the action.

import { ApiError, request } from "./api.js";
import { closeDialog, isOpen, openDialog } from "./dialog.js";
import { find, h, redraw } from "./dom.js";
import { blames, fieldError, fieldMessage } from "./field_errors.js";
import { number } from "./format.js";
import { live, refresh } from "./live.js";
import { about } from "./session.js";
import { announce } from "./toast.js";
import { button, command, footer, loaded, notice, problem, prose, remark, withValue } from "./widgets.js";

/** @import { Action, Api } from "coterie-api" */
/**
 * @typedef {object} Editor
 * @property {(error?: import("./field_errors.js").FieldError) => import("./dom.js").Content} draw
 * @property {(options: { masked: boolean }) => object} args The command is displayed with masked secrets.
 */
/**
 * @template {Action} Name
 * @typedef {object} Options
 * @property {Partial<Record<keyof Api[Name]["args"], string>>} [fields] Labels of arguments to edit.
 * @property {(args: any) => object} [finish] Turns the edited arguments into those that are sent.
 * @property {Editor} [editor] Edits arguments in place of `fields`.
 * @property {(result: Api[Name]["result"]["result"]) => void} [done]
 * @property {(result: Api[Name]["result"]["result"]) => string | false} [report] Replaces the node's message.
 * @property {(args: any) => Promise<import("./dom.js").Content>} [reread] Shows the state after a conflict.
 * @property {string} [effect] What `offer` shows in place of the general consequence.
 * @property {string} [title] Replaces the dialog's general question.
 * @property {string} [consequence] Replaces the dialog's general consequence.
 * @property {keyof Api[Name]["args"]} [keyed] The argument for an idempotency key, which the dialog chooses.
 * @property {boolean} [primary]
 */

/**
 * A button that asks for confirmation. Users who may not act do not get it.
 * @template {Action} Name
 * @param {string} label @param {Name} name @param {Api[Name]["args"]} args @param {Options<Name>} options
 */
export function actionButton(label, name, args, options = {}) {
  const props = { key: label, class: options.primary && "primary", "data-action": true };
  const open = () => confirm(label, name, args, options);
  return about().may_act && button(label, open, props);
}

/**
 * The same button, with its consequence and its command beside it.
 * @template {Action} Name
 * @param {string} label @param {Name} name @param {Api[Name]["args"]} args @param {Options<Name>} options
 */
export function offer(label, name, args, options = {}) {
  if (!about().may_act) return null;
  const { data } = preview(name, args);
  return h(
    "div.offer",
    { key: label },
    actionButton(label, name, args, options),
    h("div", {}, h("p", {}, prose(options.effect ?? data?.consequence ?? "")), data && command(data.command)),
  );
}

/** @param {Action} name @param {any} args */
export function preview(name, args, smooth = false, owner = "") {
  return live(`${name}/preview`, args, { once: true, smooth, owner });
}

/** An id that makes a request safe to send again. */
export function randomId() {
  return [...crypto.getRandomValues(new Uint8Array(12))].map((n) => n.toString(16).padStart(2, "0")).join("");
}

export function reasonField() {
  return h(
    "label",
    { key: "reason" },
    "Reason",
    h("input", { name: "reason", maxlength: 200, autocomplete: "off", placeholder: "For the audit log" }),
  );
}

/** Say why an action failed, and warn if it may have taken effect. @param {ApiError} error */
function failure(error) {
  return [
    h("div", { class: fieldError(error) && "about-field" }, problem(error)),
    error.outcome === "unknown" && remark("It may have taken effect. Check before you try again."),
  ];
}

/** An action on runs reports refusals in its result. For a single run, that is an error. @param {string[] | undefined} paths @param {any} result */
function checkNotRefused(paths, result) {
  const refusal = paths?.length === 1 && result.refused[paths[0]];
  if (refusal)
    throw new ApiError(409, { detail: refusal.message, hint: refusal.hint, outcome: refusal.outcome });
}

/**
 * Open the dialog of an action. It stays open, with all that was typed, until the action has succeeded.
 * @template {Action} Name
 * @param {string} label @param {Name} name @param {any} initial @param {Options<Name>} options
 */
export function confirm(label, name, initial, options) {
  const { fields = {}, finish = (args) => args, editor, done, title, consequence } = options;
  const key = options.keyed ? { [options.keyed]: randomId() } : {};
  let args = initial;
  /** What the fields show. They are drawn anew after a login. @type {Record<string, string>} */
  const typed = {};
  /** The arguments that keep the action to what the dialog shows. */
  let pinned = {};
  let busy = false;
  /** @type {ApiError | undefined} */
  let error;
  /** @type {import("./dom.js").Content} */
  let newState;

  /** A refusal is about what was sent, so an edit ends it. A warning that it may have had an effect stays. */
  function oninput() {
    if (error?.outcome !== "not_applied") return;
    error = undefined;
    redraw();
  }

  /** @param {SubmitEvent & { target: HTMLFormElement }} event */
  async function onsubmit(event) {
    event.preventDefault();
    if (busy || !isOpen(draw)) return;
    [busy, error] = [true, undefined];
    redraw();
    try {
      const reason = event.target.reason.value;
      const given = { ...finish(args), ...editor?.args({ masked: false }), ...pinned, ...key, reason };
      const { message, result } = await request(name, given);
      checkNotRefused(given.paths, result);
      announce(options.report?.(result) || message);
      done?.(result);
      if (isOpen(draw)) {
        closeDialog();
        find("main")?.focus({ preventScroll: true }); // The button is likely to disappear.
      }
    } catch (caught) {
      error = /** @type {ApiError} */ (caught);
      if (!isOpen(draw)) announce(`${label} failed: ${error.message}`);
      else if (error.status === 409) newState = await options.reread?.(args).catch(() => newState);
    }
    busy = false;
    refresh();
    redraw();
    if (error) find("dialog .refused, dialog footer")?.scrollIntoView({ block: "nearest" });
  }

  /** @param {[string, string | undefined]} field @param {ReturnType<typeof fieldError>} refusal */
  function input([key, text], refusal) {
    const numeric = typeof initial[key] === "number" || initial[key] === null;
    const oninput = withValue((value) => {
      typed[key] = value;
      args = { ...args, [key]: numeric ? Number(value) : value };
      if (numeric && !value) args[key] = null;
      redraw();
    });
    const props = {
      value: typed[key] ?? initial[key],
      oninput,
      spellcheck: "false",
      ...(numeric && { type: "number", step: "any" }),
      placeholder: numeric && "As in the code",
    };
    return h(
      "label",
      { key, class: blames(refusal, key) && "refused" },
      text,
      key === "value" ? h("textarea", { ...props, rows: 6 }) : h("input", props),
      fieldMessage(refusal, key),
    );
  }

  function draw() {
    const answer = preview(
      name,
      { ...finish(args), ...editor?.args({ masked: true }) },
      !!editor || args !== initial,
      "dialog",
    );
    pinned = answer.data?.pinned ?? {};
    const matches = answer.data?.pinned.expect;
    const refusal = fieldError(answer.error ?? error);
    return h(
      "form",
      { onsubmit, oninput },
      h("h2", { id: "dialog-title" }, title ?? answer.data?.title ?? label),
      refusal && answer.error
        ? failure(answer.error)
        : loaded(answer, (general) => remark(prose(consequence ?? general.consequence))),
      matches !== undefined && h("p", { key: "matches" }, h("b", {}, `${number(Number(matches))} in all.`)),
      newState && h("div", { key: "new state" }, notice("warning", newState)),
      editor?.draw(refusal),
      Object.entries(fields).map((field) => input(field, refusal)),
      reasonField(),
      answer.data && command(answer.data.command),
      error && failure(error),
      footer(
        button("Close", closeDialog),
        h(
          "button.primary",
          { disabled: !answer.data || matches === 0, "aria-disabled": busy },
          busy ? "Working…" : label,
        ),
      ),
    );
  }
  openDialog(draw);
}
