"""The load of the whole cluster, now and during the last hour, from the memory of its nodes."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Annotated

import msgspec
from msgspec import Meta

from ...kernel import Runtime
from ...kernel.members import members_of
from ...kernel.telemetry import Reading
from ...kernel.telemetry.history import (
    FRAME_S,
    KEPT_S,
    MAX_WINDOW_S,
    Detail,
    Period,
    Summary,
)
from .facts import DETAIL, SUMMARIES
from .registry import query

__all__ = ["Activity", "Edge", "History", "NodeLoad", "Point", "Red", "Saturation", "Top", "history", "top"]


class Red(msgspec.Struct, frozen=True):
    """Rate, errors and duration. The quantiles are estimated from buckets; None if nothing was timed."""

    per_s: float
    errors_per_s: float
    p50_s: float | None
    p99_s: float | None


class NodeLoad(msgspec.Struct, frozen=True):
    """The load of one node. `cpu` is in cores, and `loop_lag_s` is the worst in the window."""

    name: str
    calls: Red
    pending: int
    runs: int
    cpu: float
    memory_bytes: int
    loop_lag_s: float


class Activity(msgspec.Struct, frozen=True):
    """A method, topic, group or workflow. `pending` is calls under way, events of lag, or active runs."""

    name: str
    red: Red
    pending: int


class Edge(msgspec.Struct, frozen=True):
    """The calls from one node to a service on another, as the caller sees them. `latency_s` is the mean."""

    caller: str
    callee: str
    service: str
    per_s: float
    errors_per_s: float
    latency_s: float | None


class Saturation(msgspec.Struct, frozen=True):
    """A queue or pool that is not empty."""

    node: str
    name: str
    used: float
    limit: float


class Top(msgspec.Struct, frozen=True, kw_only=True):
    """The cluster in a window that ends at `time`. The busiest come first, and idle ones are left out."""

    time: float
    window_s: float
    calls: Red
    nodes: list[NodeLoad]
    """All that answered, by name."""
    methods: list[Activity]
    topics: list[Activity]
    groups: list[Activity]
    workflows: list[Activity]
    edges: list[Edge]
    queues: list[Saturation]
    silent: list[str]


class Point(msgspec.Struct, frozen=True, kw_only=True):
    """The step that ends at `time`. `loop_lag_s` is that of the worst node; all else is summed over nodes."""

    time: float
    calls: Red
    events: Red
    workflows: Red
    lag_events: int
    loop_lag_s: float
    cpu: float
    memory_bytes: int


class History(msgspec.Struct, frozen=True):
    """Points in time, oldest first. Steps that no node remembers are left out."""

    step_s: float
    points: list[Point]
    silent: list[str]


@query("status")
async def top(
    runtime: Runtime, *, window_s: Annotated[float, Meta(ge=1, le=MAX_WINDOW_S)] = 10, at: float | None = None
) -> Top:
    """Return the load during the `window_s` before `at` (seconds since 1970), by default before now."""
    now = runtime.ports.clock.time()
    end = now if at is None else min(at, now)
    answers = await DETAIL.ask_all(runtime, Period(now - end, window_s))
    details: dict[str, Detail] = {member.name: each for member, each in answers.answered.items() if each}
    queues = [
        Saturation(node, f"{each.queue} {each.name}", each.used, each.limit)
        for node, detail in details.items()
        for each in detail.queues
        if each.limit
    ]
    return Top(
        time=end,
        window_s=window_s,
        calls=_total("method", [each.summary for each in details.values()]),
        nodes=[_load(node, each.summary) for node, each in details.items()],
        methods=_activities("method", details),
        topics=_activities("topic", details),
        groups=_activities("group", details),
        workflows=_activities("workflow", details),
        edges=_edges(details),
        queues=sorted(queues, key=lambda each: -each.used / each.limit),
        silent=answers.silent,
    )


@query("status")
async def history(
    runtime: Runtime,
    *,
    since_s: Annotated[float, Meta(gt=0, le=KEPT_S)] = KEPT_S,
    step_s: Annotated[float, Meta(ge=FRAME_S, le=MAX_WINDOW_S)] = 30,
    node: str = "",
) -> History:
    """Return the load of all nodes, or of `node`, in steps. What a node remembers is lost when it stops."""
    now = runtime.ports.clock.time()
    # All but the last step end at round times, so that a chart keeps its shape when it is refreshed.
    last = math.ceil(now / step_s)
    ends = [min(now, step * step_s) for step in range(last - math.ceil(since_s / step_s) + 1, last + 1)]
    answers = await SUMMARIES.ask_all(
        runtime,
        [Period(now - end, step_s) for end in ends],
        members=[member for member in members_of(runtime) if node in {"", member.name}],
    )
    steps = zip(ends, zip(*answers.answered.values(), strict=False), strict=False)
    points = [_point(end, known) for end, step in steps if (known := [each for each in step if each])]
    return History(step_s, points, answers.silent)


def _red(kind: str, parts: Sequence[tuple[Reading, float]]) -> Red:
    """Combine the readings of several nodes, each with the seconds that it covers."""
    total = Reading.total([reading for reading, _ in parts])
    return Red(
        math.fsum(reading.count / seconds for reading, seconds in parts),
        math.fsum(reading.errors / seconds for reading, seconds in parts),
        total.quantile_s(kind, 0.5),
        total.quantile_s(kind, 0.99),
    )


def _total(kind: str, nodes: Sequence[Summary]) -> Red:
    return _red(kind, [(each.totals[kind], each.seconds) for each in nodes if kind in each.totals])


def _pending(kind: str, nodes: Sequence[Summary]) -> int:
    return sum(each.totals[kind].pending for each in nodes if kind in each.totals)


def _load(name: str, node: Summary) -> NodeLoad:
    calls, pending = _total("method", [node]), _pending("method", [node])
    runs, cpu = _pending("workflow", [node]), node.cpu_s / node.seconds
    return NodeLoad(name, calls, pending, runs, cpu, node.memory_bytes, node.loop_lag_s)


def _activities(kind: str, details: Mapping[str, Detail]) -> list[Activity]:
    found: defaultdict[str, list[tuple[Reading, float]]] = defaultdict(list)
    for detail in details.values():
        for key, reading in detail.readings:
            if key[0] == kind:
                name = "/".join(key[1:]) if kind == "group" else key[-1]
                found[name].append((reading, detail.summary.seconds))
    activities = [
        Activity(name, _red(kind, parts), sum(reading.pending for reading, _ in parts))
        for name, parts in found.items()
    ]
    return sorted(activities, key=lambda each: (-each.red.per_s, each.name))


def _edges(details: Mapping[str, Detail]) -> list[Edge]:
    edges = []
    for caller, detail in details.items():
        seconds = detail.summary.seconds
        for (kind, *labels), each in detail.readings:
            if kind == "peer" and each.count:
                service, callee = labels
                rates = each.count / seconds, each.errors / seconds
                edges.append(Edge(caller, callee, service, *rates, each.seconds / each.count))
    return sorted(edges, key=lambda each: -each.per_s)


def _point(time: float, nodes: Sequence[Summary]) -> Point:
    return Point(
        time=time,
        calls=_total("method", nodes),
        events=_total("group", nodes),
        workflows=_total("workflow", nodes),
        lag_events=_pending("group", nodes),
        loop_lag_s=max(each.loop_lag_s for each in nodes),
        cpu=sum(each.cpu_s / each.seconds for each in nodes),
        memory_bytes=sum(each.memory_bytes for each in nodes),
    )
