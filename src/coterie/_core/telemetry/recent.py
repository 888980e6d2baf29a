"""Estimates the recent rate of an event in constant memory. No I/O: time is an input."""

import math


class RecentCount:
    """An exponentially weighted count. An event that is `window_s` old counts for about a third."""

    __slots__ = ("_at", "_count", "_window_s")

    def __init__(self, window_s: float) -> None:
        self._window_s = window_s
        self._count = 0.0
        self._at = -math.inf

    def add(self, now: float) -> None:
        """Count an event."""
        self._count = self._count * math.exp((self._at - now) / self._window_s) + 1
        self._at = now

    def per_s(self, now: float) -> float:
        """Return the recent number of events per second."""
        return self._count * math.exp((self._at - now) / self._window_s) / self._window_s
