"""What views and joins compute for one key. No I/O.

An operator changes a `Cell` when an event arrives or a timer fires, and returns the callbacks that follow.
"""

from __future__ import annotations

import abc
from bisect import insort
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import reduce
from typing import Any, NamedTuple, TypeAlias

import msgspec

from ...errors import InvalidArgument, InvalidConfiguration
from ...state.strong import StrongMap
from ..definition import check_plain_functions
from ..topic import Topic
from .windows import Sliding, Tumbling, Window

__all__ = ["Callback", "Cell", "Input", "Join", "Operator", "Source", "fold_over"]

Then: TypeAlias = Callable[..., Awaitable[None] | None]
Callback: TypeAlias = tuple[Then, tuple[Any, ...]]
"""A function of the program, and the arguments that follow its transaction."""


class Source(NamedTuple):
    """A topic that a view reads, and how to find the key and the time of an event, if not the topic's own."""

    topic: Topic[Any]
    key: Callable[[Any], str] | None
    at: Callable[[Any], datetime] | None


class Input(NamedTuple):
    """An event, with the index of its source and its event time in seconds since 1970."""

    source: int
    key: str
    time: float
    value: Any


class Buffered(msgspec.Struct, array_like=True):
    """An event that waits in a window."""

    time: float
    value: bytes
    source: int = 0
    matched: bool = False


class Cell(msgspec.Struct, omit_defaults=True):
    """The state of one key. An empty cell is deleted."""

    result: bytes = b""
    """What the view's map shows for the key, encoded."""
    events: list[Buffered] = []
    end: float = 0.0
    """When its tumbling window ends."""
    closed: bool = False


class Operator(abc.ABC):
    """The computation of a view. Times are event times, in seconds since 1970."""

    sources: Sequence[Source]
    then: Then | None
    window: Window | None

    def cell_key(self, event: Input) -> str:
        """Return the key of the cell that an event belongs to."""
        return event.key

    def is_late(self, time: float, watermark: float) -> bool:
        """Return whether state that an event needs may be gone."""
        return self.window is not None and time < watermark

    def timers(self, time: float) -> tuple[float, ...]:
        """Return the times at which to `expire` the cell of an event."""
        return () if self.window is None else (time + self.window.seconds,)

    @abc.abstractmethod
    def add(self, cell: Cell, event: Input) -> list[Callback]:
        """Add an event to its cell."""

    def expire(self, cell: Cell, key: str, now: float) -> list[Callback]:
        """Close and drop what has ended by `now`."""
        return []

    def _buffer(self, cell: Cell, event: Input, *, matched: bool = False) -> None:
        value = self.sources[event.source].topic.codec.encode(event.value)
        insort(cell.events, Buffered(event.time, value, event.source, matched), key=lambda each: each.time)

    def _value(self, event: Buffered) -> Any:
        return self.sources[event.source].topic.codec.decode(event.value)


@dataclass
class Fold(Operator):
    """Folds all events of a key."""

    sources: Sequence[Source]
    into: StrongMap[Any]
    fold: Callable[[Any, Any], Any]
    initial: bytes
    """Encoded, so that each key starts with a copy of its own."""
    then: Then | None
    window: Window | None

    def __post_init__(self) -> None:
        check_plain_functions(f"the view {self.into.name!r}", fold=self.fold)

    def add(self, cell: Cell, event: Input) -> list[Callback]:
        cell.result = self._folded([event.value], cell.result)
        return self._announce(event.key, [cell.result])

    def _folded(self, events: Iterable[Any], before: bytes = b"") -> bytes:
        return self.into.encode(reduce(self.fold, events, self.into.codec.decode(before or self.initial)))

    def _announce(self, key: str, results: Iterable[bytes]) -> list[Callback]:
        if self.then is None:
            return []
        return [(self.then, (key, self.into.codec.decode(result))) for result in results]


