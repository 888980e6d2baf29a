// State and locks: what is stored, and who holds what for how long?

import { actionButton } from "./actions.js";
import { request } from "./api.js";
import { duration, list } from "./format.js";
import { live } from "./live.js";
import { param, setParams } from "./route.js";
import { cli, showsValues, withheld } from "./session.js";
import { decodingProblem } from "./stored.js";
import {
  button,
  code,
  facts,
  faint,
  filter,
  footer,
  heading,
  alarm,
  notice,
  notFound,
  loaded,
  padded,
  panel,
  pick,
  prose,
  remark,
  table,
} from "./widgets.js";

/** @import { Locks, MapEntry, MapSummary } from "coterie-api" */

const PAGE = 50;
const MAX_LOCKS = 200;

/** @param {MapSummary} map */
const isStrong = (map) => map.consistency === "strong";

export function state() {
  const maps = live("maps", {}, { everyS: 60 });
  const chosen = maps.data?.find((map) => isStrong(map) && map.name === param("map"));
  const empty = prose("This app has no strong maps. Declare one with `app.map`.");
  return [
    loaded(live("locks", {}, { holdWhile: "tbody:hover" }), (found) => [summary(found), lockPanel(found)]),
    panel(
      "Strong maps",
      { columns: 5 },
      loaded(maps, (all) =>
        table(all.filter(isStrong), { key: ({ name }) => name, current: chosen?.name, empty }, [
          ["Map", ({ name }) => pick({ map: name, prefix: "", after: "" }, name), "wrap"],
          ["Values", (map) => code(map.type), "wrap"],
        ]),
      ),
    ),
    maps.data && param("map") && !chosen
      ? notFound("strong map", "map")
      : panel(
          chosen ? `Entries of ${chosen.name}` : "Entries",
          { columns: 7, detail: true },
          !showsValues()
            ? withheld("entries")
            : chosen
              ? entries(chosen)
              : remark("Pick a map to see its entries."),
        ),
  ];
}

/** The time since a holder has asked for the lock. When it got it is not stored. @param {Locks["locks"][number]} lock */
const age = (lock) => Math.max(0, ...lock.holders.map((holder) => holder.age_s ?? 0));

/** @param {Locks} found */
function summary({ locks, deadlocks }) {
  const held = locks.filter((lock) => lock.kind !== "election");
  return [
    heading("State and locks", {
      "Locks held": held.length,
      "Oldest request": held.length > 0 && duration(Math.max(...held.map(age))),
      Leaders: locks.length - held.length,
      Deadlocks: alarm("warning", deadlocks.length),
    }),
    deadlocks.length > 0 && notice("warning", deadlocks.join(" "), " Release one of these locks."),
  ];
}

/** @param {Locks} found */
function lockPanel({ locks }) {
  const matching = locks.filter(({ name }) => name.includes(param("lock")));
  const empty = param("lock") ? "No lock matches." : "No node holds a lock or is a leader.";
  const oldest = matching.toSorted((a, b) => age(b) - age(a)).slice(0, MAX_LOCKS);
  return panel(
    "Locks and leaders",
    { note: matching.length > MAX_LOCKS && `the oldest ${MAX_LOCKS}` },
    (locks.length > MAX_LOCKS || !!param("lock")) && padded(filter("lock", "Name contains")),
    table(oldest, { key: ({ kind, name }) => `${kind} ${name}`, empty }, [
      ["Name", ({ name }) => name, "wrap"],
      ["Kind", ({ kind }) => (kind === "election" ? "leader" : kind)],
      ["Holder", ({ holders }) => list(holders.map(({ node }) => node))],
      ["Requested", (lock) => `${duration(age(lock))} ago`, "numeric"],
      ["Waiting", ({ waiters }) => waiters.length, "numeric"],
      ["Token", ({ holders }) => holders[0]?.token, "numeric"],
      // The token keeps a late click from taking the lock from its next holder.
      [
        "Actions",
        ({ name, kind, holders }) =>
          holders.length > 0 &&
          actionButton("Release", "release_lock", { name, kind, token: holders[0].token }),
        "controls",
      ],
    ]),
    footer(cli("locks")),
  );
}

/** @param {string | null} json */
function shortened(json) {
  if (json === null) return faint("too large");
  return code(json.length > 200 ? `${json.slice(0, 200)}…` : json);
}

/** @param {MapEntry} entry */
const valueOf = ({ value, undecodable }) =>
  undecodable ? [shortened(undecodable.raw), decodingProblem(undecodable)] : shortened(value);

/**
 * After a conflict, the dialog shows the entry as it is, and from then on expects that version.
 * @param {string} label @param {"put_entry" | "delete_entry"} action @param {any} initial
 * @param {Record<string, string>} [fields]
 */
function entryButton(label, action, initial, fields) {
  /** @type {{ key: string, expect: number } | undefined} */
  let seen;
  /** @param {{ name: string, key: string }} args */
  async function reread({ name, key }) {
    const [first] = (await request("scan_map", { name, prefix: key, limit: 1 })).entries;
    const entry = first?.key === key ? first : undefined;
    if (entry || action === "put_entry") seen = { key, expect: entry?.version ?? 0 };
    return facts({ Key: key, "Value now": entry ? valueOf(entry) : "None: it was deleted" }, "strip");
  }
  /** @param {{ key: string }} args */
  const finish = (args) => (args.key === seen?.key ? { ...args, ...seen } : args);
  return actionButton(label, action, initial, { fields, reread, finish });
}

/** @param {MapSummary} map */
function entries({ name }) {
  const fields = { value: "Value, as JSON" };
  const range = { prefix: param("prefix"), after: param("after") || undefined, limit: PAGE };
  return [
    padded(filter("prefix", "Key starts with", { after: "" })),
    loaded(
      live("scan_map", { name, ...range }, { everyS: 5, holdWhile: "tbody:hover" }),
      ({ entries, more }) => [
        table(entries, { key: ({ key }) => key, empty: "No entry matches." }, [
          ["Key", ({ key }) => key, "wrap"],
          ["Value", valueOf, "wrap"],
          ["Version", ({ version }) => version, "numeric"],
          [
            "Actions",
            ({ key, value, undecodable, version: expect }) => [
              entryButton(
                "Edit",
                "put_entry",
                { name, key, value: value ?? undecodable?.raw ?? "", expect },
                fields,
              ),
              entryButton("Delete", "delete_entry", { name, key, expect }),
            ],
            "controls",
          ],
        ]),
        footer(
          entryButton(
            "Add entry",
            "put_entry",
            { name, key: "", value: "", expect: 0 },
            { key: "Key", ...fields },
          ),

          range.after && button("First page", () => setParams({ after: "" }), { key: "first" }),
          more && button("Next page", () => setParams({ after: entries.at(-1)?.key })),
        ),
      ],
    ),
  ];
}
