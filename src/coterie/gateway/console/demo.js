// `coterie lab cap`: what does each kind of map do in a partition?

import { h } from "./dom.js";
import { capitalize } from "./format.js";
import { live } from "./live.js";
import { address } from "./route.js";
import { badge, faint, footer, headline, link, loaded, panel, prose, table } from "./widgets.js";

/** @import { DemoCheck, DemoProgress, DemoReply } from "coterie-api" */

export function demo() {
  return loaded(live("demo_progress", {}, { everyS: 0.3 }), (progress) => {
    const scene = progress?.scenes[progress.checks.length - 1];
    if (!progress || !scene)
      return headline("No demo is running.", prose("Start one with `coterie lab cap`."));
    const { scenes, checks } = progress;
    return [
      headline(`${scene.title}.`, scene.explanation),
      readPanel(progress, scene.map),
      checks
        .map((each, at) => checkPanel(`${at + 1} of ${scenes.length}: ${scenes[at].title}`, each))
        .reverse(),
    ];
  });
}

/** @param {DemoProgress} progress @param {string | undefined} current */
function readPanel({ nodes, maps, values, cut_off, waiting }, current) {
  const note = cut_off ? badge("need", `${cut_off} is cut off`) : badge("ok", "All nodes are connected");
  /** @type {[string, (map: string) => import("./dom.js").Content, string][]} */
  const columns = nodes.map((node) => [
    node,
    (map) => answer(values[map][node], Object.values(values[map])),
    "wrap",
  ]);
  return panel(
    "What each node reads",
    { note },
    table(Object.keys(maps), { key: (map) => map, current }, [
      ["Map", (map) => [capitalize(maps[map]), faint(` ${map}`)], "wrap"],
      ...columns,
    ]),
    footer(
      link(address("maps"), "Copies and undelivered changes"),
      waiting && faint("Press Enter in the terminal to continue."),
    ),
  );
}

/** An element that some node lacks is bold. @param {DemoReply | undefined} reply @param {DemoReply[]} all */
function answer(reply, all) {
  if (!reply) return faint("…");
  if (reply.error) return badge("need", `Refused: ${reply.error}`);
  if (!Array.isArray(reply.value)) return `${reply.value} left`;
  const lists = all.map(({ value }) => value).filter(Array.isArray);
  const items = reply.value.map((item) =>
    h(lists.every((each) => each.includes(item)) ? "div" : "ins", {}, item),
  );
  return items.length ? items : faint("empty");
}

/** @param {string} title @param {DemoCheck[]} checks */
function checkPanel(title, checks) {
  return panel(
    title,
    { columns: 6 },
    table(checks, { key: ({ node, what }) => node + what, empty: "Waiting for the first answer." }, [
      ["Node", ({ node }) => node],
      ["Step", ({ what }) => what, "wrap"],
      ["Result", ({ ok, observed }) => (ok ? observed : badge("need", `Unexpected: ${observed}`)), "wrap"],
    ]),
  );
}
