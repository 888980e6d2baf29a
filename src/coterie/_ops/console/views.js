// The views, in the order of the menu. The keys 1 to 9 and 0 open the first ten.

import { errors } from "./errors.js";
import { health } from "./health.js";
import { addedPages } from "./pages.js";
import { queues } from "./queues.js";
import { param } from "./route.js";
import { runPage } from "./run.js";
import { runList } from "./runs.js";
import { schedules } from "./schedules.js";
import { declares, hasRuns } from "./session.js";
import { state } from "./state.js";
import { workers } from "./workers.js";

const RUNS = ["task", "workflow"];
const runs = () => (param("run") ? runPage(param("run")) : runList());

/** @returns {import("./pages.js").Page[]} */
export const views = () => [
  { name: "runs", title: "Runs", draw: runs, needs: RUNS },
  { name: "queues", title: "Queues", draw: queues, needs: RUNS },
  {
    name: "schedules",
    title: "Schedules",
    draw: schedules,
    needs: ["scheduled function", "set of schedules"],
  },
  { name: "workers", title: "Workers", draw: workers, needs: RUNS },
  ...addedPages(),
  { name: "state", title: "State", draw: state, needs: ["map", "lock", "leader"] },
  { name: "errors", title: "Errors", draw: errors },
  { name: "health", title: "Health", draw: health },
];

export function menu() {
  return views().filter(({ needs }) => !needs || declares(...needs));
}

/** Return the name of the view that the console opens with. */
export const firstView = () => (hasRuns() ? "runs" : "health");
