"""Rate limits, without I/O: the current time is an input.

A limit allows `rate` units per `per` seconds plus a burst, using the generic cell rate algorithm (GCRA, ITU-T
I.371). The algorithm stores a single number, the time at which the next unit is due, so it can also tell a
rejected caller when to retry.
"""

from datetime import timedelta
from typing import TYPE_CHECKING, Annotated

import msgspec

from ..ranges import DAY_S, Range, check_fields


class Rate(msgspec.Struct, frozen=True, kw_only=True):
    """A rate limit: `rate` units per `per` seconds on average, and at most `burst` units at once."""

    rate: Annotated[float, Range(above=0, below=1e9)]
    per: Annotated[float, Range(above=0, most=366 * DAY_S, unit="seconds")] = 1.0
    burst: Annotated[int, Range(1, 1_000_000_000)] = 1

    if TYPE_CHECKING:  # The constructor also takes a `timedelta`, and stores its seconds.

        def __init__(self, *, rate: float, per: float | timedelta = ..., burst: int = ...) -> None: ...

    def __post_init__(self) -> None:
        check_fields(self)

    @property
    def interval_s(self) -> float:
        """The time between two units."""
        return self.per / self.rate


_AHEAD_S = 60.0
"""A due time this far beyond the burst was written by a node with a wrong clock, and is ignored."""


def grant_units(rate: Rate, due: float, now: float, *, least: int, most: int) -> tuple[int, float, float]:
    """Take between `least` and `most` units using GCRA. `due` is the time at which the next unit is due.

    Returns the number of units taken, the new `due` and, if none were taken, the seconds until `least` units
    are available.
    """
    tolerance_s = rate.interval_s * rate.burst
    if due > now + tolerance_s + _AHEAD_S:
        due = now
    # A Unix timestamp leaves few digits for the fraction, so tolerate an error of a thousandth of a unit.
    ahead_s = max(due - now, 0.0)
    units = min(int((tolerance_s - ahead_s) / rate.interval_s + 1e-3), most)
    if units < least:
        return 0, due, max(ahead_s + least * rate.interval_s - tolerance_s, 1e-6)
    return units, max(due, now) + units * rate.interval_s, 0.0
