// The views, in the order of the menu. The keys 1 to 9 and 0 open the first ten.

import { errors } from "./errors.js";
import { capitalize } from "./format.js";
import { overview } from "./overview.js";
import { addedPages } from "./pages.js";
import { RUNNABLES, runnables } from "./run.js";
import { schedules } from "./schedules.js";
import { declares } from "./session.js";
import { state } from "./state.js";
import { workflows } from "./workflows.js";

/** @returns {import("./pages.js").Page[]} */
export const views = () => [
  { name: "overview", title: "Overview", draw: overview },
  { name: "workflows", title: capitalize(runnables("s", " and ")), draw: workflows, needs: RUNNABLES },
  ...addedPages(),
  { name: "state", title: "State and locks", draw: state, needs: ["map", "lock", "leader"] },
  {
    name: "schedules",
    title: "Schedules",
    draw: schedules,
    needs: ["scheduled function", "set of schedules"],
  },
  { name: "errors", title: "Errors", draw: errors },
];

export function menu() {
  return views().filter(({ needs }) => !needs || declares(...needs));
}
