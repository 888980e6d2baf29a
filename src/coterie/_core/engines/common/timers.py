"""One timer for the deadlines of all calls of a connection.

A timer for each call would cost more than the call, and nearly none would ever go off. So a deadline is only
noted with its call, and one timer is set for the earliest. When it goes off, all calls are looked through:
for those whose time is over, and for the deadline that is the earliest now. That happens at most once in a
tick, and where all calls have the same timeout, once in that time.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from math import ceil, inf

__all__ = ["TICK_S", "Deadlines"]

TICK_S = 0.01
_NEVER_S = 1e15
"""A peer may send any timeout, and the ticks of the largest floats cannot be counted."""


class Deadlines:
    """Calls `sweep` when a deadline is over, or up to a tick of 10 ms later.

    `sweep(now)` ends the calls whose deadline is `now` or before, and returns the earliest deadline of the
    others, or infinity. For each new deadline do this:

        if deadline < deadlines.next:
            deadlines.watch(deadline)
    """

    __slots__ = ("_loop", "_sweep", "_timer", "next")

    def __init__(self, loop: asyncio.AbstractEventLoop, sweep: Callable[[float], float]) -> None:
        self.next: float = inf
        """When `sweep` is called next, in the loop's time."""
        self._loop = loop
        self._sweep = sweep
        self._timer: asyncio.TimerHandle | None = None

    def watch(self, deadline: float) -> None:
        """Have `sweep` called at `deadline`, a time of the loop's clock."""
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
        # A loop may call a timer early by the resolution of its clock: asyncio by a nanosecond, uvloop by
        # less than a millisecond. The deadline that the timer was set for counts as over all the same.
        now = max(self.next, self._loop.time())
        self._timer = None
        self.next = inf
        earliest = self._sweep(now)
        if earliest < inf:
            self.watch(earliest)
