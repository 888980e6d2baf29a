"""How unlikely the silence of a node is. No I/O: time is an input.

Hayashibara, Défago, Yared and Katayama, "The φ Accrual Failure Detector" (SRDS 2004): the times between the
last heartbeats tell the probability that the next one comes even later than now. φ is the negative decimal
logarithm of that probability: at φ = 1 one silence in ten is longer, at φ = 8 one in 10^8.
"""

from __future__ import annotations

import math
from collections import deque
from statistics import NormalDist
from typing import Annotated

import msgspec

from ...ports.ranges import Range, check_fields

__all__ = ["PhiAccrual", "PhiConfig", "deviations_of"]

_FAR = 20.0
"""From here on `erfc` is close to underflow, and its asymptotic expansion is exact enough."""


class PhiConfig(msgspec.Struct, frozen=True, kw_only=True):
    """What to expect of heartbeats before the first one, and how much of the past counts."""

    expected_s: Annotated[float, Range(above=0, below="longest_s")] = 0.5
    """How often a heartbeat is sent."""
    window: Annotated[int, Range(2, 10_000)] = 64
    """How many of the last heartbeats count."""
    least_deviation_s: Annotated[float, Range(above=0)] = 0.1
    """The least standard deviation to assume, for pauses of the event loop and of the garbage collector."""
    longest_s: Annotated[float, Range(above=0, most=math.inf)] = 4.0
    """A longer silence was an outage. It does not count, or the next outage would look normal."""

    def __post_init__(self) -> None:
        check_fields(self)


class PhiAccrual:
    """φ of one node, computed from its heartbeats."""

    __slots__ = ("_config", "_gaps", "_last", "_squares", "_sum")

    def __init__(self, config: PhiConfig, now: float) -> None:
        self._config = config
        # Begin as if two heartbeats had come, with the deviation that Akka's detector begins with.
        early, late = config.expected_s * 0.75, config.expected_s * 1.25
        self._gaps: deque[float] = deque((early, late), maxlen=config.window)
        self._sum = early + late
        self._squares = early * early + late * late
        self._last = now

    @property
    def mean_s(self) -> float:
        """The mean time between two heartbeats."""
        return self._sum / len(self._gaps)

    @property
    def deviation_s(self) -> float:
        """The standard deviation of that time, at least `least_deviation_s`."""
        variance = self._squares / len(self._gaps) - self.mean_s**2
        return max(math.sqrt(max(variance, 0.0)), self._config.least_deviation_s)

    def heartbeat(self, now: float) -> None:
        """Note a heartbeat that has come at `now`."""
        gap = max(now - self._last, 0.0)
        self._last = now
        if gap > self._config.longest_s:
            return
        gaps = self._gaps
        if len(gaps) == gaps.maxlen:
            old = gaps[0]
            self._sum -= old
            self._squares -= old * old
        gaps.append(gap)
        self._sum += gap
        self._squares += gap * gap

    def forgive(self, seconds: float, now: float) -> None:
        """Do not count `seconds` of silence before `now`, in which this node itself did not run."""
        self._last = min(self._last + seconds, now)

    def reaches(self, deviations: float) -> float:
        """Return when the silence will be that many standard deviations longer than the mean."""
        return self._last + self.mean_s + deviations * self.deviation_s

    def phi(self, now: float) -> float:
        """Return φ at `now`. It is 0 after a heartbeat and rises until the next one."""
        x = (now - self._last - self.mean_s) / (self.deviation_s * math.sqrt(2))
        if x < _FAR:
            return max(0.0, -math.log10(0.5 * math.erfc(x)))
        tail = 1 - 1 / (2 * x * x)
        return x * x / math.log(10) + math.log10(2 * x * math.sqrt(math.pi) / tail)


def deviations_of(phi: float) -> float:
    """Return how many standard deviations beyond the mean a silence of that φ is."""
    return -NormalDist().inv_cdf(10.0**-phi)
