// Services: which method is slow or failing, who calls whom, and which circuit breakers are open?

import { actionButton } from "./actions.js";
import { TypedForm } from "./form.js";
import { capitalize, duration, list, number, percent, sum } from "./format.js";
import { live } from "./live.js";
import { ratesPanel } from "./rates.js";
import { address } from "./route.js";
import { about } from "./session.js";
import { trafficPanel } from "./traffic.js";
import {
  alarm,
  badge,
  block,
  chosenOf,
  emptyPage,
  heading,
  jsonBlock,
  link,
  loaded,
  missingNodes,
  notFound,
  padded,
  panel,
  part,
  pick,
  prose,
  remark,
  row,
  table,
} from "./widgets.js";

/** @import { Breakers, CallResult, MethodInfo, Top } from "coterie-api" */

/** @type {import("./pages.js").Page} */
export const page = {
  name: "services",
  title: "Services",
  draw: services,
  areas: { services: { label: "See the methods" } },
};

function services() {
  const top = live("top", { window_s: 60 });
  const breakers = live("breakers", {});
  return loaded(live("methods", {}, { everyS: 60 }), (methods) => {
    if (!methods.length) return emptyPage("No services", prose("Declare one with `@service(app)`."));
    const chosen = chosenOf(methods, "method", ({ method }) => method);
    const rows = methods.map(({ method }) => ({
      method,
      red: top.data?.activities.method?.find(({ labels }) => labels.method === method)?.red,
    }));
    return [
      loaded(top, (data) => summary(data, breakers.data)),
      panel(
        "Methods",
        { columns: 7, note: "last minute" },
        table(rows, { key: ({ method }) => method, current: chosen?.method }, [
          ["Method", ({ method }) => pick({ method }, method), "wrap"],
          ["Calls/s", ({ red }) => number(red?.per_s ?? 0), "numeric"],
          ["Failed", ({ method, red }) => (red?.per_s ? failures(method, red) : "–"), "numeric"],
          ["Median", ({ red }) => duration(red?.p50_s), "numeric"],
          ["p99", ({ red }) => duration(red?.p99_s), "numeric"],
        ]),
      ),
      chosen ? callPanel(chosen) : notFound("method", "method"),
      trafficPanel(),
      ratesPanel(),
      panel("Circuit breakers", {}, loaded(breakers, breakerTable)),
    ];
  });
}

/** @param {string} method @param {{ per_s: number, errors_per_s: number }} red */
function failures(method, { per_s, errors_per_s }) {
  const share = percent(errors_per_s, per_s);
  return errors_per_s ? link(address("errors", { search: method }), share) : share;
}

/** @param {Breakers} [found] */
const tripped = (found) => found?.breakers.filter(({ state }) => state !== "closed") ?? [];

/** @param {Top} top @param {Breakers} [breakers] */
function summary({ activities }, breakers) {
  const methods = activities.method ?? [];
  const failing = methods.filter(({ red }) => red.errors_per_s).map(({ labels }) => labels.method);
  return heading("Services", {
    "Calls/s": number(sum(methods, ({ red }) => red.per_s)),
    "Failing methods": failing.length ? badge("failed", list(failing)) : 0,
    "Open breakers": alarm("warning", tripped(breakers).length),
  });
}

/** What was typed for the chosen method, and its last reply. @type {{ method: string, form: TypedForm, reply?: CallResult }} */
let call;

/** @param {MethodInfo} method */
function callPanel({ method, signature, doc, form, streaming }) {
  if (call?.method !== method) call = { method, form: new TypedForm(form) };
  const own = call;
  /** @type {import("./actions.js").Editor} */
  const editor = {
    draw: (error) => own.form.draw("Arguments", error),
    args: (how) => ({ arguments: own.form.toJson(how) }),
  };
  const done = (/** @type {CallResult} */ reply) => (own.reply = reply);
  return panel(
    method,
    { columns: 5, detail: true },
    padded(
      doc && remark(prose(doc)),
      block(signature),
      about().may_act && row(actionButton("Call", "call", { method }, { primary: true, editor, done })),
    ),
    own.reply &&
      part(
        streaming ? "First items" : "Reply",
        own.reply.values.map(jsonBlock),
        badge("done", duration(own.reply.took_s)),
      ),
  );
}

/** @param {Breakers} found */
function breakerTable(found) {
  const empty = "All breakers are closed, so calls go to every node.";
  return [
    table(tripped(found), { key: ({ node, method, peer }) => `${node} ${method} ${peer}`, empty }, [
      ["Method", ({ method }) => method, "wrap"],
      ["From", ({ node }) => node],
      ["To", ({ peer }) => peer],
      ["State", ({ state }) => badge("paused", capitalize(state.replace("_", " ")))],
    ]),
    missingNodes(found.silent),
  ];
}
