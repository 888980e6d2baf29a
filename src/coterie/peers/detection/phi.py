"""The φ accrual failure detector, which rates how overdue a heartbeat is. No I/O: time is an input.

Hayashibara, Défago, Yared and Katayama, "The φ Accrual Failure Detector" (SRDS 2004). The intervals between
recent heartbeats give the probability that the next heartbeat arrives even later than now. φ is the negative
base-10 logarithm of that probability: at φ = 1, one interval in ten is longer, and at φ = 8, one in 10^8.
"""

import math
from collections import deque
from statistics import NormalDist
from typing import Annotated

import msgspec

from coterie._core.ranges import Range, check_fields

_ASYMPTOTIC_FROM = 20.0
"""Beyond this argument, `erfc` is close to underflow and its asymptotic expansion is accurate enough."""


class PhiConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The initial assumptions about heartbeats, and how much of their history is used."""

    expected_s: Annotated[float, Range(above=0, below="longest_s")] = 0.5
    """How often a heartbeat is sent."""
    window: Annotated[int, Range(2, 10_000)] = 64
    """How many recent heartbeats are used for the statistics."""
    least_deviation_s: Annotated[float, Range(above=0)] = 0.1
    """The minimum standard deviation, which allows for pauses of the event loop and the garbage collector."""
    longest_s: Annotated[float, Range(above=0, most=math.inf)] = 4.0
    """The longest interval between heartbeats that counts for the statistics.

    A longer interval was an outage, and counting it would make the next outage look normal.
    """

    def __post_init__(self) -> None:
        check_fields(self)


class PhiAccrual:
    """φ of one node, computed from its heartbeats."""

    __slots__ = ("_config", "_gaps", "_last", "_squares", "_sum")

    def __init__(self, config: PhiConfig, now: float) -> None:
        self._config = config
        # Begin as if two heartbeats had come, with the deviation that Akka's detector begins with.
        early = config.expected_s * 0.75
        late = config.expected_s * 1.25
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
        """The standard deviation of the time between heartbeats, but at least `least_deviation_s`."""
        variance = self._squares / len(self._gaps) - self.mean_s**2
        return max(math.sqrt(max(variance, 0.0)), self._config.least_deviation_s)

    def heartbeat(self, now: float) -> None:
        """Record a heartbeat that arrived at `now`."""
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
        """Discount the `seconds` before `now` in which the local node itself was paused."""
        self._last = min(self._last + seconds, now)

    def reaches(self, deviations: float) -> float:
        """Return when the next heartbeat will be `deviations` standard deviations later than the mean."""
        return self._last + self.mean_s + deviations * self.deviation_s

    def phi(self, now: float) -> float:
        """Return φ at `now`. It is 0 after a heartbeat and rises until the next one."""
        x = (now - self._last - self.mean_s) / (self.deviation_s * math.sqrt(2))
        if x < _ASYMPTOTIC_FROM:
            return max(0.0, -math.log10(0.5 * math.erfc(x)))
        tail = 1 - 1 / (2 * x * x)
        return x * x / math.log(10) + math.log10(2 * x * math.sqrt(math.pi) / tail)


def deviations_of(phi: float) -> float:
    """Return how many standard deviations above the mean an interval must be to reach `phi`."""
    return -NormalDist().inv_cdf(10.0**-phi)
