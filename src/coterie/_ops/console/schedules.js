// Schedules: did last night's run happen?

import { offer } from "./actions.js";
import { capitalize, duration, list, moment } from "./format.js";
import { live } from "./live.js";
import { param } from "./route.js";
import { cli } from "./session.js";
import { badge, faint, footer, headline, loaded, padded, panel, pick, prose, table } from "./widgets.js";

/** @typedef {import("coterie-api").Api["schedules"]["result"]["schedules"][number]} Schedule */

/** @type {Record<string, import("./widgets.js").Icon>} */
const ICONS = { done: "ok", running: "dot", waiting: "dot", skipped: "undo" };

export function schedules() {
  return loaded(live("schedules", {}), ({ schedules: all }) => {
    if (!all.length)
      return headline("This app has no schedules.", prose("Declare one with `@app.every` or `@app.cron`."));
    const chosen = all.find(({ name }) => name === param("schedule")) ?? all[0];
    const failed = all
      .filter(({ history }) => !ICONS[history.at(-1)?.outcome ?? "done"])
      .map(({ name }) => name);
    const paused = all.filter((schedule) => schedule.paused).map(({ name }) => name);
    return [
      headline(
        failed.length
          ? `${list(failed)} failed or missed the last run.`
          : "No schedule failed or missed its last run.",
        paused.length ? `Paused: ${list(paused)}.` : "No schedule is paused.",
      ),
      panel(
        "Schedules",
        {},
        table(all, { key: ({ name }) => name, current: chosen.name }, [
          ["Schedule", ({ name }) => pick({ schedule: name }, name), "wrap"],
          ["When", ({ when }) => when.words, "wrap wide"],
          ["Running on", ({ running }) => list(running.map(({ node }) => node ?? "")) || "–", "wide"],
          [
            "Last run",
            ({ history }) => (history.length ? outcome(history[history.length - 1]) : faint("none yet")),
          ],
          [
            "Next",
            (schedule) => (schedule.paused ? badge("pause", "Paused") : moment(schedule.next)),
            "numeric",
          ],
        ]),
        footer(cli("schedules")),
      ),
      schedulePanel(chosen),
    ];
  });
}

/** @param {Schedule["history"][number]} tick */
const outcome = (tick) => badge(ICONS[tick.outcome] ?? "fail", capitalize(tick.outcome));

/** @param {Schedule} schedule */
function schedulePanel({ name, paused, history }) {
  return panel(
    name,
    { detail: true },
    padded(
      offer("Run now", "run_schedule", { name }),
      paused ? offer("Resume", "resume_schedule", { name }) : offer("Pause", "pause_schedule", { name }),
    ),
    table(
      history.toReversed(),
      { key: ({ tick, started }) => `${tick} ${started}`, empty: "It has not run yet." },
      [
        ["Due", ({ tick }) => moment(tick)],
        ["Outcome", outcome],
        ["Node", ({ node }) => node, "wide"],
        ["Took", ({ took_s }) => duration(took_s), "numeric"],
        ["Error", ({ error }) => error, "wrap"],
      ],
    ),
  );
}