class TumblingFold(Fold):
    """Folds the events of a key in each window, and announces the result when the window closes."""

    window: Tumbling

    def cell_key(self, event: Input) -> str:
        return self.window.key(event.key, datetime.fromtimestamp(event.time, UTC))

    def is_late(self, time: float, watermark: float) -> bool:
        return self._end(time) <= watermark

    def timers(self, time: float) -> tuple[float, ...]:
        return self._end(time), self._end(time) + self.window.keep_s

    def add(self, cell: Cell, event: Input) -> list[Callback]:
        cell.result, cell.end = self._folded([event.value], cell.result), self._end(event.time)
        return []

    def expire(self, cell: Cell, key: str, now: float) -> list[Callback]:
        callbacks = [] if cell.closed or not cell.result else self._announce(key, [cell.result])
        cell.closed = True
        if now >= cell.end + self.window.keep_s:
            cell.result = b""
        return callbacks

    def _end(self, time: float) -> float:
        return self.window.start(time) + self.window.seconds


class SlidingFold(Fold):
    """Folds the recent events of a key. A window ends at each event."""

    window: Sliding

    def add(self, cell: Cell, event: Input) -> list[Callback]:
        self._buffer(cell, event)
        del cell.events[: -self.window.most]
        self._show_newest(cell)
        # An event that arrives out of order also belongs to the windows of those that have overtaken it.
        ends = {each.time for each in cell.events if 0 <= each.time - event.time < self.window.seconds}
        return self._announce(event.key, (self._until(cell, end) for end in sorted(ends)))

    def expire(self, cell: Cell, key: str, now: float) -> list[Callback]:
        cell.events = [each for each in cell.events if each.time + self.window.seconds > now]
        self._show_newest(cell)
        return []

    def _show_newest(self, cell: Cell) -> None:
        cell.result = self._until(cell, cell.events[-1].time) if cell.events else b""

    def _until(self, cell: Cell, end: float) -> bytes:
        return self._folded(
            self._value(each) for each in cell.events if 0 <= end - each.time < self.window.seconds
        )


@dataclass
class Join(Operator):
    """Pairs events of two sources that have the same key and are less than a window apart."""

    sources: Sequence[Source]
    window: Sliding
    then: Then
    unmatched: Then | None

    def __post_init__(self) -> None:
        if type(self.window) is not Sliding:
            raise InvalidConfiguration(f"the window of a join must be Sliding(seconds), not {self.window!r}")
        left, right = (source.topic for source in self.sources)
        if left is right:
            raise InvalidConfiguration(
                f"{left!r} cannot be joined with itself", hint="use a view with a Sliding window"
            )

    def add(self, cell: Cell, event: Input) -> list[Callback]:
        if len(cell.events) >= self.window.most:
            raise InvalidArgument(
                f"the join already holds {self.window.most} events with the key {event.key!r}",
                hint="use a more specific key, a shorter window, or a larger Sliding(most=...)",
            )
        callbacks: list[Callback] = []
        for other in cell.events:
            if other.source != event.source and abs(other.time - event.time) < self.window.seconds:
                other.matched = True
                pair = event.value, self._value(other)
                callbacks.append((self.then, pair[::-1] if event.source else pair))
        self._buffer(cell, event, matched=bool(callbacks))
        return callbacks

    def expire(self, cell: Cell, key: str, now: float) -> list[Callback]:
        expired = [each for each in cell.events if each.time + self.window.seconds <= now]
        del cell.events[: len(expired)]
        if self.unmatched is None:
            return []
        return [
            (self.unmatched, (self._value(each),))
            for each in expired
            if each.source == 0 and not each.matched
        ]


def fold_over(window: object) -> type[Fold]:
    """Return the operator that folds in such a window, or without one."""
    match window:
        case None:
            return Fold
        case Tumbling():
            return TumblingFold
        case Sliding():
            return SlidingFold
    raise InvalidConfiguration(f"a window must be Tumbling(seconds) or Sliding(seconds), not {window!r}")
