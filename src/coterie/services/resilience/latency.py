"""The latency of calls: a moving average that follows peaks. No I/O: time is an input."""

import math


class PeakEwma:
    """A moving average of latencies that rises at once and falls slowly, as Finagle's peak EWMA.

    So a target that was slow once is avoided at once, and gets its calls back little by little.
    """

    __slots__ = ("_decay_s", "_since", "seconds")

    def __init__(self, decay_s: float = 10.0) -> None:
        self._decay_s = decay_s
        self._since = 0.0
        self.seconds: float = 0.0

    def add(self, now: float, took_s: float) -> None:
        """Record a call that ended at `now` and took `took_s`."""
        known = self.seconds
        if took_s >= known:
            self.seconds = took_s
        else:
            weight = math.exp((self._since - now) / self._decay_s)
            self.seconds = took_s + (known - took_s) * weight
        self._since = now

    def at(self, now: float) -> float:
        """Return the average, decayed to `now`."""
        return self.seconds * math.exp((self._since - now) / self._decay_s)
