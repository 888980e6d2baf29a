"""A single timer for the deadlines of all calls on a connection.

A timer per call would cost more than the call itself, and almost none would ever fire. So each call only
records its deadline, and one timer is set for the earliest. When it fires, a sweep over all calls expires the
overdue ones and finds the next deadline. Sweeps run at most once per tick. If all calls have the same
timeout, a sweep runs once per timeout period.
"""

import asyncio
from collections.abc import Callable
from math import ceil, inf

TICK_S = 0.01
_NEVER_S = 1e15
"""Caps deadlines: a peer may send any timeout, and converting the largest floats to ticks overflows."""


class Deadlines:
    """Calls `sweep` when a deadline passes, at most one tick (10 ms) late.

    `sweep(now)` must expire the calls whose deadline is at or before `now`, and return the earliest remaining
    deadline, or infinity. Register each new deadline like this:

        if deadline < deadlines.next:
            deadlines.watch(deadline)
    """

    __slots__ = ("_loop", "_sweep", "_timer", "next")

    def __init__(self, loop: asyncio.AbstractEventLoop, sweep: Callable[[float], float]) -> None:
        self.next: float = inf
        """The time of the next sweep, on the event loop's clock."""
        self._loop = loop
        self._sweep = sweep
        self._timer: asyncio.TimerHandle | None = None

    def watch(self, deadline: float) -> None:
        """Make sure that a sweep runs at `deadline`, a time on the event loop's clock."""
        tick = max(deadline, ceil(min(deadline, _NEVER_S) / TICK_S) * TICK_S)
        if tick < self.next:
            if self._timer is not None:
                self._timer.cancel()
            self.next = tick
            self._timer = self._loop.call_at(tick, self._on_timer)

    def close(self) -> None:
        """Never call `sweep` again."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self.next = -inf

    def _on_timer(self) -> None:
        # An event loop may fire a timer early by its clock resolution: a nanosecond in asyncio, less than a
        # millisecond in uvloop. The deadline that the timer was set for must still count as passed.
        now = max(self.next, self._loop.time())
        self._timer = None
        self.next = inf
        earliest = self._sweep(now)
        if earliest < inf:
            self.watch(earliest)
