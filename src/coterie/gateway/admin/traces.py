"""Traces, gathered from the memory of all nodes."""

from __future__ import annotations

import asyncio
import re
from collections import defaultdict
from collections.abc import Collection
from itertools import chain
from typing import Annotated

import msgspec

from ...errors import InvalidArgument, NotFound
from ...kernel import Runtime
from ...kernel.telemetry.spans import Search, SpanData, TraceSummary
from .facts import TRACE_HANDLERS, TRACE_SEARCH, TRACE_SPANS, TRACE_SUMMARIES
from .registry import query

__all__ = ["Row", "Trace", "Traces", "trace", "traces", "waterfall"]

_MAX_SPANS = 2000
_MAX_HOPS = 16
"""Through how many topics in a row a trace is followed."""
_TRACE_ID = re.compile(r"(?:00-)?([0-9a-f]{32})(?:-[0-9a-f]{16}-[0-9a-f]{2})?")


class Traces(msgspec.Struct, frozen=True):
    """The traces that were found, and the names of the nodes that did not answer."""

    traces: list[TraceSummary]
    unreachable: list[str]


class Row(msgspec.Struct, frozen=True):
    """A line of a waterfall. A `linked` span handles an event that the span above it has published."""

    depth: int
    linked: bool
    span: SpanData


class Trace(msgspec.Struct, frozen=True):
    """A trace, with the traces of the handlers of its events."""

    trace_id: str
    rows: list[Row]
    truncated: bool
    unreachable: list[str]


@query("trace")
async def traces(
    runtime: Runtime,
    *,
    text: Annotated[str, msgspec.Meta(max_length=256)] = "",
    failed: bool = False,
    min_duration_s: float = 0.0,
    slowest: bool = False,
    limit: Annotated[int, msgspec.Meta(ge=1, le=1000)] = 20,
) -> Traces:
    """Find the newest or the slowest traces. A trace matches if its part on one node does."""
    text = text.encode(errors="replace").decode()
    text = re.sub(r"^([A-Z]\w*)\.(\w+)$", r"\1/\2", text)  # The spans of `Shop.buy` are called `Shop/buy`.
    search = Search(text, failed, min_duration_s, slowest, limit)
    found = await TRACE_SEARCH.ask_all(runtime, search)
    ranked = msgspec.structs.replace(search, limit=2 * limit * len(found.answered))
    ids = list(dict.fromkeys(each.trace_id for each in ranked.best(chain(*found.answered.values()))))[:limit]
    parts, handlers = await asyncio.gather(
        TRACE_SUMMARIES.ask_all(runtime, ids, members=found.answered),
        TRACE_HANDLERS.ask_all(runtime, ids, members=found.answered),
    )
    merged: dict[str, TraceSummary] = {}
    for part in chain(*parts.answered.values()):
        if (whole := merged.setdefault(part.trace_id, part)) is not part:
            whole.merge(part)
    for trace_id, error in chain(*handlers.answered.values()):
        if trace_id in merged and not merged[trace_id].error:
            merged[trace_id].error = f"a handler failed: {error}"
    return Traces(search.best(merged.values()), found.silent + parts.silent)


@query("trace")
async def trace(runtime: Runtime, id: Annotated[str, msgspec.Meta(min_length=1, max_length=256)]) -> Trace:  # noqa: A002
    """Return a trace by its id, the start of its id, its `traceparent`, or the id of its request or run.

    Raises `NotFound` if no node has it, and `InvalidArgument` if several traces match.
    """
    if (exact := _TRACE_ID.fullmatch(id.lower())) and (whole := await _gather(runtime, exact[1])).rows:
        return whole
    found = await traces(runtime, text=id, limit=100)
    ids = [each.trace_id for each in found.traces]
    ids = [each for each in ids if each.startswith(id)] or ids
    if len(ids) > 1:
        raise InvalidArgument(f"several traces match {id!r}", hint=f"pick one: {', '.join(ids[:3])}")
    if ids and (whole := await _gather(runtime, ids[0])).rows:
        return whole
    silent = f" ({', '.join(found.unreachable)} did not answer)" if found.unreachable else ""
    raise NotFound(
        f"no node has the trace {id!r}{silent}: it was not sampled, or is no longer in memory",
        hint="list the traces that there are, or record more of them with trace_sample",
    )


async def _gather(runtime: Runtime, trace_id: str) -> Trace:
    spans: dict[str, SpanData] = {}
    asked: set[str] = set()
    wanted, members, silent = {trace_id}, None, []
    for _ in range(_MAX_HOPS):
        answers = await TRACE_SPANS.ask_all(runtime, sorted(wanted), members=members)
        members = answers.answered
        silent += answers.silent
        spans |= {each.span_id: each for each in chain(*members.values())}
        asked |= wanted
        wanted = {each.trace_id for each in spans.values()} - asked
        if not wanted or len(spans) > _MAX_SPANS:
            break
    rows = waterfall(spans.values())
    return Trace(trace_id, rows[:_MAX_SPANS], bool(wanted) or len(rows) > _MAX_SPANS, silent)


def waterfall(spans: Collection[SpanData]) -> list[Row]:
    """Order spans as a tree. A span whose parent is missing, say because its node died, is a root."""
    known = {each.span_id for each in spans}
    below: defaultdict[str, list[SpanData]] = defaultdict(list)
    for span in sorted(spans, key=lambda each: each.start, reverse=True):
        causes = (link.span_id for link in span.links if span.kind == "consumer")
        below[next((each for each in (span.parent_id, *causes) if each in known), "")].append(span)
    rows: list[Row] = []
    while below:  # More than once only if forged ids form a cycle.
        stack = [Row(0, False, each) for each in below.pop("", None) or below.popitem()[1]]
        while stack:
            rows.append(row := stack.pop())
            above = row.span.span_id
            stack += [Row(row.depth + 1, each.parent_id != above, each) for each in below.pop(above, ())]
    return rows
