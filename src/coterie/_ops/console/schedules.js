// Schedules: did last night's run happen?

import { offer } from "./actions.js";
import { capitalize, duration, list, moment } from "./format.js";
import { live } from "./live.js";
import { param } from "./route.js";
import { cli } from "./session.js";
import {
  alarm,
  badge,
  chosenOf,
  notFound,
  emptyPage,
  faint,
  footer,
  heading,
  loaded,
  padded,
  panel,
  pick,
  prose,
  table,
} from "./widgets.js";

/** @typedef {import("coterie-api").Api["schedules"]["result"]["schedules"][number]} Schedule */

/** Any other outcome is a failure. @type {Record<string, import("./widgets.js").State>} */
const STATES = { done: "done", running: "running", waiting: "waiting", skipped: "cancelled" };

export function schedules() {
  return loaded(live("schedules", {}), ({ schedules: all }) => {
    if (!all.length) return emptyPage("No schedules", prose("Declare one with `@app.every` or `@app.cron`."));
    const chosen = chosenOf(all, "schedule", ({ name }) => name);
    const failed = all.filter(({ history }) => !STATES[history.at(-1)?.outcome ?? "done"]);
    return [
      heading("Schedules", {
        Declared: all.length,
        "Failed or missed": alarm("failed", failed.length),
        Paused: alarm("paused", all.filter(({ paused }) => paused).length),
      }),
      panel(
        "All schedules",
        {},
        table(all, { key: ({ name }) => name, current: chosen?.name }, [
          ["Schedule", ({ name }) => pick({ schedule: name }, name), "wrap"],
          ["When", ({ when }) => when.words, "wrap wide"],
          ["Running on", ({ running }) => list(running.map(({ node }) => node ?? "")) || "–", "wide"],
          [
            "Last run",
            ({ history }) => (history.length ? outcome(history[history.length - 1]) : faint("none yet")),
          ],
          [
            "Next",
            (schedule) => (schedule.paused ? badge("paused", "Paused") : moment(schedule.next)),
            "numeric",
          ],
        ]),
        footer(cli("schedules")),
      ),
      chosen ? schedulePanel(chosen) : unlisted(),
    ];
  });
}

/** A link may name a stored schedule that is not among the first. */
function unlisted() {
  const { data, error } = live("schedules", { name: param("schedule") });
  if (error?.status === 404) return notFound("schedule", "schedule");
  return loaded({ data, error }, ({ schedules }) => schedules.map(schedulePanel));
}

/** @param {Schedule["history"][number]} tick */
const outcome = (tick) => badge(STATES[tick.outcome] ?? "failed", capitalize(tick.outcome));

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
