"""A rate limit within one process. No I/O: time is an input."""

from coterie._core.kernel.rate import Rate


class Gcra:
    """A rate limiter using the generic cell rate algorithm, which is equivalent to a token bucket."""

    __slots__ = ("_due", "_interval_s", "_tolerance_s")

    def __init__(self, rate: Rate) -> None:
        self._interval_s = rate.interval_s
        self._tolerance_s = rate.interval_s * rate.burst
        self._due = 0.0

    def wait_s(self, now: float, units: float = 1.0) -> float:
        """Take `units` and return 0, or take nothing and return the seconds until they are available.

        Returns infinity if `units` exceeds the burst size.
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
