"""Windows in event time, and the watermark that closes them. No I/O.

The terms are those of Akidau et al., "The Dataflow Model" (VLDB 2015).
"""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import KW_ONLY, dataclass
from datetime import UTC, datetime
from typing import Annotated, NamedTuple

from ...errors import InvalidArgument
from ...ports.ranges import Range, check_fields

__all__ = ["Activity", "LateEvent", "Sliding", "Tumbling", "Window", "timestamp"]

_MAX_S = 10 * 366 * 86400
_MAX_EVENTS = 10_000


class LateEvent(Exception):
    """An event arrived after its window had closed. It goes to the dead letters."""


class Activity(NamedTuple):
    """What the watermark needs to know about one partition."""

    newest: float
    """The latest event time that the view has seen there, in seconds since 1970; 0 for none."""
    silent_s: float
    """How long it has had no events. 0 while it has a backlog."""


@dataclass(frozen=True)
class Window:
    """What all windows have in common. Raises `InvalidConfiguration` for a duration that is out of range."""

    seconds: Annotated[float, Range(1, _MAX_S, unit="seconds")]
    """The length of a window."""
    _: KW_ONLY
    late_s: Annotated[float, Range(0, _MAX_S)] = 5.0
    """How far out of order events may arrive. Windows stay open that much longer."""
    idle_s: Annotated[float, Range(0, _MAX_S)] = 10.0
    """How long a partition without events holds the watermark back."""

    def __post_init__(self) -> None:
        check_fields(self, "a window")

    def watermark(self, partitions: Collection[Activity]) -> float:
        """Return the event time before which no more events are expected.

        The slowest active partition decides. When all are idle, event time passes as fast as real time, so
        that the last window closes, too.
        """
        active = [each.newest for each in partitions if each.silent_s <= self.idle_s]
        if active:
            return min(active) - self.late_s
        newest = max(each.newest for each in partitions)
        return newest + min(each.silent_s for each in partitions) - self.late_s


@dataclass(frozen=True)
class Tumbling(Window):
    """Back-to-back windows of `seconds` each, aligned to 1970 in UTC: `Tumbling(60)` is each minute."""

    _: KW_ONLY
    keep_s: Annotated[float, Range(0, _MAX_S)] = 7 * 86400.0
    """How long the result of a window stays in the map after the window has ended, in event time."""

    def start(self, time: float) -> float:
        """Return when the window that contains `time` starts. Both are in seconds since 1970."""
        return math.floor(time / self.seconds) * self.seconds

    def key(self, key: str, time: datetime) -> str:
        """Return the map's key for the window that contains `time`: `ada/2026-12-01T12:00:00+00:00`."""
        return f"{key}/{datetime.fromtimestamp(self.start(timestamp(time)), UTC).isoformat()}"


@dataclass(frozen=True)
class Sliding(Window):
    """A window that moves with the events: it holds those that are less than `seconds` apart."""

    _: KW_ONLY
    most: Annotated[int, Range(1, _MAX_EVENTS, unit="events")] = 1000
    """How many events are buffered for one key."""


def timestamp(time: object) -> float:
    """Return an event time in seconds since 1970; raise `InvalidArgument` if it is not a usable one."""
    if not isinstance(time, datetime) or time.tzinfo is None or time.timestamp() < 0:
        raise InvalidArgument(
            f"an event time must be a datetime with a time zone, from 1970 on, not {time!r:.80}",
            hint="datetime.now(UTC) is one",
        )
    return time.timestamp()
