"""A rate limit within one process. No I/O: time is an input."""

from __future__ import annotations

from coterie._core.kernel.rate import Rate

__all__ = ["Gcra"]


class Gcra:
    """The generic cell rate algorithm: it knows when the next units can be had."""

    __slots__ = ("_due", "_interval_s", "_tolerance_s")

    def __init__(self, rate: Rate) -> None:
        self._interval_s = rate.interval_s
        self._tolerance_s = rate.interval_s * rate.burst
        self._due = 0.0

    def wait_s(self, now: float, units: float = 1.0) -> float:
        """Take `units` and return 0, or take nothing and return in how many seconds they can be had.

        More units than the burst can never be had: infinity.
        """
        cost = units * self._interval_s
        if cost > self._tolerance_s * (1 + 1e-9):
            return float("inf")
        due = max(self._due, now) + cost
        # Sums of floats are not exact, so a billionth of the burst does not count.
        over = due - now - self._tolerance_s * (1 + 1e-9)
        if over > 0:
            return over
        self._due = due
        return 0.0
