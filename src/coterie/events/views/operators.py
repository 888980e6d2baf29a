"""The computations of views and joins for one key. No I/O.

An operator updates a key's state (its `Cell`) when events arrive or a timer fires, and returns the
application callbacks to run.
"""

import abc
import math
from bisect import insort
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import reduce
from typing import Any, NamedTuple

import msgspec

from coterie import StrongMap, Transaction
from coterie.errors import InvalidArgument, InvalidConfiguration

from ..definition import check_plain_functions
from ..topic import BaseTopic
from .windows import Aligned, Buffering, Latest, SessionWindow, Sliding, Window, window_key

type Then = Callable[..., Awaitable[None] | None]


class ViewSource(NamedTuple):
    """An input topic of a view, with optional functions that extract an event's key and event time."""

    topic: BaseTopic[Any]
    key: Callable[[Any], str] | None
    at: Callable[[Any], datetime] | None


class Input(msgspec.Struct, gc=False):
    """An event, with the index of its source, its event time, and the time at which it was published."""

    source: int
    key: str
    time: float
    published: float
    value: object


class UserCall(msgspec.Struct, array_like=True):
    """A storable call of an application's `then` or `unmatched` callback, with encoded arguments."""

    key: str
    arguments: tuple[bytes, ...]
    error: str = ""
    """If set, this is no real callback, but a report that a timer was dropped because of this error."""
    load: int = 0
    """For a queued callback: the total bytes added to its key's queue since the queue was last empty."""


class Buffered(msgspec.Struct, array_like=True, gc=False):
    """An encoded event that is stored in a window's buffer or in a timer."""

    time: float
    value: bytes
    source: int = 0
    matched: bool = False


class Cell(msgspec.Struct, omit_defaults=True):
    """A view's stored state for one key: its result and its buffered events. An empty cell is deleted."""

    result: bytes = b""
    """The encoded value that the view's output map holds for this key."""
    events: list[Buffered] = []
    start: float = 0.0
    end: float = 0.0
    """When the window of `result` begins, and when it ends."""
    closed: bool = False
    settled: Buffered | None = None
    """In a stream-table join: the key's current table row, which is the last event to leave the buffer."""


class Operator(abc.ABC):
    """The computation of a view. Times are event times, in seconds since 1970."""

    sources: Sequence[ViewSource]
    then: Then | None
    window: Window | None

    @property
    def kind(self) -> str:
        """The kind of view or join. Versions must agree on it, to know which callbacks have already run."""
        return "a view"

    @property
    def calls_per_event(self) -> bool:
        """Whether callbacks run as each event arrives, rather than when a window closes."""
        return self.then is not None and isinstance(self.window, Sliding | None)

    @property
    def history_s(self) -> float:
        """How long an event affects the results, and so how much history a rebuild needs."""
        return math.inf

    @property
    def delay_s(self) -> int:
        """The delay from an event's time to its `unmatched` callback. It may differ between versions."""
        return 0

    def cells(self, event: Input) -> Sequence[tuple[str, float]]:
        """Return the key of each state cell that an event updates, with the time to pass to `timers`."""
        return ((event.key, event.time),)

    def timers(self, time: float) -> tuple[float, ...]:
        """Return the times at which to call `expire` on a key's state, for an event or window at `time`.

        A buffered event leaves its buffer at the first of these times.
        """
        return ()

    def closes(self, time: float) -> tuple[float, ...]:
        """Return when to call `expire` for an event that is held in a timer: the end of its session."""
        return ()

    def is_late(self, event: Input, watermark: float) -> bool:
        """Return whether an event is behind the watermark, so that its window may have closed."""
        return self.window is not None and event.time < watermark

    @abc.abstractmethod
    def add(self, cell: Cell, events: Sequence[Input], time: float) -> list[UserCall]:
        """Apply events to a key's state, and return the callbacks to run.

        `time` comes from `cells`. A buffering window receives one event per call.
        """

    def expire(self, cell: Cell, key: str, now: float) -> list[UserCall]:
        """Close a key's windows and drop its events that have ended by `now`. Return the callbacks to run."""
        return []

    def apply_delayed(self, cell: Cell, key: str, event: Buffered) -> list[UserCall]:
        """Apply an event that a timer has held back to restore event-time order. Return the callbacks."""
        return []

    @abc.abstractmethod
    def run(self, txn: Transaction, call: UserCall) -> Awaitable[None] | None:
        """Decode the arguments of `call`, and invoke the application's callback with them."""

    def is_ahead(self, cell: Cell, event: Input, max_value_bytes: int, stop: float = math.inf) -> bool:
        """Return whether `event` must wait, because its key's buffer is full until the watermark advances.

        This backpressure keeps a backlog from filling a buffer more than live traffic would. Timers from the
        time `stop` on cannot fire, and so free no room.
        """
        if not isinstance(self.window, Buffering):
            return False
        oldest = next((each for each in cell.events if each.source == event.source), None)
        if oldest is None or not self._has_ended(oldest, event, stop):
            return False
        # A quarter leaves room for the other inputs in one value of the Store.
        is_large = sum([len(each.value) for each in cell.events]) > max_value_bytes // 4
        if is_large:
            return True
        most = self.window.most
        return len(cell.events) >= most and len(self._held(cell, event)) >= most

    def buffered(self, event: Input) -> Buffered:
        """Encode an event for storage in a window's buffer or in a timer."""
        return Buffered(event.time, self.sources[event.source].topic._codec.encode(event.value), event.source)

    def _has_ended(self, old: Buffered, event: Input, stop: float = math.inf) -> bool:
        """Return whether `old` leaves the buffer before `stop`, once the watermark gets to `event`."""
        assert self.window is not None  # noqa: S101 - it has a buffer
        due = math.ceil(self.timers(old.time)[0])
        return due < stop and due <= min(event.time, event.published) - self.window.late_s

    def _held(self, cell: Cell, event: Input) -> list[Buffered]:
        """Return the buffered events that count toward the limit for `event`: same input, and not later."""
        return [each for each in cell.events if each.source == event.source and each.time <= event.time]

    def _buffer(self, cell: Cell, event: Input, most: int) -> Buffered:
        held = self._held(cell, event) if len(cell.events) >= most else ()
        if sum(not self._has_ended(each, event) for each in held) >= most:
            raise InvalidArgument(
                f"the window already holds {most} events with the key {event.key!r}",
                hint="use a more specific key, a shorter window, or a larger most=",
            )
        added = self.buffered(event)
        insort(cell.events, added, key=lambda each: each.time)
        return added

    def _value(self, event: Buffered) -> object:
        return self.sources[event.source].topic._codec.decode(event.value)


