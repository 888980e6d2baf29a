"""The cluster's load, now and over the last hour, from metrics that the nodes hold in memory."""

import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Annotated

import msgspec
from msgspec import Meta

from coterie._core.cluster.members import members_of
from coterie._core.kernel.runtime import Runtime
from coterie._core.telemetry import Key, Reading, WorkKind

from ..reports.history import (
    DETAIL,
    FRAME_S,
    KEPT_S,
    MAX_WINDOW_S,
    SUMMARIES,
    MetricsDetail,
    Period,
    Summary,
)
from .registry import query


class ReportedWorkKind(msgspec.Struct, frozen=True):
    """A kind of work that the nodes report. See `WorkKind`."""

    name: str
    title: str
    pending_title: str


class RateErrorsDuration(msgspec.Struct, frozen=True):
    """Rate, errors and duration. The quantiles are estimated from buckets; None if nothing was timed."""

    per_s: float
    errors_per_s: float
    mean_s: float | None
    p50_s: float | None
    p99_s: float | None
    pending: int
    """How much work was in progress or waiting at the end of the window."""


class NodeLoad(msgspec.Struct, frozen=True):
    """The load of one node. `cpu` is in cores, and `loop_lag_s` is the worst in the window."""

    name: str
    totals: dict[str, RateErrorsDuration]
    """The node's totals, keyed by the name of the kind of work."""
    cpu: float
    memory_bytes: int
    loop_lag_s: float


class Activity(msgspec.Struct, frozen=True):
    """The metrics of all work with the same labels, such as the runs of `{"workflow": "checkout"}`."""

    labels: dict[str, str]
    red: RateErrorsDuration


class Saturation(msgspec.Struct, frozen=True):
    """The usage and the limit of a queue or pool that is not empty."""

    node: str
    name: str
    used: float
    limit: float


class Top(msgspec.Struct, frozen=True, kw_only=True):
    """The load of the cluster during a window that ends at `time`."""

    time: float
    window_s: float
    kinds: list[ReportedWorkKind]
    totals: dict[str, RateErrorsDuration]
    """The cluster's total for each of `kinds`, keyed by the kind's name."""
    activities: dict[str, list[Activity]]
    """The breakdown of each total. The busiest activities come first, and idle ones are omitted."""
    nodes: list[NodeLoad]
    """The load of each node that responded, sorted by name."""
    queues: list[Saturation]
    silent: list[str]


class Point(msgspec.Struct, frozen=True, kw_only=True):
    """The load during the interval that ends at `time`.

    `loop_lag_s` is that of the worst node. All other values are summed over the nodes.
    """

    time: float
    totals: dict[str, RateErrorsDuration]
    loop_lag_s: float
    cpu: float
    memory_bytes: int


class MetricSeries(msgspec.Struct, frozen=True):
    """A time series of load, oldest point first. Intervals for which no node has data are omitted."""

    step_s: float
    kinds: list[ReportedWorkKind]
    points: list[Point]
    silent: list[str]


@query("status")
async def top(
    runtime: Runtime, *, window_s: Annotated[float, Meta(ge=1, le=MAX_WINDOW_S)] = 10, at: float | None = None
) -> Top:
    """Return the load during the `window_s` before `at` (seconds since 1970), by default before now."""
    end, details, silent = await _details(runtime, window_s, at)
    summaries = [each.summary for each in details.values()]
    kinds = _reported(runtime, summaries)
    queues = [
        Saturation(node, f"{each.queue} {each.name}", each.used, each.limit)
        for node, detail in details.items()
        for each in detail.queues
        if each.limit
    ]
    return Top(
        time=end,
        window_s=window_s,
        kinds=[ReportedWorkKind(each.name, each.title, each.pending_title) for each in kinds],
        totals=_totals(kinds, summaries),
        activities={kind.name: _activities(kind, details.values()) for kind in kinds},
        nodes=[_load(node, kinds, each.summary) for node, each in details.items()],
        queues=sorted(queues, key=lambda each: -each.used / each.limit),
        silent=silent,
    )


