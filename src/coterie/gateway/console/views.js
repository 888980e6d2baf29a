// The views, in the order of the menu. The keys 1 to 9 and 0 open the first ten.

import { actors } from "./actors.js";
import { chaos } from "./chaos.js";
import { config } from "./config.js";
import { demo } from "./demo.js";
import { errors } from "./errors.js";
import { jobs } from "./jobs.js";
import { maps } from "./maps.js";
import { overview } from "./overview.js";
import { services } from "./services.js";
import { about } from "./session.js";
import { state } from "./state.js";
import { topics } from "./topics.js";
import { traces } from "./traces.js";
import { workflows } from "./workflows.js";

export const VIEWS = [
  { name: "overview", title: "Overview", draw: overview },
  { name: "traces", title: "Traces", draw: traces },
  { name: "workflows", title: "Workflows", draw: workflows },
  { name: "topics", title: "Topics", draw: topics },
  { name: "services", title: "Services", draw: services },
  { name: "state", title: "State and locks", draw: state },
  { name: "maps", title: "Maps", draw: maps },
  { name: "actors", title: "Actors", draw: actors },
  { name: "jobs", title: "Jobs", draw: jobs },
  { name: "config", title: "Configuration", draw: config },
  { name: "errors", title: "Errors", draw: errors },
  { name: "chaos", title: "Chaos", draw: chaos },
  { name: "demo", title: "CAP demo", draw: demo },
];

export function menu() {
  return VIEWS.filter(({ name }) => (name !== "chaos" && name !== "demo") || about()[name]);
}
