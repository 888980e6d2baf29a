"""Load shedding without settings: a node refuses the calls that it could not answer in time.

Nothing is refused until many calls miss their deadlines. So a burst that the node can serve, or a method that
is merely slow, is left alone. From then on, and for as long as it has to refuse calls, the node predicts how
long a new call would take:

* Calls may wait inside the method, for a thread or a connection. By Little's law (1961), a call then takes
  the number of calls in progress, divided by the rate at which they end.
* Calls may wait for the event loop, if methods compute. Those are not in progress yet, so the node limits
  for how long one turn of the loop admits calls.

A refusal costs little, and says `not_applied`, so the caller can go to another node or fall back.

Calls that hang count as a backlog, because the node cannot see what they wait for. Ignoring the backlog
whenever some calls are fast would disable shedding for any method with a cache in front of a full pool.
"""

import asyncio
import math

from coterie._core.telemetry.recent import RecentCount

_TOO_SLOW = 0.75
"""During an overload, a call is rejected if it is predicted to need this fraction of its timeout."""
_LATE = 0.95
"""A call that fails after this fraction of its timeout counts as timed out, as callers cancel early."""
_TURNS = 3
"""A call needs this many turns of the event loop: to be read, to run, and to be answered."""
_FEW_CALLS = 8
"""A method's backlog is ignored below this many calls in flight, so its throughput stays measurable."""
_LONGEST_S = 60.0
"""Shedding continues for one timeout after the last rejected or late call, but at most this long."""
_RATE_S = 1.0
"""The window of the moving averages of answered and timed-out calls."""


class LoopTurn:
    """Measures how long the current iteration of the event loop has spent on calls."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._began: float | None = None

    def elapsed_s(self, now: float) -> float:
        """Return the time since the first call started in this iteration of the event loop."""
        if self._began is None:
            self._began = now
            self._loop.call_soon(self._end)
        return now - self._began

    def _end(self) -> None:
        self._began = None


class Shedder:
    """Decides which calls to one method are shed. `budget_s` is a call's remaining time on arrival."""

    def __init__(self, turn: LoopTurn) -> None:
        self._turn = turn
        self._overloaded_until = -math.inf
        self._answered = RecentCount(_RATE_S)
        self._missed = RecentCount(_RATE_S)

    def admits(self, now: float, budget_s: float, in_progress: int) -> bool:
        """Return whether a new call is likely to be answered in time."""
        waited_s = self._turn.elapsed_s(now)
        most_s = _TOO_SLOW * budget_s
        if now >= self._overloaded_until:
            if waited_s < budget_s or budget_s <= 0:
                return True
        elif waited_s * _TURNS < most_s and (
            in_progress < _FEW_CALLS or in_progress < most_s * self._answered.per_s(now)
        ):
            return True
        self._extend_overload(now, budget_s)
        return False

    def ended(self, now: float, took_s: float, budget_s: float, in_progress: int, *, failed: bool) -> None:
        """Record a finished call. `in_progress` is the number of other calls in flight when it started."""
        if failed and took_s >= _LATE * budget_s:
            self._missed.add(now)
            if in_progress >= _FEW_CALLS and 2 * self._missed.per_s(now) > self._answered.per_s(now):
                self._extend_overload(now, budget_s)
        else:
            self._answered.add(now)
            if in_progress < _FEW_CALLS and took_s >= _TOO_SLOW * budget_s:
                # The method is slow even without load, so shedding cannot help.
                self._overloaded_until = -math.inf

    def _extend_overload(self, now: float, budget_s: float) -> None:
        self._overloaded_until = max(self._overloaded_until, now + min(budget_s, _LONGEST_S))