@query("status")
async def history(
    runtime: Runtime,
    *,
    since_s: Annotated[float, Meta(gt=0, le=KEPT_S)] = KEPT_S,
    step_s: Annotated[float, Meta(ge=FRAME_S, le=MAX_WINDOW_S)] = 30,
    node: str = "",
) -> MetricSeries:
    """Return the load of all nodes, or of `node`, as a time series.

    A node's history is lost when the node stops.
    """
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
    known = {}
    for end, step in steps:
        answered = [each for each in step if each]
        if answered:
            known[end] = answered
    kinds = _reported(runtime, (each for step in known.values() for each in step))
    return MetricSeries(
        step_s,
        [ReportedWorkKind(each.name, each.title, each.pending_title) for each in kinds],
        [_point(end, kinds, step) for end, step in known.items()],
        answers.silent,
    )


async def activities_by_node(
    runtime: Runtime, kind: WorkKind, *, window_s: float = 10, at: float | None = None
) -> dict[str, list[Activity]]:
    """Return the activities of one kind of work by node name, for the same window as `top`."""
    _, details, _ = await _details(runtime, window_s, at)
    return {node: _activities(kind, [detail]) for node, detail in details.items()}


async def _details(
    runtime: Runtime, window_s: float, at: float | None
) -> tuple[float, dict[str, MetricsDetail], list[str]]:
    """Return the window's end, each node's metrics for the window, and the nodes that did not respond."""
    now = runtime.ports.clock.time()
    end = now if at is None else min(at, now)
    answers = await DETAIL.ask_all(runtime, Period(now - end, window_s))
    return end, {member.name: each for member, each in answers.answered.items() if each}, answers.silent


def _reported(runtime: Runtime, summaries: Iterable[Summary]) -> list[WorkKind]:
    """Return the kinds of work that have a title and that a node measures, in the order of their blocks."""
    names = {name for each in summaries for name in each.totals}
    return [kind for block in runtime.blocks for kind in block.work if kind.title and kind.name in names]


def _red(kind: WorkKind, parts: Sequence[tuple[Reading, float]]) -> RateErrorsDuration:
    """Combine the readings of several nodes, each with the seconds that it covers."""
    total = Reading.total([reading for reading, _ in parts])
    timed = sum(total.buckets)
    return RateErrorsDuration(
        math.fsum(reading.count / seconds for reading, seconds in parts),
        math.fsum(reading.errors / seconds for reading, seconds in parts),
        total.seconds / timed if timed else None,
        total.quantile_s(kind, 0.5),
        total.quantile_s(kind, 0.99),
        total.pending,
    )


def _totals(kinds: Sequence[WorkKind], nodes: Sequence[Summary]) -> dict[str, RateErrorsDuration]:
    return {
        kind.name: _red(kind, [(each.totals.get(kind.name, Reading()), each.seconds) for each in nodes])
        for kind in kinds
    }


def _load(name: str, kinds: Sequence[WorkKind], node: Summary) -> NodeLoad:
    cpu = node.cpu_s / node.seconds
    return NodeLoad(name, _totals(kinds, [node]), cpu, node.memory_bytes, node.loop_lag_s)


def _activities(kind: WorkKind, details: Iterable[MetricsDetail]) -> list[Activity]:
    found: defaultdict[Key, list[tuple[Reading, float]]] = defaultdict(list)
    for detail in details:
        for key, reading in detail.readings:
            if key[0] == kind.name:
                found[key[1:]].append((reading, detail.summary.seconds))
    activities = [
        Activity(dict(zip(kind.labels, values, strict=False)), _red(kind, found[values]))
        for values in sorted(found)
    ]
    return sorted(activities, key=lambda each: -each.red.per_s)


def _point(time: float, kinds: Sequence[WorkKind], nodes: Sequence[Summary]) -> Point:
    return Point(
        time=time,
        totals=_totals(kinds, nodes),
        loop_lag_s=max(each.loop_lag_s for each in nodes),
        cpu=sum(each.cpu_s / each.seconds for each in nodes),
        memory_bytes=sum(each.memory_bytes for each in nodes),
    )
