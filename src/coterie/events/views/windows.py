"""Windows in event time, and the watermark that closes them. No I/O.

The terms are those of Akidau et al., "The Dataflow Model" (VLDB 2015).
"""

import math
from collections.abc import Collection, Sequence
from dataclasses import KW_ONLY, dataclass, fields
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from typing import TYPE_CHECKING, Annotated, NamedTuple

import msgspec

from coterie._core.ranges import Range, check_fields
from coterie.errors import InvalidArgument, InvalidConfiguration

_MAX_S = 10 * 366 * 86400
_MAX_EVENTS = 10_000
_PUNCTUAL_S = 300.0
"""An event is punctual if it is published within this many seconds of its event time."""
_AHEAD_S = 1.0
"""An event is future-dated if its event time is more than this plus `late_s` after its publish time."""


class LateEvent(Exception):
    """An event arrived after its window had closed. It becomes a dead letter."""


_Length = Annotated[float, Range(1, _MAX_S, unit="seconds")]
_Most = Annotated[int, Range(1, _MAX_EVENTS, unit="events")]


class ViewPosition(msgspec.Struct, frozen=True):
    """The progress of one version of a view in one partition. Times are in seconds since 1970."""

    first: int = 0
    """The offset of the first event that this version has applied."""
    offset: int = 0
    """The offset after the last applied event."""
    newest: float = 0.0
    """The latest event time seen so far."""
    published: float = 0.0
    """When the last event was published."""
    punctual: tuple[float, float] = (0.0, 0.0)
    """The publish times at which the latest unbroken series of punctual events began and ended."""
    retention_s: float = 0.0
    """The topic's retention, as declared by this version of the application."""
    kind: str = ""
    """The kind of view or join that this version is. A new version must be of the same kind."""


class PartitionActivity(NamedTuple):
    """The state of one partition, as input for computing the watermark."""

    position: ViewPosition
    silent_s: float
    """How long the partition has had no events, or 0 while it has a backlog."""


@dataclass(frozen=True, kw_only=True)
class Window:
    """The base class of windows. Raises `InvalidConfiguration` for a duration that is out of range."""

    late_s: Annotated[float, Range(0, _MAX_S)] = 5.0
    """How far out of order events may arrive. Windows stay open that much longer."""
    idle_s: Annotated[float, Range(0, _MAX_S)] = 10.0
    """How long an idle partition, or one whose event times lag, may hold back the watermark."""

    def __post_init__(self) -> None:
        check_fields(self, "a window")

    @property
    def _shape(self) -> tuple[object, ...]:
        """The window's type and the parameters that the stored state of a view depends on."""
        return type(self), *(getattr(self, each.name) for each in fields(self) if not each.kw_only)

    def _seen(self, before: ViewPosition, time: float, published: float) -> ViewPosition:
        """Return a partition's position after an event. A future-dated event does not advance it."""
        if time > published + self.late_s + _AHEAD_S:
            return before
        since, until = before.punctual
        if published - time <= _PUNCTUAL_S:
            if published - until > self.idle_s:
                since = published
            until = published
        newest = max(before.newest, min(time, published))
        return ViewPosition(before.first, before.offset, newest, published, (since, until))

    def _watermark(self, partitions: Collection[PartitionActivity]) -> float:
        """Return the event time before which no more events are expected.

        The slowest active partition determines the watermark. When all partitions are idle, event time
        advances at the speed of real time, so that the last window closes too. While any partition is
        punctual, event time follows real time: the other partitions get `idle_s` seconds to keep up, measured
        by the publish times of their events.
        """
        active = [each.position for each in partitions if each.silent_s <= self.idle_s]
        if not active:
            # A maximum of 0 means that all events were future-dated.
            newest = max(each.position.newest for each in partitions) or math.inf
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
        """The interval between the starts of consecutive windows."""
        return self.seconds

    def start(self, time: float) -> float:
        """Return when the last window that contains `time` starts. Both are in seconds since 1970."""
        return math.floor(time / self.step_s) * self.step_s

    def containing(self, time: float) -> Sequence[tuple[str, float]]:
        """Return the key suffix and the end time of each window that contains `time`, in order."""
        step_s = self.step_s
        first = math.floor((time - self.seconds) / step_s) + 1
        last = math.floor(time / step_s)
        return _windows(first, last, step_s, self.seconds)

    def key(self, key: str, time: datetime) -> str:
        """Return the map's key for the last window that contains `time`: `ada/2026-12-01T12:00:00+00:00`."""
        return window_key(key, self.start(timestamp(time)))


