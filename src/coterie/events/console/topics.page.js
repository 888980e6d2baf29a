// Topics: which group is behind, and which events has it given up on?

import { actionButton, offer } from "./actions.js";
import { duration, list, moment, number, sum } from "./format.js";
import { highlightError, highlightTraceback } from "./highlight.js";
import { live } from "./live.js";
import { here, param } from "./route.js";
import { cli, showsValues, withheld } from "./session.js";
import { storedValue } from "./stored.js";
import {
  badge,
  block,
  chosenOf,
  notFound,
  footer,
  heading,
  alarm,
  emptyPage,
  facts,
  link,
  loaded,
  meter,
  padded,
  panel,
  pick,
  prose,
  table,
} from "./widgets.js";

/** @import { Api, GroupFacts, TopicSummary } from "coterie-api" */

const BEHIND_S = 5;
const PAGE = 100;
const REPEATS = "The handler repeats all the effects that it has had. Use this if a replay has diverged.";
const RESTART = { effect: REPEATS, consequence: REPEATS };

/** @type {import("./pages.js").Page} */
export const page = {
  name: "topics",
  title: "Topics",
  draw: topics,
  areas: { topics: { label: "See the topic", parameter: "topic" } },
};

function topics() {
  const rates = live("top", {}).data?.activities.topic;
  return loaded(live("topics", {}), (all) => {
    if (!all.length) return emptyPage("No topics", prose("Declare one with `Topic(app, …)`."));
    const usual = all.find((each) => each.dead_letters) ?? all[0];
    const chosen = chosenOf(all, "topic", ({ topic }) => topic, usual);
    return [
      summary(all),
      panel(
        "All topics",
        { columns: 5 },
        table(all, { key: ({ topic }) => topic, current: chosen?.topic }, [
          ["Topic", ({ topic }) => pick({ topic, letter: "", group: "", skip: "" }, topic), "wrap"],
          ["Events", ({ events }) => number(events), "numeric"],
          [
            "Events/s",
            ({ topic }) =>
              rates && number(rates.find(({ labels }) => labels.topic === topic)?.red.per_s ?? 0),
            "numeric",
          ],
          ["Lag", ({ groups }) => number(sum(groups, (group) => group.lag)), "numeric"],
          ["Dead letters", ({ dead_letters: n }) => alarm("warning", n), "numeric"],
        ]),
        footer(cli("topics")),
      ),
      chosen ? details(chosen) : notFound("topic", "topic"),
    ];
  });
}

/** @param {TopicSummary} topic */
function details(topic) {
  const options = { columns: 7, detail: !param("letter") };
  return [
    panel(`Consumers of ${topic.topic}`, options, partitions(topic.groups)),
    (topic.dead_letters > 0 || !!param("letter")) && deadLetters(topic),
  ];
}

/** @param {TopicSummary[]} all */
function summary(all) {
  const groups = all.flatMap((topic) => topic.groups);
  const behind = groups.filter((group) => (group.oldest_s ?? 0) > BEHIND_S);
  return heading("Topics", {
    Lag: number(sum(groups, (group) => group.lag)),
    "Groups behind": behind.length ? badge("warning", list(behind.map(({ group }) => group))) : 0,
    "Dead letters": alarm(
      "warning",
      sum(all, (topic) => topic.dead_letters),
    ),
  });
}

/** @param {GroupFacts[]} groups */
function partitions(groups) {
  const rows = groups.flatMap(({ group, partitions }) => partitions.map((each) => ({ ...each, group })));
  const scale = Math.max(50, ...rows.map((each) => each.lag));
  return table(
    rows,
    { key: (each) => `${each.group} ${each.partition}`, empty: "No group subscribes to this topic." },
    [
      ["Group", (each) => each.group],
      ["Partition", (each) => each.partition, "numeric"],
      ["Node", (each) => each.node ?? "none"],
      ["Lag", (each) => number(each.lag), "numeric"],
      ["Lag as a bar", (each) => meter(each.lag, scale), "controls"],
      ["Oldest", (each) => (each.expired ? badge("warning", "Expired") : duration(each.oldest_s)), "numeric"],
    ],
  );
}

/** @param {TopicSummary} topic */
function deadLetters({ topic: name, dead_letters: total }) {
  if (!showsValues()) return panel("Dead letters", {}, withheld("events"));
  const skip = Math.max(0, parseInt(param("skip")) || 0);
  const answer = live("dead_letters", { name, skip, limit: PAGE });
  const more = answer.data?.more;
  const letters = answer.data?.dead_letters ?? [];
  // A link may name a letter that is not among the first.
  const named = param("letter")
    ? live("dead_letters", { name, ids: [param("letter")], group: param("group") })
    : answer;
  const chosen = named.data?.dead_letters.at(0);
  const range = `${number(skip + 1)} to ${number(skip + letters.length)} of ${number(total)}`;
  /** @param {{ id: string, group: string }} letter */
  const keyOf = ({ id, group }) => `${group} ${id}`;
  return [
    panel(
      "Dead letters",
      { columns: 5, note: (more || skip > 0) && letters.length > 0 && range },
      loaded(answer, () =>
        table(
          letters,
          { key: keyOf, current: chosen && keyOf(chosen), empty: "There are none on this page." },
          [
            ["Event", ({ id, key, group }) => pick({ topic: name, letter: id, group }, key || id), "wrap"],
            ["Group", ({ group }) => group, "wrap"],
            ["Error", ({ error }) => error.slice(0, 200), "wrap"],
            ["Failed", ({ time }) => moment(time), "numeric"],
          ],
        ),
      ),
      footer(
        actionButton("Replay all", "replay_dead_letters", { name, all: true }),
        actionButton("Drop all", "drop_dead_letters", { name, all: true }),
        skip > 0 && link(here({ skip: String(Math.max(0, skip - PAGE) || "") }), "Previous page"),
        more && link(here({ skip: String(skip + PAGE) }), "Next page"),
      ),
    ),
    chosen
      ? letterPanel(name, chosen)
      : named.error?.status === 404 && notFound("open dead letter", "letter"),
  ];
}

/** @param {string} name @param {Api["dead_letters"]["result"]["dead_letters"][number]} letter */
function letterPanel(name, { id, key, group, attempts, error, time, value, undecodable, trace }) {
  return panel(
    `Event ${key || id}`,
    { columns: 7, detail: true },
    padded(
      facts(
        { Error: highlightError(error), Group: group, Failed: moment(time), Attempts: attempts },
        "strip",
      ),
      offer("Replay", "replay_dead_letters", { name, ids: [id], group }, { primary: true }),
      offer("Restart", "replay_dead_letters", { name, ids: [id], group, restart: true }, RESTART),
      offer("Drop", "drop_dead_letters", { name, ids: [id], group }),
      storedValue(value, undecodable),
      trace && block(highlightTraceback(trace)),
    ),
  );
}
