"""Rate limits, without I/O: time is an input.

They allow `rate` units per `per` seconds and a burst beyond that, by the generic cell rate algorithm (GCRA,
ITU-T I.371). It keeps one number, the time at which the next unit is due, and so can say when to come back.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from ..ports.ranges import DAY_S, Range, check_fields

__all__ = ["Rate", "grant_units"]


class Rate(msgspec.Struct, frozen=True, kw_only=True):
    """How much is allowed: `rate` units per `per` seconds on average, and at most `burst` at once."""

    rate: Annotated[float, Range(above=0, below=1e9)]
    per: Annotated[float, Range(above=0, most=366 * DAY_S, unit="seconds")] = 1.0
    burst: Annotated[int, Range(1, 1_000_000_000)] = 1

    def __post_init__(self) -> None:
        check_fields(self)

    @property
    def interval_s(self) -> float:
        """The time between two units."""
        return self.per / self.rate


_AHEAD_S = 60.0
"""A due time beyond the burst and this much was written by a node whose clock was wrong. It is ignored."""


def grant_units(rate: Rate, due: float, now: float, *, least: int, most: int) -> tuple[int, float, float]:
    """Take `least` to `most` units, as GCRA does, where `due` is the time at which the next one is due.

    Returns how many were taken, the new `due`, and, if none was taken, in how many seconds `least` can be
    had.
    """
    tolerance_s = rate.interval_s * rate.burst
    if due > now + tolerance_s + _AHEAD_S:
        due = now
    # Seconds since 1970 leave few digits for the fraction, so a thousandth of a unit does not count.
    ahead_s = max(due - now, 0.0)
    units = min(int((tolerance_s - ahead_s) / rate.interval_s + 1e-3), most)
    if units < least:
        return 0, due, max(ahead_s + least * rate.interval_s - tolerance_s, 1e-6)
    return units, max(due, now) + units * rate.interval_s, 0.0
