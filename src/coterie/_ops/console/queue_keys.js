// One queue's keys: whose work is piling up, who holds the slots, and which keys have limits of their own?

import { actionButton } from "./actions.js";
import { duration, number } from "./format.js";
import { limitsButton } from "./limits.js";
import { live } from "./live.js";
import { param } from "./route.js";
import { runLink } from "./run_table.js";
import { cli } from "./session.js";
import { badge, footer, loaded, panel, pick, prose, row, table } from "./widgets.js";

/** @import { KeyLimits, QueueKeys } from "coterie-api" */

const LABELS = { concurrency: "Runs of this key at once", per_s: "Starts of this key per second" };

/** @param {string} name */
export function keyPanels(name) {
  const answer = live("queue_keys", { name, after: param("after"), limit: 20 }, { everyS: 4 });
  const anyKey = [
    actionButton(
      "Limit a key",
      "set_queue",
      { name, key: "", concurrency: null, per_s: null },
      { title: `Give a key of ${name} its own limits?`, fields: { key: "Key", ...LABELS } },
    ),
    actionButton(
      "Pause a key",
      "pause_queue",
      { name, key: "" },
      { ...pausing(`a key of ${name}`), fields: { key: "Key" } },
    ),
  ];
  return [
    panel(
      `Longest backlogs in ${name}`,
      {},
      loaded(answer, (keys) => backlogs(name, keys)),
    ),
    panel(`Runs that hold slots in ${name}`, {}, loaded(answer, holders)),
    panel(
      `Keys with limits of their own in ${name}`,
      { note: row(anyKey) },
      loaded(answer, (keys) => limited(name, keys)),
      footer(
        cli(`queues keys`, name),
        param("after") && pick({ after: "" }, "First keys"),
        answer.data?.after && pick({ after: answer.data.after }, "Next keys"),
      ),
    ),
  ];
}

/** @param {string} name @param {QueueKeys} keys */
function backlogs(name, keys) {
  return table(keys.backlogs, { key: ({ key }) => key, empty: "No run with a key is waiting." }, [
    ["Key", ({ key }) => key, "wrap"],
    ["Queued", ({ waiting }) => number(waiting), "numeric"],
    ["Oldest", ({ oldest_s }) => duration(oldest_s), "numeric"],
    ["Own limits", ({ limits }) => describe(limits), "wrap"],
    ["Actions", ({ key, limits }) => actions(name, key, limits), "controls"],
  ]);
}

/** @param {QueueKeys} keys */
function holders(keys) {
  return [
    table(keys.holders, { key: ({ run }) => run, empty: "No run holds a slot." }, [
      ["Run", ({ run }) => runLink(run), "wrap"],
      ["Key", ({ key }) => key, "wrap"],
      ["State", ({ status }) => badge(status)],
      ["Note", ({ note }) => prose(note), "wrap"],
    ]),
    keys.has_more_holders && footer("More runs hold slots."),
  ];
}

/** @param {string} name @param {QueueKeys} keys */
function limited(name, keys) {
  return table(keys.limited, { key: ({ key }) => key, empty: "All keys have the limits of the queue." }, [
    ["Key", ({ key }) => key, "wrap"],
    ["Own limits", ({ limits }) => describe(limits), "wrap"],
    ["Actions", ({ key, limits }) => actions(name, key, limits), "controls"],
  ]);
}

/** @param {KeyLimits} limits */
function describe({ paused, concurrency, per_s }) {
  const limits = [concurrency && `${number(concurrency)} at once`, per_s && `${per_s} starts/s`];
  return [paused && [badge("paused"), " "], limits.filter(Boolean).join(", ")];
}

/** @param {string} subject */
const pausing = (subject) => ({
  title: `Pause ${subject}?`,
  consequence: "No further run of this key begins. Those that have a slot continue.",
});

/** @param {string} name @param {string} key @param {KeyLimits} limits */
function actions(name, key, { paused, concurrency = null, per_s = null }) {
  const subject = `the key ${key} of ${name}`;
  const reset = { title: `Reset the limits of ${subject}?`, consequence: "The queue's limits apply again." };
  return [
    paused
      ? actionButton("Resume", "resume_queue", { name, key }, { title: `Resume ${subject}?` })
      : actionButton("Pause", "pause_queue", { name, key }, pausing(subject)),
    limitsButton({ name, key }, { concurrency, per_s }, LABELS, `Change the limits of ${subject}?`),
    !!(concurrency || per_s) && actionButton("Reset", "set_queue", { name, key, reset: true }, reset),
  ];
}
