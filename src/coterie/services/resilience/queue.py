"""The queue of calls that wait for a concurrency limit. No I/O: time is an input.

The queue is bounded and has priorities. As long as it empties now and then, it is first in, first out. Once
it has been non-empty for `interval_s`, it counts as overloaded. The newest call then goes first, because the
callers of the oldest calls are about to give up, and no call waits longer than `target_s`.

Sources: Maurer, "Fail at Scale" (ACM Queue, 2015), for adaptive LIFO, and for the use of CoDel (Nichols and
Jacobson, 2012) on requests.
"""

from collections import deque
from datetime import timedelta
from typing import TYPE_CHECKING, Annotated

import msgspec

from coterie._core.ranges import Range, Timeout, check_fields

Priority = int
"""The priority of a call, from 0 (highest) to 3."""
LEVELS = 4


class QueueConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The bounds of an admission queue."""

    length: Annotated[int, Range(0, 1_000_000)] = 128
    """How many calls may wait. With 0, a call that cannot start immediately is rejected."""
    target_s: Annotated[float, Range(above=0, most="interval_s")] = 0.005
    """The longest that a call may wait while the queue is overloaded."""
    interval_s: Timeout = 0.1
    """The longest that a call may normally wait. A queue that stays non-empty this long is overloaded."""

    if TYPE_CHECKING:  # The constructor also takes a `timedelta`, and stores its seconds.

        def __init__(
            self, *, length: int = ..., target_s: float | timedelta = ..., interval_s: float | timedelta = ...
        ) -> None: ...

    def __post_init__(self) -> None:
        check_fields(self, "a queue")


class QueuedCall[T](msgspec.Struct, eq=False):
    """A slot in the queue. `gone` is set once the call has been admitted, rejected or abandoned."""

    item: T
    priority: Priority
    since: float
    gone: bool = False


class AdmissionQueue[T]:
    """A queue of waiting calls.

    The queue's owner calls `take` when capacity is free, and `expire` at the time that `next_expiry` returns.
    """

    def __init__(self, config: QueueConfig | None = None) -> None:
        self._config = config or QueueConfig()
        self._levels: tuple[deque[QueuedCall[T]], ...] = tuple(deque() for _ in range(LEVELS))
        self._busy_since: float | None = None
        self._length = 0

    def __len__(self) -> int:
        return self._length

    def overloaded(self, now: float) -> bool:
        """Return whether the queue has been continuously non-empty for `interval_s`."""
        # Use the same sum as `next_expiry`. A subtraction could round differently and disagree with it.
        return self._busy_since is not None and now >= self._busy_since + self._config.interval_s

    def add(
        self, item: T, priority: Priority, now: float
    ) -> tuple[QueuedCall[T] | None, QueuedCall[T] | None]:
        """Add a call. Return its slot (None if it is rejected) and the slot that it displaced, if any."""
        displaced = None
        if self._length >= self._config.length:
            displaced = self._least_important_below(priority)
            if displaced is None:
                return None, None
            self.leave(displaced)
        if self._busy_since is None:
            self._busy_since = now
        queued = QueuedCall(item, priority, now)
        self._levels[priority].append(queued)
        self._length += 1
        return queued, displaced

    def leave(self, queued: QueuedCall[T]) -> None:
        """Remove a call that was abandoned or displaced. Does nothing if the call has already left."""
        if queued.gone:
            return
        queued.gone = True
        self._length -= 1
        self._levels[queued.priority].remove(queued)
        self._check_empty()

    def take(self, now: float) -> QueuedCall[T] | None:
        """Remove and return the call that goes next, or None. Call `expire` first."""
        newest = self.overloaded(now)
        for level in self._levels:
            if level:
                queued = level.pop() if newest else level.popleft()
                queued.gone = True
                self._length -= 1
                self._check_empty()
                return queued
        return None

    def expire(self, now: float) -> list[QueuedCall[T]]:
        """Remove and return the calls that have waited for too long."""
        longest_s = self._config.target_s if self.overloaded(now) else self._config.interval_s
        expired = []
        for level in self._levels:
            while level and now >= level[0].since + longest_s:
                queued = level.popleft()
                queued.gone = True
                self._length -= 1
                expired.append(queued)
        self._check_empty()
        return expired

    def next_expiry(self, now: float) -> float | None:
        """Return when the next call will have waited for too long; None while no call waits."""
        oldest = min((level[0].since for level in self._levels if level), default=None)
        if oldest is None or self._busy_since is None:
            return None
        if self.overloaded(now):
            return oldest + self._config.target_s
        overload = max(self._busy_since + self._config.interval_s, oldest + self._config.target_s)
        return min(overload, oldest + self._config.interval_s)

    def _least_important_below(self, priority: Priority) -> QueuedCall[T] | None:
        for level in reversed(self._levels[priority + 1 :]):
            if level:
                return level[-1]
        return None

    def _check_empty(self) -> None:
        if not self._length:
            self._busy_since = None