@dataclass
class Fold(Operator):
    """Folds all events of a key."""

    sources: Sequence[ViewSource]
    into: StrongMap[Any]
    fold: Callable[[Any, Any], Any]
    initial: bytes
    """The fold's initial value. It is kept encoded, so that each key starts with its own copy."""
    then: Then | None
    window: Window | None

    def __post_init__(self) -> None:
        check_plain_functions(f"the view {self.into.name!r}", fold=self.fold)

    def add(self, cell: Cell, events: Sequence[Input], time: float) -> list[UserCall]:
        cell.result = self._folded([each.value for each in events], cell.result)
        return self._then_calls(events[0].key, [cell.result])

    def cells(self, event: Input) -> Sequence[tuple[str, float]]:
        return ((event.key, event.time if self.window else 0.0),)

    def run(self, txn: Transaction, call: UserCall) -> Awaitable[None] | None:
        key, result = call.arguments
        if self.then is None:
            return None
        return self.then(txn, key.decode(), self.into._codec.decode(result))

    def _folded(self, events: Iterable[object], before: bytes = b"") -> bytes:
        start = self.into._codec.decode(before or self.initial)
        return self.into._encode_plain(reduce(self.fold, events, start))

    def _then_calls(self, key: str, results: Iterable[bytes], name: str = "") -> list[UserCall]:
        if self.then is None:
            return []
        return [UserCall(key, ((name or key).encode(), each)) for each in results]


class AlignedFold(Fold):
    """Folds a key's events in each tumbling or hopping window, and calls `then` when the window closes."""

    window: Aligned

    @property
    def history_s(self) -> float:
        return max(self.window.seconds, self.window.keep_s)

    def cells(self, event: Input) -> Sequence[tuple[str, float]]:
        return [(event.key + suffix, end) for suffix, end in self.window.containing(event.time)]

    def timers(self, time: float) -> tuple[float, ...]:
        return time, time + self.window.keep_s

    def is_late(self, event: Input, watermark: float) -> bool:
        return event.time < watermark and self.window.containing(event.time)[0][1] <= watermark

    def add(self, cell: Cell, events: Sequence[Input], time: float) -> list[UserCall]:
        cell.result = self._folded([each.value for each in events], cell.result)
        cell.end = time
        return []

    def expire(self, cell: Cell, key: str, now: float) -> list[UserCall]:
        is_new = cell.result and not cell.closed
        calls = self._then_calls(key.rpartition("/")[0], [cell.result], key) if is_new else []
        cell.closed = True
        if now >= cell.end + self.window.keep_s:
            cell.result = b""
        return calls


