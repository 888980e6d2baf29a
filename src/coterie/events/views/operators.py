"""What views and joins compute for one key. No I/O.

An operator changes a `Cell` when events arrive or a timer fires, and returns the calls that follow.
"""

from __future__ import annotations

import abc
import math
from bisect import insort
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import reduce
from typing import Any, NamedTuple, TypeAlias

import msgspec

from coterie import StrongMap, Transaction
from coterie.errors import InvalidArgument, InvalidConfiguration

from ..definition import check_plain_functions
from ..topic import BaseTopic
from .windows import Aligned, Buffering, Latest, SessionWindow, Sliding, Window, window_key

__all__ = [
    "Cell",
    "Input",
    "JoinOperator",
    "Operator",
    "SlidingJoin",
    "UserCall",
    "ViewSource",
    "fold_over",
    "join_over",
]

Then: TypeAlias = Callable[..., Awaitable[None] | None]


class ViewSource(NamedTuple):
    """A topic that a view reads, and how to find the key and the time of an event, if not the topic's own."""

    topic: BaseTopic[Any]
    key: Callable[[Any], str] | None
    at: Callable[[Any], datetime] | None


class Input(msgspec.Struct, gc=False):
    """An event, with the index of its source, its event time, and the time at which it was published."""

    source: int
    key: str
    time: float
    published: float
    value: Any


class UserCall(msgspec.Struct, array_like=True):
    """A call of one of the program's functions, with its encoded arguments. It can be stored."""

    key: str
    arguments: tuple[bytes, ...]
    error: str = ""
    """If not empty, it only reports that a timer was dropped for this error."""
    load: int = 0
    """If it waits in the queue of its key: the size of all calls so far since that was empty."""


class Buffered(msgspec.Struct, array_like=True, gc=False):
    """An event that waits in a window."""

    time: float
    value: bytes
    source: int = 0
    matched: bool = False


class Cell(msgspec.Struct, omit_defaults=True):
    """The state of one key. A cell without a value is deleted."""

    result: bytes = b""
    """What the view's map shows for the key, encoded."""
    events: list[Buffered] = []
    start: float = 0.0
    end: float = 0.0
    """When the window of `result` begins, and when it ends."""
    closed: bool = False
    settled: Buffered | None = None
    """In a table: the latest event that has left the buffer."""


