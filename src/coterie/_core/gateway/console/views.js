// The views, in the order of the menu. The keys 1 to 9 and 0 open the first ten.

import { actors } from "./actors.js";
import { errors } from "./errors.js";
import { capitalize } from "./format.js";
import { maps } from "./maps.js";
import { overview } from "./overview.js";
import { RUNNABLES, runnables } from "./run.js";
import { schedules } from "./schedules.js";
import { services } from "./services.js";
import { declares } from "./session.js";
import { state } from "./state.js";
import { topics } from "./topics.js";
import { workflows } from "./workflows.js";

/** `needs` says what a program must declare, one of them at least, for the view to be in its menu. */
export const views = () => [
  { name: "overview", title: "Overview", draw: overview },
  { name: "workflows", title: capitalize(runnables("s", " and ")), draw: workflows, needs: RUNNABLES },
  { name: "topics", title: "Topics", draw: topics, needs: ["topic"] },
  { name: "services", title: "Services", draw: services, needs: ["service"] },
  { name: "state", title: "State and locks", draw: state, needs: ["map", "lock", "leader"] },
  { name: "maps", title: "Maps", draw: maps, needs: ["merged map"] },
  { name: "actors", title: "Actors", draw: actors, needs: ["actor"] },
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
