"""Checks that rate limits admitted no more units than they allow. Does no I/O.

In any period, the units that pass under one key are at most

* what the hosts hold at its beginning: each the rest of a batch, which is less than one call may ask for, and
  one batch that may still be on its way from the Store; and
* what the Store gives during the period. By GCRA that is the burst and what is earned: the rate times the
  period, prolonged by as much as the clocks of the hosts differ.

A host whose clock is more than a minute behind the last one that the Store saw does not trust the Store, and
grants a burst of its own. So periods in which clocks differ by more are not judged.
"""

import math
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise

from coterie.testing.simulation.host.environment import Stretch
from coterie.testing.simulation.program.checks.broken import BrokenPromise
from coterie.testing.simulation.program.recording.entries import RateGrant, RateHistory
from coterie.testing.simulation.program.recording.history import SimulationHistory

_MAX_SKEW_S = 60.0
"""The largest clock skew at which rate limits are checked. The rate limiter tolerates as much."""
_ROUNDING_S = 2.5e-7
"""The rounding error of seconds since 1970 in a float."""
_LEASE_S = 60.0
"""The minimum lifetime of a rate limit's record in the Store. It is longer if a burst refills slowly."""
_DRIFT = 0.03
"""The fraction by which clock drift of the node and the engine may shorten the lifetime of a record."""
_SHOWN = 16
"""The maximum number of operations that the report of a violation shows."""


def judge_rates(history: SimulationHistory) -> Iterator[BrokenPromise]:
    """Yield a violation for each rate limit and key that admitted too many units."""
    for (name, key), rated in history.rated.items():
        for period in _periods(history.clocks, rated):
            if period.spread_s > _MAX_SKEW_S:
                continue
            span = period.first_excess()
            if span is not None:
                yield _broken(name, key, period, span)
                break


def not_judged(history: SimulationHistory) -> list[str]:
    """Return the names of the rate limits that admitted calls while clock skew was too large to check."""
    names = set()
    for (name, _), rated in history.rated.items():
        for period in _periods(history.clocks, rated)[1:]:
            if period.passed and period.spread_s > _MAX_SKEW_S:
                names.add(name)
    return sorted(names)


@dataclass(slots=True, frozen=True)
class _Period:
    """The calls that a rate limit admitted for one key, while the clock skew was at most `spread_s`."""

    rated: RateHistory
    passed: Sequence[RateGrant]
    spread_s: float

    def most(self, span_s: float) -> float:
        """Return how many units may pass within `span_s` seconds."""
        return self._at_once() + self._per_s() * span_s

    def first_excess(self) -> Sequence[RateGrant] | None:
        """Find the first violation of the rate limit, or return None if there is none.

        Returns the admitted requests in the shortest time window that shows the violation.
        """
        at_once = self._at_once()
        per_s = self._per_s()
        # Units that passed before, less those earned until then. The lowest value is the worst beginning.
        before = 0
        lowest = math.inf
        for end, last in enumerate(self.passed):
            lowest = min(lowest, before - per_s * _time_s(last))
            before += last.units
            if before - per_s * _time_s(last) - lowest > at_once:
                return self._shortest(end)
        return None

    def _shortest(self, end: int) -> Sequence[RateGrant]:
        units = 0
        for begin in range(end, -1, -1):
            units += self.passed[begin].units
            if units > self.most(_time_s(self.passed[end]) - _time_s(self.passed[begin])):
                break
        return self.passed[begin : end + 1]

    def held(self) -> int:
        """Return how many unspent units the hosts may hold at one time."""
        rate = self.rated.rate
        most = self.rated.most
        return len(self.rated.hosts) * (max(most, rate.burst // 4) + most - 1)

    def _at_once(self) -> float:
        rate = self.rated.rate
        uncertainty_s = self.spread_s + _ROUNDING_S * len(self.passed)
        return rate.burst + self.held() + uncertainty_s / rate.interval_s + 1

    def _per_s(self) -> float:
        """Return the allowed units per second, plus those granted twice if their record expires early."""
        rate = self.rated.rate
        burst_s = rate.interval_s * rate.burst
        if burst_s + self.spread_s < (1 - _DRIFT) * _LEASE_S:
            return 1 / rate.interval_s
        kept_s = max(burst_s, _LEASE_S)
        again = (self.spread_s + _DRIFT * kept_s) / ((1 - _DRIFT) * kept_s)
        return (1 + again) / rate.interval_s


def _time_s(passed: RateGrant) -> float:
    return (passed.noted.end_ns or 0) / 1e9


def _periods(clocks: Mapping[str, Sequence[Stretch]], rated: RateHistory) -> list[_Period]:
    """Return a period for the whole simulation, then one for each span between two changes of a clock."""
    stretches = [each for host in rated.hosts for each in clocks.get(host, ())]
    whole = _Period(rated, rated.passed, _spread_s(stretches))
    edges = sorted({each.begin_s for each in stretches})
    if len(edges) < 2:
        return [whole]
    return [whole, *(_between(rated, stretches, *ends) for ends in pairwise([*edges, math.inf]))]


def _between(rated: RateHistory, stretches: Sequence[Stretch], begin_s: float, end_s: float) -> _Period:
    # An operation at the moment of the change may have seen the clock before or after it.
    first = bisect_right(rated.passed, begin_s, key=_time_s)
    last = bisect_left(rated.passed, end_s, key=_time_s)
    at_work = [each for each in stretches if each.begin_s < end_s and each.end_s > begin_s]
    return _Period(rated, rated.passed[first:last], _spread_s(at_work))


def _spread_s(stretches: Sequence[Stretch]) -> float:
    ahead = [ahead_s for each in stretches for ahead_s in (each.first_ahead_s, each.last_ahead_s)]
    return max(ahead) - min(ahead) if ahead else 0.0


def _broken(name: str, key: str, period: _Period, span: Sequence[RateGrant]) -> BrokenPromise:
    units = sum(each.units for each in span)
    span_s = _time_s(span[-1]) - _time_s(span[0])
    shares = Counter[str]()
    for each in span:
        shares[each.noted.host] += each.units
    apart = ""
    if period.spread_s > 1e-3:
        apart = f", the clocks of which were up to {period.spread_s:.3f} s apart"
    shown = span
    if len(span) > _SHOWN:
        shown = (*span[: _SHOWN // 2], *span[-_SHOWN // 2 :])
    of_key = f" of {key!r}" if key else ""
    by_host = ", ".join(f"{host} {count}" for host, count in sorted(shares.items()))
    return BrokenPromise(
        "rate limits",
        f"the rate limit {name!r} let {units} units{of_key} through in {span_s:.3f} s ({by_host}), "
        f"and no more than {math.floor(period.most(span_s))} may pass: {_describe_limit(period)}{apart}",
        tuple(each.noted.interval() for each in shown),
    )


def _describe_limit(period: _Period) -> str:
    rate = period.rated.rate
    count = len(period.rated.hosts)
    hosts = "1 host" if count == 1 else f"{count} hosts"
    return (
        f"a burst of {rate.burst}, {rate.rate:g} in {rate.per:g} s, "
        f"and {period.held()} that {hosts} may have held"
    )