class Operator(abc.ABC):
    """The computation of a view. Times are event times, in seconds since 1970."""

    sources: Sequence[ViewSource]
    then: Then | None
    window: Window | None

    @property
    def kind(self) -> str:
        """What all versions must have in common. Only then can one tell which calls another has made."""
        return "a view"

    @property
    def reacts_at_once(self) -> bool:
        """Whether `add` returns calls."""
        return self.then is not None and isinstance(self.window, Sliding | None)

    @property
    def memory_s(self) -> float:
        """For how long an event matters."""
        return math.inf

    @property
    def delay_s(self) -> int:
        """For how long after an event its own call is due. Another version may wait longer, or less."""
        return 0

    def cells(self, event: Input) -> Sequence[tuple[str, float]]:
        """Return the key of each cell that an event belongs to, and the time for its `timers`."""
        return ((event.key, event.time),)

    def timers(self, time: float) -> tuple[float, ...]:
        """Return when to `expire` a cell. At the first of these times, an event leaves the buffer."""
        return ()

    def closes(self, time: float) -> tuple[float, ...]:
        """Return when to `expire` the cell of an event that waits in a timer, because it has no `cells`."""
        return ()

    def is_late(self, event: Input, watermark: float) -> bool:
        """Return whether state that an event needs may be gone."""
        return self.window is not None and event.time < watermark

    @abc.abstractmethod
    def add(self, cell: Cell, events: Sequence[Input], time: float) -> list[UserCall]:
        """Add events to a cell for which `cells` has returned `time`. A buffer gets one at a time."""

    def expire(self, cell: Cell, key: str, now: float) -> list[UserCall]:
        """Close and drop what has ended by `now`."""
        return []

    def meet(self, cell: Cell, key: str, event: Buffered) -> list[UserCall]:
        """Take an event that has waited in a timer. They come in the order of their times."""
        return []

    @abc.abstractmethod
    def run(self, txn: Transaction, call: UserCall) -> Awaitable[None] | None:
        """Make a call."""

    def is_ahead(self, cell: Cell, event: Input, max_value_bytes: int, stop: float = math.inf) -> bool:
        """Return whether the buffer is full, and will have room when the watermark gets to an event.

        So a backlog fills a buffer no more than its events would have done as they came. Timers from the
        time `stop` on cannot fire, and make no room.
        """
        if not isinstance(self.window, Buffering):
            return False
        oldest = next((each for each in cell.events if each.source == event.source), None)
        if oldest is None or not self._has_ended(oldest, event, stop):
            return False
        # A quarter leaves room for the other inputs in one value of the Store.
        is_large = sum([len(each.value) for each in cell.events]) > max_value_bytes // 4
        return is_large or len(cell.events) >= self.window.most <= len(self._held(cell, event))

    def buffered(self, event: Input) -> Buffered:
        """Return an event as it is stored."""
        return Buffered(event.time, self.sources[event.source].topic.codec.encode(event.value), event.source)

    def _has_ended(self, old: Buffered, event: Input, stop: float = math.inf) -> bool:
        """Return whether `old` leaves the buffer before `stop`, once the watermark gets to `event`."""
        assert self.window is not None  # noqa: S101 - it has a buffer
        due = math.ceil(self.timers(old.time)[0])
        return due < stop and due <= min(event.time, event.published) - self.window.late_s

    def _held(self, cell: Cell, event: Input) -> list[Buffered]:
        """Return the events that compete with `event` for room. Later ones are of an input that is ahead."""
        return [each for each in cell.events if each.source == event.source and each.time <= event.time]

    def _buffer(self, cell: Cell, event: Input, most: int) -> Buffered:
        held = self._held(cell, event) if len(cell.events) >= most else ()
        if sum(not self._has_ended(each, event) for each in held) >= most:
            raise InvalidArgument(
                f"the window already holds {most} events with the key {event.key!r}",
                hint="use a more specific key, a shorter window, or a larger most=",
            )
        insort(cell.events, added := self.buffered(event), key=lambda each: each.time)
        return added

    def _value(self, event: Buffered) -> Any:
        return self.sources[event.source].topic.codec.decode(event.value)


@dataclass
class Fold(Operator):
    """Folds all events of a key."""

    sources: Sequence[ViewSource]
    into: StrongMap[Any]
    fold: Callable[[Any, Any], Any]
    initial: bytes
    """Encoded, so that each key starts with a copy of its own."""
    then: Then | None
    window: Window | None

    def __post_init__(self) -> None:
        check_plain_functions(f"the view {self.into.name!r}", fold=self.fold)

    def add(self, cell: Cell, events: Sequence[Input], time: float) -> list[UserCall]:
        cell.result = self._folded([each.value for each in events], cell.result)
        return self._announce(events[0].key, [cell.result])

    def cells(self, event: Input) -> Sequence[tuple[str, float]]:
        return ((event.key, event.time if self.window else 0.0),)

    def run(self, txn: Transaction, call: UserCall) -> Awaitable[None] | None:
        key, result = call.arguments
        return self.then(txn, key.decode(), self.into.codec.decode(result)) if self.then else None

    def _folded(self, events: Iterable[Any], before: bytes = b"") -> bytes:
        return self.into.encode_plain(
            reduce(self.fold, events, self.into.codec.decode(before or self.initial))
        )

    def _announce(self, key: str, results: Iterable[bytes], name: str = "") -> list[UserCall]:
        return (
            [] if self.then is None else [UserCall(key, ((name or key).encode(), each)) for each in results]
        )


