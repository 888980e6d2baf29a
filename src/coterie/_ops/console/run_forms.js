// The dialogs that start a run and that send a signal.

import { confirm, randomId } from "./actions.js";
import { request } from "./api.js";
import { h, redraw } from "./dom.js";
import { TypedForm } from "./form.js";
import { nameOfRun } from "./format.js";
import { param, runAddress } from "./route.js";
import { about } from "./session.js";
import { announce } from "./toast.js";
import { button, icon, prose, remark, withValue } from "./widgets.js";

/** @import { Form, RunAction, RunForms } from "coterie-api" */

/** Several forms, of which the user chooses one. Each keeps what was typed into it. */
class FormChoice {
  /** @param {Form[]} forms @param {string} preferred */
  constructor(forms, preferred) {
    this.options = forms.map((each) => ({ ...each, form: new TypedForm(each.value) }));
    this.chosen = this.options.find(({ name }) => name === preferred) ?? this.options[0];
  }

  /** @param {string} label @param {string} title @param {import("./field_errors.js").FieldError} [error] */
  draw(label, title, error) {
    const { name, doc, form } = this.chosen;
    const onchange = withValue((value) => {
      this.chosen = this.options.find((each) => each.name === value) ?? this.chosen;
      redraw();
    });
    const options = this.options.map((each) => h("option", { value: each.name }, each.name));
    return [
      h("label", { key: label }, label, h("select", { value: name, onchange }, options)),
      h("div.stack", { key: name }, doc && remark(prose(doc)), form.draw(title, error)),
    ];
  }
}

/**
 * A button that reads the forms when it is pressed, so that they fit the code that is running now.
 * @param {import("./dom.js").Content} label @param {(forms: RunForms) => void} open @param {boolean} primary
 */
function formButton(label, open, primary) {
  const onclick = () => request("run_forms", {}).then(open, (error) => announce(error.message));
  return about().may_act && button(label, onclick, { class: primary && "primary", "data-action": true });
}

export const startButton = () => formButton([icon("plus"), "Start run"], openStart, false);

/** A line without a value is passed on, so that the node refuses it. @param {string} text */
function attributesIn(text) {
  const lines = text.split("\n").filter((line) => line.trim());
  const pairs = lines.map((line) => line.split("="));
  return Object.fromEntries(pairs.map(([name, ...value]) => [name.trim(), value.join("=").trim()]));
}

/** @param {RunForms} forms */
function openStart({ starts }) {
  if (!starts.length) return announce("This app has no task that can be started from here.");
  const choice = new FormChoice(starts, param("task") || nameOfRun(param("run")).task);
  // The id is chosen here, so that sending the form again cannot start a second run.
  const generatedId = randomId();
  const typed = { id: "", key: "", attributes: "" };
  /** @param {keyof typeof typed} name @param {string} label @param {string} placeholder */
  function field(name, label, placeholder, required = false) {
    const oninput = withValue((text) => {
      typed[name] = text;
      redraw();
    });
    const element = name === "attributes" ? "textarea" : "input";
    return h(
      "label",
      { key: name },
      label,
      h(element, { value: typed[name], oninput, placeholder, required, autocomplete: "off" }),
    );
  }
  /** @type {import("./actions.js").Editor} */
  const editor = {
    draw: (error) => [
      choice.draw("Task", "Arguments", error),
      field("id", "Run id", "Random"),
      choice.chosen.takes_key &&
        field(
          "key",
          "Key in its queue",
          choice.chosen.needs_key ? "Required" : "None",
          choice.chosen.needs_key,
        ),
      field("attributes", "Attributes", "name=value, one on each line"),
    ],
    args: (how) => ({
      name: choice.chosen.name,
      arguments: choice.chosen.form.toJson(how),
      id: typed.id.trim() || generatedId,
      key: choice.chosen.takes_key ? typed.key : "",
      attributes: attributesIn(typed.attributes),
    }),
  };
  confirm(
    "Start",
    "start_run",
    {},
    { editor, title: "Start a run", done: ({ run }) => location.assign(runAddress(run)) },
  );
}

/** @param {string} run @param {RunAction[]} awaited Its waits for signals. @param {boolean} primary */
export function signalButton(run, awaited, primary) {
  /** @param {RunForms} forms */
  function open({ signals }) {
    const waitFor = (/** @type {string} */ name) => awaited.find(({ signal }) => signal === name)?.wait;
    const forms = signals.filter(({ name }) => waitFor(name));
    if (!forms.length) return announce("This run waits for an update, which only code can send.");
    const choice = new FormChoice(forms, "");
    /** @type {import("./actions.js").Editor} */
    const editor = {
      draw: (error) => choice.draw("Signal", "Value", error),
      args: (how) => ({
        name: choice.chosen.name,
        value: choice.chosen.form.toJson(how),
        wait: waitFor(choice.chosen.name),
      }),
    };
    confirm("Send", "signal_runs", { paths: [run] }, { editor, title: `Send a signal to ${run}` });
  }
  return formButton("Send signal", open, primary);
}
