"""Tracks which work is currently failing on a node, and with what error. No I/O.

A meter counts from the start of the node, but the doctor needs to know how long a problem has lasted and
whether it is over. So failures are grouped into streaks. A streak ends after enough successes, or after
enough time without a failure.
"""

from collections.abc import Callable
from dataclasses import dataclass

import msgspec

from .logs import redact
from .red import Meter

METHOD_FAILED = "the method %s failed with %s: %s"
"""The format of the log line for a method's exception. The doctor finds such lines by it."""
RECENT_S = 300.0
"""For how long failures, errors and dropped log lines count as a current problem."""
_ENDS_A_STREAK = 100
"""This many consecutive successes end a streak, so work that fails more rarely never has a long streak."""
_FEWEST_TO_RECOVER = 10


class Failing(msgspec.Struct, frozen=True, kw_only=True):
    """Work that has failed `failed` times out of `count`, counted from the first failure of its streak."""

    kind: str
    """The name of the `WorkKind`, such as `workflow`."""
    name: str
    failed: int
    count: int
    ago_s: float
    """Seconds since the last failure."""
    error: str
    outage: bool
    """Whether the last failure was an outage, in which case the cause may lie elsewhere."""


@dataclass(slots=True)
class _Streak:
    meter: Meter
    failed: int = 0
    count: int = 0
    ended: int = 0
    """How many durations the meter had recorded, up to and including the last failure."""
    at: float = 0.0
    error: str = ""
    outage: bool = False

    @property
    def successes(self) -> int:
        return max(0, sum(self.meter.counts) - self.ended)

    @property
    def has_recovered(self) -> bool:
        """Whether the successes since the last failure would have had five failures at the old rate."""
        return self.successes >= min(_ENDS_A_STREAK, max(_FEWEST_TO_RECOVER, 5 * self.count / self.failed))


class Failures:
    """The latest failure streak of each piece of work that the app declares. `time` is a monotonic clock."""

    def __init__(self, time: Callable[[], float]) -> None:
        self._time = time
        self._streaks: dict[tuple[str, str], _Streak] = {}

    def add(self, kind: str, name: str, meter: Meter, error: str, *, outage: bool) -> None:
        """Record a failure that is not an expected result. Call this before `meter` records its duration."""
        streak = self._streaks.get((kind, name))
        now = self._time()
        if streak is None or streak.successes >= _ENDS_A_STREAK or now - streak.at >= RECENT_S:
            streak = self._streaks[kind, name] = _Streak(meter, ended=sum(meter.counts))
        streak.failed += 1
        streak.count += 1 + streak.successes
        streak.ended = sum(meter.counts) + 1
        streak.at = now
        streak.error = error
        streak.outage = outage

    def current(self) -> list[Failing]:
        """Return the streaks that are not over."""
        now = self._time()
        return [
            Failing(
                kind=kind,
                name=name,
                failed=each.failed,
                count=each.count + each.successes,
                ago_s=now - each.at,
                error=redact(each.error, 300),
                outage=each.outage,
            )
            for (kind, name), each in self._streaks.items()
            if now - each.at < RECENT_S and not each.has_recovered
        ]
