// Jobs: did last night's run happen?

import { offer } from "./actions.js";
import { capitalize, duration, list, moment } from "./format.js";
import { live } from "./live.js";
import { param } from "./route.js";
import { cli } from "./session.js";
import { badge, faint, footer, headline, loaded, padded, panel, pick, prose, table } from "./widgets.js";

/** @typedef {import("coterie-api").Api["jobs"]["result"]["jobs"][number]} Job */

/** @type {Record<string, import("./widgets.js").Icon>} */
const ICONS = { done: "ok", running: "dot", waiting: "dot", skipped: "undo" };

export function jobs() {
  return loaded(live("jobs", {}), ({ jobs: all }) => {
    if (!all.length)
      return headline("This app has no jobs.", prose("Declare one with `@app.every` or `@app.cron`."));
    const chosen = all.find(({ name }) => name === param("job")) ?? all[0];
    const failed = all
      .filter(({ history }) => !ICONS[history.at(-1)?.outcome ?? "done"])
      .map(({ name }) => name);
    const paused = all.filter((job) => job.paused).map(({ name }) => name);
    return [
      headline(
        failed.length
          ? `${list(failed)} failed or missed the last run.`
          : "No job failed or missed its last run.",
        paused.length ? `Paused: ${list(paused)}.` : "No job is paused.",
      ),
      panel(
        "Schedules",
        {},
        table(all, { key: ({ name }) => name, current: chosen.name }, [
          ["Job", ({ name }) => pick({ job: name }, name), "wrap"],
          ["Schedule", ({ schedule }) => schedule.words, "wrap wide"],
          ["Running on", ({ running }) => list(running.map(({ node }) => node ?? "")) || "–", "wide"],
          [
            "Last run",
            ({ history }) => (history.length ? outcome(history[history.length - 1]) : faint("none yet")),
          ],
          ["Next", (job) => (job.paused ? badge("pause", "Paused") : moment(job.next)), "numeric"],
        ]),
        footer(cli("jobs")),
      ),
      jobPanel(chosen),
    ];
  });
}

/** @param {Job["history"][number]} tick */
const outcome = (tick) => badge(ICONS[tick.outcome] ?? "fail", capitalize(tick.outcome));

/** @param {Job} job */
function jobPanel({ name, paused, history }) {
  return panel(
    name,
    { detail: true },
    padded(
      offer("Run now", "run_job", { name }),
      paused ? offer("Resume", "resume_job", { name }) : offer("Pause", "pause_job", { name }),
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