class AlignedFold(Fold):
    """Folds the events of a key in each tumbling or hopping window, and announces the result at its end."""

    window: Aligned

    @property
    def memory_s(self) -> float:
        return max(self.window.seconds, self.window.keep_s)

    def cells(self, event: Input) -> Sequence[tuple[str, float]]:
        return [(event.key + suffix, end) for suffix, end in self.window.containing(event.time)]

    def timers(self, time: float) -> tuple[float, ...]:
        return time, time + self.window.keep_s

    def is_late(self, event: Input, watermark: float) -> bool:
        return event.time < watermark and self.window.containing(event.time)[0][1] <= watermark

    def add(self, cell: Cell, events: Sequence[Input], time: float) -> list[UserCall]:
        cell.result, cell.end = self._folded([each.value for each in events], cell.result), time
        return []

    def expire(self, cell: Cell, key: str, now: float) -> list[UserCall]:
        is_new = cell.result and not cell.closed
        calls = self._announce(key.rpartition("/")[0], [cell.result], key) if is_new else []
        cell.closed = True
        if now >= cell.end + self.window.keep_s:
            cell.result = b""
        return calls


class SlidingFold(Fold):
    """Folds the recent events of a key. A window ends at each event."""

    window: Sliding

    @property
    def memory_s(self) -> float:
        return self.window.seconds

    def timers(self, time: float) -> tuple[float, ...]:
        return (time + self.window.seconds,)

    def add(self, cell: Cell, events: Sequence[Input], time: float) -> list[UserCall]:
        (event,) = events
        if len(held := self._held(cell, event)) >= self.window.most:
            del cell.events[: len(held) - self.window.most + 1]
        self._buffer(cell, event, self.window.most)
        cell.end = max(cell.end, min(time, event.published + self.window.late_s))  # Not in the future.
        cell.result = self._until(cell, cell.end)
        # An event that arrives out of order also belongs to the windows of those that have overtaken it.
        ends = {each.time for each in cell.events if 0 <= each.time - time < self.window.seconds}
        return self._announce(event.key, (self._until(cell, end) for end in sorted(ends)))

    def expire(self, cell: Cell, key: str, now: float) -> list[UserCall]:
        cell.events = [each for each in cell.events if each.time + self.window.seconds > now]
        cell.result = self._until(cell, max(cell.end, now))
        return []

    def _until(self, cell: Cell, end: float) -> bytes:
        events = [self._value(each) for each in cell.events if 0 <= end - each.time < self.window.seconds]
        return self._folded(events) if events else b""


class SessionFold(Fold):
    """Folds each burst of a key's events in the order of their times, and announces the result at its end."""

    window: SessionWindow

    @property
    def memory_s(self) -> float:
        return self.window.gap_s

    def cells(self, event: Input) -> Sequence[tuple[str, float]]:
        return ()

    def closes(self, time: float) -> tuple[float, ...]:
        return (time + self.window.gap_s,)

    def meet(self, cell: Cell, key: str, event: Buffered) -> list[UserCall]:
        calls = self.expire(cell, key, event.time)
        cell.start, cell.end = cell.start if cell.result else event.time, event.time + self.window.gap_s
        cell.result = self._folded([self._value(event)], cell.result)
        return calls

    def expire(self, cell: Cell, key: str, now: float) -> list[UserCall]:
        if not cell.result or now < cell.end:
            return []
        result, cell.result = cell.result, b""
        return self._announce(key, [result], window_key(key, cell.start))


@dataclass
class JoinOperator(Operator):
    """Calls `then` for pairs of a left and a right event, and `unmatched` for left ones that are in none."""

    sources: Sequence[ViewSource]
    window: Window
    then: Then
    unmatched: Then | None

    def __post_init__(self) -> None:
        left, right = (source.topic for source in self.sources)
        if left is right:
            raise InvalidConfiguration(
                f"{left!r} cannot be joined with itself", hint="use a view with a Sliding window"
            )

    @property
    def kind(self) -> str:
        return f"a join with a {type(self.window).__name__} window"

    def run(self, txn: Transaction, call: UserCall) -> Awaitable[None] | None:
        values = [
            each.topic.codec.decode(value) for each, value in zip(self.sources, call.arguments, strict=False)
        ]
        function = self.then if len(values) == 2 else self.unmatched
        return function(txn, *values) if function else None

    def _alone(self, key: str, events: Iterable[Buffered]) -> list[UserCall]:
        return [] if self.unmatched is None else [UserCall(key, (each.value,)) for each in events]


