"""The last hour of a node's metrics, in bounded memory. No I/O: readings and times are inputs.

Queries specify a period by how long ago it ended, and the node uses its monotonic clock, so wall clocks need
not agree.
"""

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Mapping, Sequence
from operator import attrgetter
from typing import Annotated

import msgspec

from coterie._core.cluster.node_requests import NodeRequest
from coterie._core.ports.usage import Usage
from coterie._core.telemetry.red import Key, Reading

FRAME_S = 5.0
KEPT_S = 3600.0
MAX_WINDOW_S = 300.0
"""The longest period that a node aggregates. It is limited because that work runs on the event loop."""
MAX_PERIODS = 720
_MAX_DETAIL_BYTES = 16 * 2**20
_FULLEST_QUEUES = 10


class Period(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A period that ended `ago_s` ago."""

    ago_s: float
    length_s: Annotated[float, msgspec.Meta(gt=0, le=MAX_WINDOW_S)]


Periods = Annotated[list[Period], msgspec.Meta(max_length=MAX_PERIODS)]


class Snapshot(msgspec.Struct, frozen=True):
    """A node's metrics at one monotonic time.

    `readings` and `cpu_s` are cumulative since the node started.
    """

    time: float
    readings: Mapping[Key, Reading] = {}
    queues: Sequence[Usage] = ()
    cpu_s: float = 0.0
    memory_bytes: int = 0
    loop_lag_s: float = 0.0
    """The worst event loop lag since the last recorded snapshot."""


class Summary(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What a node did in `seconds`: one reading for each kind of work that it measures, even if idle."""

    seconds: float
    totals: dict[str, Reading]
    cpu_s: float
    memory_bytes: int
    loop_lag_s: float


class MetricsDetail(msgspec.Struct, frozen=True, array_like=True):
    """A summary, the readings that it aggregates, and the fullest queues at the end of the period."""

    summary: Summary
    readings: list[tuple[Key, Reading]]
    queues: list[Usage]


class _Frame(msgspec.Struct, gc=False):
    began: float
    ended: float
    summary: Summary
    detail: bytes
    """The encoded `MetricsDetail`, which is compact and has a known size. Empty once it has been dropped."""


DETAIL = NodeRequest[Period, MetricsDetail | None]("metrics.detail")
SUMMARIES = NodeRequest[Periods, list[Summary | None]]("metrics.summaries")


class MetricHistory:
    """Stores the changes between consecutive snapshots, as frames.

    When the details exceed `max_bytes`, the oldest frames keep only their summary.
    """

    def __init__(self, start: Snapshot, max_bytes: int = _MAX_DETAIL_BYTES) -> None:
        self.size: int = 0
        """The total size of all details, in bytes."""
        self.dropped: int = 0
        """How many frames have lost their detail before they were an hour old."""
        self._last = start
        self._max_bytes = max_bytes
        self._frames: list[_Frame] = []

    def record(self, now: Snapshot) -> None:
        """Store a frame with the changes since the previous call."""
        frames = self._frames
        frames.append(self._frame(now))
        self._last = now
        self.size += len(frames[-1].detail)
        while frames[0].ended <= now.time - KEPT_S:
            self.size -= len(frames.pop(0).detail)
        for frame in frames:
            if self.size <= self._max_bytes:
                break
            self.size -= len(frame.detail)
            if frame.detail:
                self.dropped += 1
            frame.detail = b""

    def summaries(self, now: Snapshot, periods: Sequence[Period]) -> list[Summary | None]:
        """Return a summary of the frames that overlap each period, or None where there are none."""
        frames = [*self._frames, self._frame(now)]
        return [_summary(_overlapping(frames, period)) for period in periods]

    def detail(self, now: Snapshot, period: Period) -> MetricsDetail | None:
        """Return the detail of the frames that overlap `period`, or None if there are none."""
        frames = _overlapping([*self._frames, self._frame(now)], period)
        detailed = [frame for frame in frames if frame.detail]
        if (summary := _summary(detailed or frames)) is None:
            return None
        if not detailed:
            return MetricsDetail(summary, [], [])
        details = [msgspec.msgpack.decode(frame.detail, type=MetricsDetail) for frame in detailed]
        readings = _over_time([dict(each.readings) for each in details])
        return MetricsDetail(summary, list(readings.items()), details[-1].queues)

    def _frame(self, now: Snapshot) -> _Frame:
        last = self._last
        readings: list[tuple[Key, Reading]] = []
        by_kind: dict[str, list[Reading]] = {key[0]: [] for key in now.readings}
        for key, reading in now.readings.items():
            before = last.readings.get(key)
            if reading.pending or (reading != before and reading.count):
                change = reading.since(before)
                readings.append((key, change))
                by_kind[key[0]].append(change)
        totals = {kind: Reading.total(changes) for kind, changes in by_kind.items()}
        summary = Summary(
            now.time - last.time, totals, now.cpu_s - last.cpu_s, now.memory_bytes, now.loop_lag_s
        )
        queues = sorted((each for each in now.queues if each.used), key=attrgetter("ratio"), reverse=True)
        detail = msgspec.msgpack.encode(MetricsDetail(summary, readings, queues[:_FULLEST_QUEUES]))
        # Copied, because the encoder's result holds on to its spare capacity.
        return _Frame(last.time, now.time, summary, bytes(memoryview(detail)))


def _overlapping(frames: list[_Frame], period: Period) -> list[_Frame]:
    end = frames[-1].ended - period.ago_s
    first = bisect_right(frames, end - period.length_s, key=attrgetter("ended"))
    return frames[first : bisect_left(frames, end, key=attrgetter("began"))]


def _summary(frames: Sequence[_Frame]) -> Summary | None:
    parts = [frame.summary for frame in frames]
    if not (seconds := sum(each.seconds for each in parts)):
        return None
    return Summary(
        seconds,
        _over_time([each.totals for each in parts]),
        sum(each.cpu_s for each in parts),
        parts[-1].memory_bytes,
        max(each.loop_lag_s for each in parts),
    )


def _over_time[K](frames: Sequence[Mapping[K, Reading]]) -> dict[K, Reading]:
    """Add up consecutive readings. `pending` is a gauge, so it is taken from the last frame."""
    found: defaultdict[K, list[Reading]] = defaultdict(list)
    for frame in frames:
        for key, reading in frame.items():
            found[key].append(reading)
    return {key: Reading.total(each, frames[-1].get(key, Reading()).pending) for key, each in found.items()}
