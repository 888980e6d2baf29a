// Actors: where does each one live, and is one of them hot?

import { actionButton } from "./actions.js";
import { count, duration, list, moment, number, sum } from "./format.js";
import { live } from "./live.js";
import { param } from "./route.js";
import { cli, showsValues, withheld } from "./session.js";
import { storedValue } from "./stored.js";
import {
  alarm,
  badge,
  chosenOf,
  emptyPage,
  facts,
  faint,
  filter,
  footer,
  heading,
  loaded,
  meter,
  missingNodes,
  notFound,
  notice,
  padded,
  panel,
  pick,
  prose,
  remark,
  row,
  table,
} from "./widgets.js";

/** @import { ActorType, ReminderSummary } from "coterie-api" */

const MAX_REMINDERS = 100;

/** @type {import("./pages.js").Page} */
export const page = {
  name: "actors",
  title: "Actors",
  draw: actors,
  areas: { actors: { label: "See the actors", parameter: "type" } },
};

function actors() {
  return loaded(live("actors", {}), ({ types, silent }) => {
    if (!types.length) return emptyPage("No actors", prose("Declare a type with `@actor(app)`."));
    const chosen = chosenOf(types, "type", ({ name }) => name);
    return [
      summary(types),
      panel(
        "Types",
        { columns: 5 },
        table(types, { key: ({ name }) => name, current: chosen?.name }, [
          ["Type", ({ name }) => pick({ type: name, key: "" }, name), "wrap"],
          ["Active", ({ nodes }) => number(sum(nodes, (node) => node.active)), "numeric"],
          ["Messages/s", ({ nodes }) => number(sum(nodes, (node) => node.messages_per_s)), "numeric"],
        ]),
        missingNodes(silent),
        footer(cli("actors")),
      ),
      chosen ? details(chosen) : notFound("type of actor", "type"),
    ];
  });
}

/** @param {ActorType} type */
function details(type) {
  return [
    placement(type),
    showsValues()
      ? [busiest(type), actorPanel(type), failing(type)]
      : panel("Busiest actors", {}, withheld("the keys and the state of actors")),
  ];
}

/** @param {ActorType[]} types */
function summary(types) {
  const nodes = types.flatMap((type) => type.nodes);
  const unowned = sum(types, (type) => type.unowned);
  const hot = (showsValues() && live("activations", {}).data?.filter((each) => each.hot)) || [];
  return [
    heading("Actors", {
      Active: number(sum(nodes, (node) => node.active)),
      "Partitions without owner": alarm("warning", unowned),
      "Failing reminders": alarm(
        "failed",
        sum(nodes, (node) => node.failing_reminders),
      ),
    }),
    hot.length > 0 &&
      notice(
        "warning",
        row(badge("warning", "Hot"), list(hot.map(({ type, key }) => `${type} ${key}`))),
        remark("An actor handles one message at a time, so more nodes do not help. Use more keys."),
      ),
  ];
}

/** @param {ActorType} type */
function placement({ name, partitions, nodes }) {
  return panel(
    `Placement of ${name}`,
    { columns: 7, note: count(partitions, "partition") },
    table(nodes, { key: ({ node }) => node, empty: "No node hosts this type." }, [
      ["Node", ({ node }) => node],
      ["Share", (node) => meter(node.partitions, partitions)],
      ["Partitions", (node) => node.partitions, "numeric"],
      ["Active", ({ active }) => number(active), "numeric"],
      ["Messages/s", ({ messages_per_s }) => number(messages_per_s), "numeric"],
    ]),
  );
}

/** @param {{ key: string }} actor */
const opener = ({ key }) => pick({ key }, key);

/** @param {ActorType} type */
function busiest({ name }) {
  const current = param("key");
  return panel(
    "Busiest actors",
    { columns: 5 },
    loaded(live("activations", { name }, { holdWhile: "tbody:hover" }), (active) =>
      table(active, { key: ({ key }) => key, current, empty: "None is in memory." }, [
        ["Key", (actor) => row(opener(actor), actor.hot && badge("warning", "Hot")), "wrap"],
        ["Node", ({ node }) => node],
        ["Messages/s", ({ messages_per_s }) => number(messages_per_s), "numeric"],
        ["Waiting", ({ waiting }) => waiting, "numeric"],
      ]),
    ),
  );
}

/** While a key is typed, the query still has the answer for the previous one. @param {string} name @param {string} key */
function actorNamed(name, key) {
  const { data, error } = live("actor", { name, key }, { smooth: true });
  return data?.type === name && data.key === key ? { data, error } : { error };
}

/** @param {ActorType} type */
function actorPanel({ name }) {
  const key = param("key");
  return panel(
    "Actor",
    { columns: 7, detail: true },
    padded(filter("key", "Key")),
    key
      ? loaded(actorNamed(name, key), (actor) => [
          padded(
            facts({
              Node: [actor.node || "none", faint(actor.active ? ", in memory" : ", not in memory")],
              Partition: actor.partition,
              State: actor.version ? storedValue(actor.state, actor.undecodable) : "Nothing is saved yet.",
            }),
          ),
          reminderTable(actor.reminders),
          footer(cli("actors show", name, key)),
        ])
      : remark("Pick an actor or type any key. Looking at an actor does not activate it."),
  );
}

/** @param {ActorType} type */
function failing({ name, nodes }) {
  if (!nodes.some((node) => node.failing_reminders)) return null;
  const args = { name, failing: true, search: param("search"), limit: MAX_REMINDERS };
  const answer = live("reminders", args, { everyS: 10, smooth: true });
  return panel(
    "Failing reminders",
    { note: answer.data?.length === MAX_REMINDERS && `only the first ${MAX_REMINDERS}` },
    padded(filter("search", "Actor or error contains")),
    loaded(answer, reminderTable),
  );
}

/** @param {ReminderSummary[]} reminders */
function reminderTable(reminders) {
  return table(reminders, { key: ({ key, name }) => `${key}/${name}`, empty: "No reminders." }, [
    ["Reminder", ({ name, every_s }) => [name, every_s && faint(` every ${duration(every_s)}`)], "wrap"],
    ["Actor", opener, "wrap"],
    ["Due", ({ due, parked }) => (parked ? badge("parked") : moment(due))],
    ["Failures", ({ failures, error }) => (failures ? `${failures}: ${error}` : faint("none")), "wrap"],
    [
      "Actions",
      ({ type: name, key, name: reminder, parked, id }) => {
        const which = { name, key, reminder };
        return row(
          parked && actionButton("Resume", "resume_reminder", which),
          actionButton("Cancel", "cancel_reminder", { ...which, expect: id }),
        );
      },
      "controls",
    ],
  ]);
}