class SlidingJoin(JoinOperator):
    """Pairs events that have the same key and are less than a window apart."""

    window: Sliding

    @property
    def memory_s(self) -> float:
        return self.window.seconds

    @property
    def delay_s(self) -> int:
        return math.ceil(self.window.seconds)

    def timers(self, time: float) -> tuple[float, ...]:
        return (time + self.delay_s,)  # So all versions have the same events in one timer.

    def add(self, cell: Cell, events: Sequence[Input], time: float) -> list[UserCall]:
        (event,) = events
        added, calls = self._buffer(cell, event, self.window.most), []
        for other in cell.events:
            if other.source != event.source and abs(other.time - time) < self.window.seconds:
                added.matched = other.matched = True
                pair = added.value, other.value
                calls.append(UserCall(event.key, pair[::-1] if event.source else pair))
        return calls

    def expire(self, cell: Cell, key: str, now: float) -> list[UserCall]:
        expired = [each for each in cell.events if each.time + self.delay_s <= now]
        del cell.events[: len(expired)]
        return self._alone(key, (each for each in expired if each.source == 0 and not each.matched))

    def follow(self, cell: Cell, live: Cell) -> None:
        """In a standby: count an event as matched only if the live version has called `then` for it."""
        called = {(each.source, each.time, each.value): each.matched for each in live.events}
        for each in cell.events:
            each.matched = called.get((each.source, each.time, each.value), each.matched)


class TableJoin(JoinOperator):
    """Pairs each left event with the right one that was the latest of its key then.

    A cell has only the right events. A left one waits in a timer, so a busy key needs no buffer.
    """

    window: Latest

    def cells(self, event: Input) -> Sequence[tuple[str, float]]:
        return super().cells(event) if event.source else ()

    def timers(self, time: float) -> tuple[float, ...]:
        return (math.floor(time) + 2,)  # After all left events of its second.

    def is_late(self, event: Input, watermark: float) -> bool:
        return not event.source and event.time < watermark  # A late change of the table holds from now on.

    def add(self, cell: Cell, events: Sequence[Input], time: float) -> list[UserCall]:
        if cell.settled is None or cell.settled.time <= time:
            self._buffer(cell, events[0], self.window.most)
        return []

    def expire(self, cell: Cell, key: str, now: float) -> list[UserCall]:
        if passed := [each for each in cell.events if each.time < now - 1]:
            del cell.events[: len(passed)]
            last = passed[-1]
            cell.settled = None if self._value(last) is None else last
        return []

    def meet(self, cell: Cell, key: str, event: Buffered) -> list[UserCall]:
        rows = [cell.settled] if cell.settled else []
        rows += [each for each in cell.events if each.time <= event.time]
        if not rows or self._value(rows[-1]) is None:
            return self._alone(key, [event])
        return [UserCall(key, (event.value, rows[-1].value))]


def fold_over(window: object) -> type[Fold]:
    """Return the operator that folds in such a window, or without one."""
    match window:
        case None:
            return Fold
        case Aligned():
            return AlignedFold
        case Sliding():
            return SlidingFold
        case SessionWindow():
            return SessionFold
    raise InvalidConfiguration(
        f"a window must be Tumbling, Hopping, Sliding or SessionWindow, not {window!r}"
    )


def join_over(window: object) -> type[JoinOperator]:
    """Return the operator that joins in such a window."""
    match window:
        case Sliding():
            return SlidingJoin
        case Latest():
            return TableJoin
    raise InvalidConfiguration(f"the window of a join must be Sliding(seconds) or Latest(), not {window!r}")
