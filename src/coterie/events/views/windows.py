"""Windows in event time, and the watermark that closes them. No I/O.

The terms are those of Akidau et al., "The Dataflow Model" (VLDB 2015).
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from dataclasses import KW_ONLY, dataclass, fields
from datetime import UTC, datetime
from functools import lru_cache
from typing import Annotated, NamedTuple, TypeAlias

import msgspec

from coterie.errors import InvalidArgument, InvalidConfiguration
from coterie.lowlevel import Range, check_fields

__all__ = [
    "Hopping",
    "LateEvent",
    "Latest",
    "PartitionActivity",
    "SessionWindow",
    "Sliding",
    "Tumbling",
    "Window",
    "timestamp",
]

_MAX_S = 10 * 366 * 86400
_MAX_EVENTS = 10_000
_PUNCTUAL_S = 300.0
"""An event is punctual if it is published within so many seconds of its time."""
_AHEAD_S = 1.0
"""An event counts as future-dated if its time is more than this plus `late_s` after it was published."""


class LateEvent(Exception):
    """An event arrived after its window had closed. It goes to the dead letters."""


_Length: TypeAlias = Annotated[float, Range(1, _MAX_S, unit="seconds")]
_Most: TypeAlias = Annotated[int, Range(1, _MAX_EVENTS, unit="events")]


class ViewPosition(msgspec.Struct, frozen=True):
    """The progress of one version of a view in one partition. Times are in seconds since 1970."""

    first: int = 0
    """The offset of the first event that it has applied."""
    offset: int = 0
    """The offset after the last one."""
    newest: float = 0.0
    """The latest event time that it has seen."""
    published: float = 0.0
    """When the last event was published."""
    punctual: tuple[float, float] = (0.0, 0.0)
    """From when to when it has last had an unbroken series of events that were published on time."""
    retention_s: float = 0.0
    """What the version has declared for the topic."""
    kind: str = ""
    """The `Operator.kind` of the version."""


class PartitionActivity(NamedTuple):
    """What the watermark needs to know about one partition."""

    position: ViewPosition
    silent_s: float
    """How long it has had no events. 0 while it has a backlog."""


@dataclass(frozen=True, kw_only=True)
class Window:
    """What all windows have in common. Raises `InvalidConfiguration` for a duration that is out of range."""

    late_s: Annotated[float, Range(0, _MAX_S)] = 5.0
    """How far out of order events may arrive. Windows stay open that much longer."""
    idle_s: Annotated[float, Range(0, _MAX_S)] = 10.0
    """How long a partition without events, or with a slow clock, holds the watermark back."""

    def __post_init__(self) -> None:
        check_fields(self, "a window")

    @property
    def shape(self) -> tuple[object, ...]:
        """What the state of a view depends on."""
        return type(self), *(getattr(self, each.name) for each in fields(self) if not each.kw_only)

    def seen(self, before: ViewPosition, time: float, published: float) -> ViewPosition:
        """Return the position in a partition after an event. A future-dated one does not move it."""
        if time > published + self.late_s + _AHEAD_S:
            return before
        since, until = before.punctual
        if published - time <= _PUNCTUAL_S:
            since, until = since if published - until <= self.idle_s else published, published
        newest = max(before.newest, min(time, published))
        return ViewPosition(before.first, before.offset, newest, published, (since, until))

    def watermark(self, partitions: Collection[PartitionActivity]) -> float:
        """Return the event time before which no more events are expected.

        The slowest active partition decides. When all are idle, event time passes as fast as real time, so
        that the last window closes, too. And while any partition is punctual, event time is real time: the
        others get `idle_s` to keep up, counted by when their events were published.
        """
        active = [each.position for each in partitions if each.silent_s <= self.idle_s]
        if not active:
            newest = max(each.position.newest for each in partitions) or math.inf  # All were future-dated.
            return newest + min(each.silent_s for each in partitions) - self.late_s
        overdue = min(each.published for each in active) - self.idle_s
        live = (each.position for each in partitions if 0 < each.position.punctual[0] <= overdue)
        real = [each.newest - max(0, each.punctual[1] - overdue) for each in live]
        return max([min(each.newest for each in active), *real]) - self.late_s


@dataclass(frozen=True)
class Aligned(Window):
    """Windows of `seconds` each, which begin at fixed times."""

    seconds: _Length
    _: KW_ONLY
    keep_s: Annotated[float, Range(0, _MAX_S)] = 7 * 86400.0
    """How long the result of a window stays in the map after the window has ended, in event time."""

    @property
    def step_s(self) -> float:
        """How far their beginnings are apart."""
        return self.seconds

    def start(self, time: float) -> float:
        """Return when the last window that contains `time` starts. Both are in seconds since 1970."""
        return math.floor(time / self.step_s) * self.step_s

    def containing(self, time: float) -> Sequence[tuple[str, float]]:
        """Return what the key ends with, and the end, of each window that contains `time`, in order."""
        step_s = self.step_s
        first, last = math.floor((time - self.seconds) / step_s) + 1, math.floor(time / step_s)
        return _windows(first, last, step_s, self.seconds)

    def key(self, key: str, time: datetime) -> str:
        """Return the map's key for the last window that contains `time`: `ada/2026-12-01T12:00:00+00:00`."""
        return window_key(key, self.start(timestamp(time)))


@dataclass(frozen=True)
class Tumbling(Aligned):
    """Back-to-back windows of `seconds` each, aligned to 1970 in UTC: `Tumbling(60)` is each minute."""


@dataclass(frozen=True)
class Hopping(Aligned):
    """Overlapping windows of `seconds` each, of which one begins `every_s`: `Hopping(300, every_s=60)`."""

    every_s: _Length

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.every_s > self.seconds:
            raise InvalidConfiguration(f"{self!r} would leave gaps", hint="every_s must not exceed seconds")

    @property
    def step_s(self) -> float:
        return self.every_s


@dataclass(frozen=True, kw_only=True)
class Buffering(Window):
    """A window that holds events until the watermark has passed them."""

    most: _Most = 1000
    """How many events are buffered for one key."""


@dataclass(frozen=True)
class Sliding(Buffering):
    """A window that moves with the events: it holds those that are less than `seconds` apart."""

    seconds: _Length


@dataclass(frozen=True)
class SessionWindow(Window):
    """A window for each burst of a key's events. It ends when there is none for `gap_s`."""

    gap_s: _Length


@dataclass(frozen=True)
class Latest(Buffering):
    """For a join with a table: each left event meets the latest right event up to its time, however old."""


def window_key(key: str, start: float) -> str:
    """Return the name of a key's window that begins at `start`."""
    return f"{key}/{datetime.fromtimestamp(start, UTC).isoformat()}"


@lru_cache(maxsize=256)
def _windows(first: int, last: int, step_s: float, seconds: float) -> Sequence[tuple[str, float]]:
    starts = [number * step_s for number in range(min(first, last), last + 1)]
    return tuple((window_key("", start), start + seconds) for start in starts)


def timestamp(time: object) -> float:
    """Return an event time in seconds since 1970; raise `InvalidArgument` if it is not a usable one."""
    if not isinstance(time, datetime) or time.tzinfo is None or (seconds := time.timestamp()) < 0:
        raise InvalidArgument(
            f"an event time must be a datetime with a time zone, from 1970 on, not {time!r:.80}",
            hint="datetime.now(UTC) is one",
        )
    return seconds
