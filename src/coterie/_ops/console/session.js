// The app that this console belongs to, and the form to log in to it.

import { credentials } from "./api.js";
import { h, redraw } from "./dom.js";
import { quote } from "./format.js";
import { live, refresh } from "./live.js";
import { button, command, problem, prose, remark, row } from "./widgets.js";

/** @import { About } from "coterie-api" */

let hasAskedForValues = false;

/** Views are drawn only once this has been answered. */
export function about() {
  return /** @type {About} */ (live("about", {}).data);
}

/** Whether the program has something of one of these kinds, such as "task". @param {string[]} kinds */
export function declares(...kinds) {
  return kinds.some((kind) => about().declares.includes(kind));
}

/** Whether the program has tasks or workflows. */
export const hasRuns = () => declares("task", "workflow");

/** Whether to show the values of runs. With logins each look is logged, so the user has to ask for it. */
export function showsValues() {
  return about().may_act && (!about().principal || hasAskedForValues);
}

/** @param {string} label */
export function askForValues(label) {
  function ask() {
    hasAskedForValues = true;
    redraw();
  }
  return about().may_act && !showsValues() && button(label, ask);
}

/** What stands in place of stored values unless `showsValues`. @param {string} what */
export function withheld(what) {
  return remark(askForValues("Show values") || `Only operators may read ${what}.`);
}

/** Show a command for this app. @param {string} name @param {string[]} args */
export function cli(name, ...args) {
  const dashes = args.some((each) => each.startsWith("-")) ? ["--"] : [];
  return suggested([`coterie ${name} TARGET`, ...dashes, ...args.map(quote)].join(" "));
}

/** Show a command with `TARGET` as this app's operators type it. @param {string} text */
export function suggested(text) {
  const { launcher, target } = about();
  if (launcher && text.startsWith("coterie ")) return command(`${launcher} ${text.replace(" TARGET", "")}`);
  return command(text.replace("TARGET", () => quote(target)));
}

/** @param {import("./api.js").ApiError} error */
export function loginPage(error) {
  /** @param {SubmitEvent & { target: HTMLFormElement }} event */
  function onsubmit(event) {
    event.preventDefault();
    credentials.token = event.target.token.value.trim();
    refresh();
  }
  return h(
    "main.login",
    {},
    h("h1", {}, error.status === 401 ? "Log in to see the console." : "You may not use this console."),
    remark(
      prose("Open the link that `--console` has printed, or get a new one with "),
      prose("`coterie security login APP NAME --role coterie-operator`."),
    ),
    h(
      "form",
      { onsubmit },
      h(
        "label",
        {},
        "Token or API key",
        h("input", { name: "token", type: "password", required: true, pattern: "[ -~]+" }),
      ),
      row(h("button.primary", {}, "Log in")),
    ),
    (credentials.token || error.status !== 401) && problem(error),
  );
}
