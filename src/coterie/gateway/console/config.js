// Configuration: what changed, and which nodes use it?

import { actionButton } from "./actions.js";
import { h } from "./dom.js";
import { indentJson, list, moment, parseJson, toJson } from "./format.js";
import { live } from "./live.js";
import { about, cli } from "./session.js";
import { badge, code, faint, footer, headline, loaded, panel, prose, table } from "./widgets.js";

/** @typedef {import("coterie-api").Api["configs"]["result"][number]} Config */

export function config() {
  return [
    about().may_act
      ? loaded(live("configs", {}), (all) => [story(all), all.map(historyPanel)])
      : headline("Only operators may read the app's configuration."),
    panel(
      `Settings of ${about().node}`,
      { columns: 5 },
      loaded(live("settings", {}, { everyS: 60 }), (all) =>
        table(
          all.filter(({ value }) => value),
          { key: ({ name }) => name },
          [
            ["Setting", ({ name }) => name],
            ["Value", ({ value }) => code(value), "wrap"],
          ],
        ),
      ),
      footer(cli("config")),
    ),
  ];
}

/** @param {Config[]} all */
function story(all) {
  if (!all.length)
    return headline("This app has no live configuration.", prose("Declare one with `app.config`."));
  const [latest] = all
    .filter(({ versions }) => versions[0]?.at)
    .sort((a, b) => b.versions[0].at - a.versions[0].at);
  if (!latest) return headline("The configuration has its default values.");
  const { number, at } = latest.versions[0];
  const behind = Object.keys(latest.nodes).filter((node) => latest.nodes[node] !== number);
  return headline(
    `${latest.name} last changed at ${moment(at)}.`,
    behind.length
      ? `Version ${number} has not reached ${list(behind)} yet.`
      : `Every node that answered uses version ${number}.`,
  );
}

/** @param {Config} config */
function historyPanel({ name, versions }) {
  const [current] = versions;
  const edit = { name, value: indentJson(current.value), expect: current.number, note: "" };
  const rows = versions.map((version, index) => ({ ...version, before: versions[index + 1]?.value }));
  return panel(
    name,
    { columns: 7 },
    table(rows, { key: ({ number }) => number }, [
      ["Version", ({ number }) => number || "default"],
      ["Change", ({ before, value, note }) => [difference(before, value), faint(note)], "wrap"],
      ["From", ({ node }) => node, "wide"],
      ["When", ({ at }) => moment(at), "numeric wide"],
      [
        "Actions",
        ({ number }) =>
          number === current.number
            ? badge("ok", "Current")
            : actionButton("Roll back", "rollback_config", { name, number }),
        "controls",
      ],
    ]),
    footer(
      actionButton("Change", "set_config", edit, {
        fields: { value: "Value, as JSON", note: "Note, for the history" },
      }),
    ),
  );
}

/** Show the fields in which two JSON objects differ. @param {(string | null | undefined)[]} texts */
function difference(...texts) {
  const [before, after] = texts.map((text) => Object(parseJson(text ?? "{}")));
  const changed = Object.keys({ ...before, ...after }).filter(
    (key) => toJson(before[key]) !== toJson(after[key]),
  );
  return changed.map((key) => [
    key in before && h("del", {}, `− ${key}: ${toJson(before[key])}`),
    key in after && h("ins", {}, `+ ${key}: ${toJson(after[key])}`),
  ]);
}
