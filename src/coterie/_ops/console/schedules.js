// Schedules: did last night's run happen?

import { offer } from "./actions.js";
import { capitalize, duration, list, moment } from "./format.js";
import { live } from "./live.js";
import { address, param, runAddress } from "./route.js";
import { cli } from "./session.js";
import {
  alarm,
  badge,
  chosenOf,
  notFound,
  emptyPage,
  faint,
  filter,
  link,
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
  const search = param("search");
  return loaded(matching(search), ({ schedules: all, more }) => {
    if (!all.length && !search)
      return emptyPage("No schedules", prose("Declare one with `@app.every` or `@app.cron`."));
    const chosen = chosenOf(all, "schedule", ({ name }) => name);
    const failed = all.filter(({ history }) => !STATES[history.at(-1)?.outcome ?? "done"]);
    const held = all.filter(({ held_by }) => held_by);
    return [
      heading("Schedules", {
        [search || more ? "Listed" : "Declared"]: all.length,
        "Failed or missed": alarm("failed", failed.length),
        Paused: alarm("paused", all.filter(({ paused }) => paused).length),
        "Held by a queue": held.length > 0 && alarm("paused", held.length),
      }),
      panel(
        "All schedules",
        { note: more && "only the first: search for the others" },
        padded(filter("search", "Name contains")),
        table(all, { key: ({ name }) => name, current: chosen?.name, empty: "No schedule matches." }, [
          ["Schedule", ({ name }) => pick({ schedule: name }, name), "wrap"],
          ["When", ({ when }) => when.words, "wrap"],
          ["Running on", ({ running }) => list(running.map(({ node }) => node ?? "")) || "–"],
          ["Last run", ({ history }) => lastRun(history.at(-1))],
          ["Next", nextTick, "numeric"],
        ]),
        footer(cli("schedules")),
      ),
      chosen ? schedulePanel(chosen) : !!param("schedule") && unlisted(),
    ];
  });
}

/** The unfiltered list stays loaded, so that the page keeps its search box. @param {string} search */
function matching(search) {
  const all = live("schedules", { search: "" }, { everyS: search ? 60 : 2 });
  return search ? live("schedules", { search }, { smooth: true }) : all;
}

/** @param {Schedule} schedule */
function nextTick({ paused, held_by, next }) {
  if (paused) return badge("paused", "Paused");
  if (held_by) return link(address("queues", {}), badge("paused", `Held: ${held_by} is paused`));
  return moment(next);
}

/** A link may name a stored schedule that is not among the first. */
function unlisted() {
  const { data, error } = live("schedules", { name: param("schedule") });
  if (error?.status === 404) return notFound("schedule", "schedule");
  return loaded({ data, error }, ({ schedules }) => schedules.map(schedulePanel));
}

/** @param {Schedule["history"][number]} tick */
const outcome = (tick) => badge(STATES[tick.outcome] ?? "failed", capitalize(tick.outcome));

/** @param {Schedule["history"][number]} [tick] */
const lastRun = (tick) =>
  tick ? [outcome(tick), " ", moment(tick.started ?? tick.tick)] : faint("none yet");

/** A parked tick is continued on the page of its run. @param {Schedule["history"][number]} tick */
function runOf({ run, outcome }) {
  return run && link(runAddress(run), outcome === "parked" ? "Retry or cancel its run" : "See the run");
}

/** @param {Schedule} schedule */
function schedulePanel({ name, paused, history }) {
  return panel(
    name,
    { detail: true },
    padded(
      offer("Run now", "run_schedule", { name }, { keyed: "key" }),
      paused ? offer("Resume", "resume_schedule", { name }) : offer("Pause", "pause_schedule", { name }),
    ),
    table(
      history.toReversed(),
      { key: ({ tick, started }) => `${tick} ${started}`, empty: "It has not run yet." },
      [
        ["Due", ({ tick }) => moment(tick)],
        ["Outcome", outcome],
        ["Node", ({ node }) => node],
        ["Took", ({ took_s }) => duration(took_s), "numeric"],
        ["Error", ({ error }) => error, "wrap"],
        ["Run", runOf],
      ],
    ),
  );
}
