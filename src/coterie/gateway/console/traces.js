// Traces: where did the time of a request go?

import { count, duration, moment, sum } from "./format.js";
import { live } from "./live.js";
import { param } from "./route.js";
import { cli } from "./session.js";
import { waterfall } from "./waterfall.js";
import {
  badge,
  block,
  facts,
  faint,
  filter,
  footer,
  headline,
  loaded,
  missingNodes,
  padded,
  panel,
  pick,
  prose,
  remark,
  table,
  tabs,
} from "./widgets.js";

/** @typedef {import("coterie-api").Api["trace"]["result"]} Trace */
/** @typedef {Trace["rows"][number]["span"]} Span */

const LEGEND = { work: "work on a node", outside: "waiting for another node or system", failed: "failed" };

export function traces() {
  const id = param("id");
  const answer = id ? live("trace", { id }, { everyS: 5 }) : {};
  const spans = answer.data?.rows.map((row) => row.span) ?? [];
  const chosen = spans.find((span) => span.span_id === param("span")) ?? spans[0];
  return [
    chosen
      ? story(spans)
      : headline(
          "Pick a request to see where its time went.",
          "Each node keeps a sample of the last hour's traces in memory.",
        ),
    id &&
      panel(
        "Trace",
        { detail: !param("span"), note: cli("trace", id) },
        loaded(answer, (trace) => picture(trace, chosen)),
      ),
    chosen && spanPanel(chosen),
    recent(chosen ? 7 : 12),
  ];
}

/** @param {Span[]} spans */
function story(spans) {
  const [root] = spans;
  const children = Map.groupBy(spans, (span) => span.parent_id);
  const own = (/** @type {Span} */ span) =>
    span.duration_s - sum(children.get(span.span_id) ?? [], (child) => child.duration_s);
  const slowest = spans.reduce((a, b) => (own(b) > own(a) ? b : a));
  const failed = spans.findLast((span) => span.error);
  const verb = root.running ? "has been running for" : root.error ? "failed after" : "took";
  const total = Math.max(...spans.map((span) => span.start + span.duration_s)) - root.start;
  const rest = total > 1.1 * root.duration_s ? ` The work that it started took ${duration(total)}.` : "";
  return headline(
    `${root.name} ${verb} ${duration(root.duration_s)}.${rest}`,
    `It started at ${moment(root.start)} and has ${count(spans.length, "span")} on ${count(new Set(spans.map((span) => span.node)).size, "node")}. `,
    spans.length > 1 &&
      `The largest share, ${duration(own(slowest))}, went to ${slowest.name} on ${slowest.node}. `,
    failed && `The span "${failed.name}" failed: ${failed.error}`,
  );
}

/** @param {Trace} trace @param {Span} chosen */
function picture({ rows, truncated, unreachable }, chosen) {
  return [
    waterfall(
      ["Span", "Node"],
      rows.map(({ span, depth, linked }) => ({
        key: span.span_id,
        label: [
          linked && faint("linked: "),
          pick({ span: span.span_id }, span.name),
          span.error && [" ", badge("fail", "failed")],
        ],
        note: span.node,
        depth,
        start: span.start,
        seconds: span.duration_s,
        look: span.error ? "failed" : ["client", "producer"].includes(span.kind) ? "outside" : "work",
        current: span === chosen,
      })),
      LEGEND,
    ),
    !!truncated && remark("This trace has more spans than are shown."),
    missingNodes(unreachable),
  ];
}

/** @param {Record<string, unknown>} values */
function attributes(values) {
  const shown = Object.entries(values).map(([name, value]) => [
    name,
    `${value}`.includes("\n") ? block(`${value}`) : `${value}`,
  ]);
  return facts(Object.fromEntries(shown));
}

/** @param {Span} span */
function spanPanel(span) {
  return panel(
    span.name,
    { columns: 5, detail: true, note: `${span.kind} span on ${span.node}` },
    padded(
      attributes({ Took: duration(span.duration_s), Error: span.error, ...span.attributes }),
      span.events.map((event) =>
        attributes({ [`After ${duration(event.time - span.start)}`]: event.name, ...event.attributes }),
      ),
    ),
  );
}

/** @param {number} columns */
function recent(columns) {
  const args = {
    text: param("search"),
    failed: param("show") === "failed",
    slowest: param("show") === "slowest",
    limit: 50,
  };
  const empty = prose("No trace matches. To trace more requests, raise `trace_sample`.");
  return panel(
    "Recent traces",
    {
      columns,
      note: tabs("show", [
        ["", "Newest"],
        ["slowest", "Slowest"],
        ["failed", "Failed"],
      ]),
    },
    padded(filter("search", "Filter by name")),
    loaded(live("traces", args, { smooth: true, holdWhile: "tbody:hover" }), (found) => [
      table(found.traces, { key: (trace) => trace.trace_id, current: param("id"), empty }, [
        ["Request", (trace) => pick({ id: trace.trace_id, span: "" }, trace.name), "wrap"],
        [
          "Outcome",
          ({ error, running }) =>
            error ? badge("fail", "Failed") : running ? badge("dot", "Running") : badge("ok", "Done"),
        ],
        ["Spans", (trace) => trace.spans, "numeric wide"],
        ["Took", (trace) => duration(trace.duration_s), "numeric"],
        ["Started", (trace) => moment(trace.start), "numeric wide"],
      ]),
      missingNodes(found.unreachable),
    ]),
    footer(cli("trace")),
  );
}
