// Services: which method is slow or failing, who calls whom, and which circuit breakers are open?

import { callPanel } from "./call.js";
import { capitalize, count, duration, list, number, percent } from "./format.js";
import { live } from "./live.js";
import { ratesPanel } from "./rates.js";
import { param } from "./route.js";
import { trafficPanel } from "./traffic.js";
import { badge, headline, loaded, missingNodes, panel, pick, prose, table } from "./widgets.js";

/** @import { Breakers, Top } from "coterie-api" */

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
    if (!methods.length)
      return headline("This app has no services.", prose("Declare one with `@service(app)`."));
    const chosen = methods.find(({ method }) => method === param("method")) ?? methods[0];
    const rows = methods.map(({ method }) => ({
      method,
      red: top.data?.activities.method?.find(({ labels }) => labels.method === method)?.red,
    }));
    return [
      loaded(top, (data) => story(data, breakers.data)),
      panel(
        "Methods",
        { columns: 7, note: "last minute" },
        table(rows, { key: ({ method }) => method, current: chosen.method }, [
          ["Method", ({ method }) => pick({ method }, method), "wrap"],
          ["Calls/s", ({ red }) => number(red?.per_s ?? 0), "numeric"],
          ["Failed", ({ red }) => (red?.per_s ? percent(red.errors_per_s, red.per_s) : "–"), "numeric"],
          ["Median", ({ red }) => duration(red?.p50_s), "numeric wide"],
          ["p99", ({ red }) => duration(red?.p99_s), "numeric"],
        ]),
      ),
      callPanel(chosen),
      trafficPanel(),
      ratesPanel(),
      panel("Circuit breakers", {}, loaded(breakers, breakerTable)),
    ];
  });
}

/** @param {Breakers} [found] */
const tripped = (found) => found?.breakers.filter(({ state }) => state !== "closed") ?? [];

/** @param {Top} top @param {Breakers} [breakers] */
function story({ activities }, breakers) {
  const methods = (activities.method ?? []).map(({ labels, red }) => ({ name: labels.method, red }));
  const failing = methods.filter(({ red }) => red.errors_per_s).map(({ name }) => name);
  const [slowest] = methods
    .filter(({ red }) => red.p99_s)
    .sort((a, b) => Number(b.red.p99_s) - Number(a.red.p99_s));
  const open = tripped(breakers).length;
  return headline(
    failing.length
      ? `Calls to ${list(failing)} failed in the last minute.`
      : "No call failed in the last minute.",
    slowest &&
      `${slowest.name} is the slowest: 99% of its calls finish within ${duration(slowest.red.p99_s)}. `,
    open > 0 && `${count(open, "circuit breaker is", "circuit breakers are")} holding calls back.`,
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
      ["State", ({ state }) => badge("pause", capitalize(state.replace("_", " ")))],
    ]),
    missingNodes(found.silent),
  ];
}