class SlidingFold(Fold):
    """Folds the recent events of a key. A window ends at each event."""

    window: Sliding

    @property
    def history_s(self) -> float:
        return self.window.seconds

    def timers(self, time: float) -> tuple[float, ...]:
        return (time + self.window.seconds,)

    def add(self, cell: Cell, events: Sequence[Input], time: float) -> list[UserCall]:
        (event,) = events
        self._buffer(cell, event, self.window.most)
        cell.end = max(cell.end, min(time, event.published + self.window.late_s))  # Not in the future.
        cell.result = self._until(cell, cell.end)
        # An event that arrives out of order also belongs to the windows of those that have overtaken it.
        ends = {each.time for each in cell.events if 0 <= each.time - time < self.window.seconds}
        return self._then_calls(event.key, (self._until(cell, end) for end in sorted(ends)))

    def expire(self, cell: Cell, key: str, now: float) -> list[UserCall]:
        cell.events = [each for each in cell.events if each.time + self.window.seconds > now]
        cell.result = self._until(cell, max(cell.end, now))
        return []

    def _until(self, cell: Cell, end: float) -> bytes:
        events = [self._value(each) for each in cell.events if 0 <= end - each.time < self.window.seconds]
        return self._folded(events) if events else b""


class SessionFold(Fold):
    """Folds each session of a key's events in event-time order, and calls `then` when the session ends."""

    window: SessionWindow

    @property
    def history_s(self) -> float:
        return self.window.gap_s

    def cells(self, event: Input) -> Sequence[tuple[str, float]]:
        return ()

    def closes(self, time: float) -> tuple[float, ...]:
        return (time + self.window.gap_s,)

    def apply_delayed(self, cell: Cell, key: str, event: Buffered) -> list[UserCall]:
        calls = self.expire(cell, key, event.time)
        if not cell.result:
            cell.start = event.time
        cell.end = event.time + self.window.gap_s
        cell.result = self._folded([self._value(event)], cell.result)
        return calls

    def expire(self, cell: Cell, key: str, now: float) -> list[UserCall]:
        if not cell.result or now < cell.end:
            return []
        result = cell.result
        cell.result = b""
        return self._then_calls(key, [result], window_key(key, cell.start))


@dataclass
class JoinOperator(Operator):
    """The base of joins: calls `then` for each matching pair, and `unmatched` for unpaired left events."""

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
            each.topic._codec.decode(value) for each, value in zip(self.sources, call.arguments, strict=False)
        ]
        function = self.then if len(values) == 2 else self.unmatched
        return function(txn, *values) if function else None

    def _unmatched_calls(self, key: str, events: Iterable[Buffered]) -> list[UserCall]:
        return [] if self.unmatched is None else [UserCall(key, (each.value,)) for each in events]


class SlidingJoin(JoinOperator):
    """Pairs events that have the same key and are less than a window apart."""

    window: Sliding

    @property
    def history_s(self) -> float:
        return self.window.seconds

    @property
    def delay_s(self) -> int:
        return math.ceil(self.window.seconds)

    def timers(self, time: float) -> tuple[float, ...]:
        return (time + self.delay_s,)  # So all versions have the same events in one timer.

    def add(self, cell: Cell, events: Sequence[Input], time: float) -> list[UserCall]:
        (event,) = events
        added = self._buffer(cell, event, self.window.most)
        calls = []
        for other in cell.events:
            if other.source != event.source and abs(other.time - time) < self.window.seconds:
                added.matched = other.matched = True
                pair = added.value, other.value
                calls.append(UserCall(event.key, pair[::-1] if event.source else pair))
        return calls

    def expire(self, cell: Cell, key: str, now: float) -> list[UserCall]:
        expired = [each for each in cell.events if each.time + self.delay_s <= now]
        del cell.events[: len(expired)]
        return self._unmatched_calls(key, (each for each in expired if each.source == 0 and not each.matched))

    def follow(self, cell: Cell, live: Cell) -> None:
        """Copy the `matched` flags of buffered events from the join's live version to a standby version."""
        called = {(each.source, each.time, each.value): each.matched for each in live.events}
        for each in cell.events:
            each.matched = called.get((each.source, each.time, each.value), each.matched)


class TableJoin(JoinOperator):
    """A stream-table join: pairs each left event with the latest right event of its key at that time.

    A cell holds only right events. A left event waits in a timer, so a busy key needs no buffer.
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
        passed = [each for each in cell.events if each.time < now - 1]
        if passed:
            del cell.events[: len(passed)]
            last = passed[-1]
            cell.settled = None if self._value(last) is None else last
        return []

    def apply_delayed(self, cell: Cell, key: str, event: Buffered) -> list[UserCall]:
        rows = [cell.settled] if cell.settled else []
        rows += [each for each in cell.events if each.time <= event.time]
        if not rows or self._value(rows[-1]) is None:
            return self._unmatched_calls(key, [event])
        return [UserCall(key, (event.value, rows[-1].value))]


def fold_over(window: object) -> type[Fold]:
    """Return the class of the fold operator for `window`, which may be None."""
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
        f"a window must be Tumbling, Hopping, Sliding or SessionWindow, got {window!r}"
    )


def join_over(window: object) -> type[JoinOperator]:
    """Return the class of the join operator for `window`."""
    match window:
        case Sliding():
            return SlidingJoin
        case Latest():
            return TableJoin
    raise InvalidConfiguration(f"the window of a join must be Sliding(seconds) or Latest(), got {window!r}")