@dataclass(frozen=True)
class Tumbling(Aligned):
    """Back-to-back windows of `seconds` each, aligned to the Unix epoch: `Tumbling(60)` is each minute."""

    if TYPE_CHECKING:  # The constructor also takes a `timedelta`, and stores its seconds.

        def __init__(
            self,
            seconds: float | timedelta,
            *,
            late_s: float | timedelta = ...,
            idle_s: float | timedelta = ...,
            keep_s: float | timedelta = ...,
        ) -> None: ...


@dataclass(frozen=True)
class Hopping(Aligned):
    """Overlapping windows of `seconds` each. A new window starts every `every_s` seconds.

    For example, `Hopping(300, every_s=60)` covers the last five minutes, once per minute.
    """

    every_s: _Length

    if TYPE_CHECKING:  # The constructor also takes a `timedelta`, and stores its seconds.

        def __init__(
            self,
            seconds: float | timedelta,
            every_s: float | timedelta,
            *,
            late_s: float | timedelta = ...,
            idle_s: float | timedelta = ...,
            keep_s: float | timedelta = ...,
        ) -> None: ...

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.every_s > self.seconds:
            raise InvalidConfiguration(
                f"{self!r} would leave gaps between windows", hint="every_s must not exceed seconds"
            )

    @property
    def step_s(self) -> float:
        return self.every_s


@dataclass(frozen=True, kw_only=True)
class Buffering(Window):
    """A window that holds events until the watermark has passed them."""

    most: _Most = 1000
    """The maximum number of events that are buffered for one key. Further ones become dead letters."""


@dataclass(frozen=True)
class Sliding(Buffering):
    """A window that moves with the events, and holds events that are less than `seconds` apart."""

    seconds: _Length

    if TYPE_CHECKING:  # The constructor also takes a `timedelta`, and stores its seconds.

        def __init__(
            self,
            seconds: float | timedelta,
            *,
            late_s: float | timedelta = ...,
            idle_s: float | timedelta = ...,
            most: int = ...,
        ) -> None: ...


@dataclass(frozen=True)
class SessionWindow(Window):
    """One window for each burst of a key's events. It closes after `gap_s` seconds without an event."""

    gap_s: _Length

    if TYPE_CHECKING:  # The constructor also takes a `timedelta`, and stores its seconds.

        def __init__(
            self,
            gap_s: float | timedelta,
            *,
            late_s: float | timedelta = ...,
            idle_s: float | timedelta = ...,
        ) -> None: ...


@dataclass(frozen=True)
class Latest(Buffering):
    """The window for a stream-table join.

    Each left event is paired with the latest right event up to its own time, however old that right event is.
    """

    if TYPE_CHECKING:  # The constructor also takes a `timedelta`, and stores its seconds.

        def __init__(
            self, *, late_s: float | timedelta = ..., idle_s: float | timedelta = ..., most: int = ...
        ) -> None: ...


def window_key(key: str, start: float) -> str:
    """Return the map key for the window of `key` that begins at `start`."""
    return f"{key}/{datetime.fromtimestamp(start, UTC).isoformat()}"


@lru_cache(maxsize=256)
def _windows(first: int, last: int, step_s: float, seconds: float) -> Sequence[tuple[str, float]]:
    starts = [number * step_s for number in range(min(first, last), last + 1)]
    return tuple((window_key("", start), start + seconds) for start in starts)


def timestamp(time: object) -> float:
    """Convert an event time to seconds since 1970.

    Raises `InvalidArgument` unless `time` is a timezone-aware `datetime` from 1970 or later.
    """
    if isinstance(time, datetime) and time.tzinfo is not None:
        seconds = time.timestamp()
        if seconds >= 0:
            return seconds
    raise InvalidArgument(
        f"an event time must be a datetime with a time zone, from 1970 on, got {time!r:.80}",
        hint="use an aware datetime, such as datetime.now(UTC)",
    )
