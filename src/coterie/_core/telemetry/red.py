"""Rate, errors and duration (Wilkie's RED method), measured alike for every kind of work. No I/O."""

import operator
from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

import msgspec

from .metrics import LATENCY_BUCKETS_S, Distribution, Family, counters, histograms

type Key = tuple[str, ...]
"""The name of a `WorkKind`, followed by the values of its labels: `("workflow", "checkout")`."""


@dataclass(frozen=True, kw_only=True)
class WorkKind:
    """A kind of work that a block measures. The block lists it in `Block.work`.

    `count`, `errors` and `duration` are each the name of a Prometheus metric and its help text.
    """

    name: str
    labels: tuple[str, ...]
    count: tuple[str, str]
    errors: tuple[str, str]
    duration: tuple[str, str]
    buckets_s: tuple[float, ...] = LATENCY_BUCKETS_S
    """The upper bounds of the buckets of the duration histogram."""
    title: str = ""
    """What the console calls this work, in the plural: "Runs". Without a title, the overview omits it."""
    pending_title: str = ""
    """The title of a chart of `Reading.pending`, if the overview should have one."""

    def families(self, readings: Mapping[Key, Reading]) -> Iterator[Family]:
        """Yield the three metrics of this kind. Series start at 0, so that `rate` sees the first error."""
        rows = {key[1:]: reading for key, reading in readings.items() if key[0] == self.name}
        took = {key: Distribution(self.buckets_s, each.buckets, each.seconds) for key, each in rows.items()}
        yield counters(*self.count, self.labels, {key: each.count for key, each in rows.items()})
        yield counters(*self.errors, self.labels, {key: each.errors for key, each in rows.items()})
        yield histograms(*self.duration, self.labels, took)


class Reading(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The measurements of the work done during some period. `count` includes `errors`."""

    count: int = 0
    errors: int = 0
    seconds: float = 0.0
    buckets: tuple[int, ...] = ()
    """Like `Distribution.counts`. The sum can differ from `count`, because a batch has only one duration."""
    pending: int = 0
    """The amount of work that was in progress or waiting at the end of the period, such as active runs."""

    def since(self, before: Reading | None) -> Reading:
        """Return the increase since `before`. A count that has fallen is taken to have restarted from 0."""
        if before is None or self.count < before.count:
            return self
        return Reading(
            self.count - before.count,
            max(0, self.errors - before.errors),
            max(0.0, self.seconds - before.seconds),
            tuple(map(operator.sub, self.buckets, before.buckets, strict=False)),
            self.pending,
        )

    @classmethod
    def total(cls, readings: Sequence[Reading], pending: int | None = None) -> Reading:
        """Return the sum of readings of one kind. If given, `pending` replaces their summed `pending`."""
        if not readings:
            return cls()
        count, errors, seconds, buckets, left = zip(*map(msgspec.structs.astuple, readings), strict=True)
        merged = tuple(map(sum, zip(*filter(None, buckets), strict=False)))
        return cls(sum(count), sum(errors), sum(seconds), merged, sum(left) if pending is None else pending)

    def quantile_s(self, kind: WorkKind, quantile: float) -> float | None:
        """Estimate a quantile as Prometheus's `histogram_quantile` does. None if nothing was timed."""
        rank = quantile * sum(self.buckets)
        lower = 0.0
        if not rank:
            return None
        for upper, count in zip(kind.buckets_s, self.buckets, strict=False):
            if rank <= count:
                return lower + (upper - lower) * rank / count
            rank = rank - count
            lower = upper
        return lower


class Meter:
    """Measures work of one `kind` since the node started. Callers increment `count` and `errors` directly."""

    __slots__ = ("_bounds", "count", "counts", "errors", "seconds")

    def __init__(self, kind: WorkKind) -> None:
        self._bounds = kind.buckets_s
        self.count: int = 0
        self.errors: int = 0
        self.seconds: float = 0.0
        self.counts: list[int] = [0] * (len(self._bounds) + 1)

    def ended(self, seconds: float) -> None:
        """Record one duration."""
        self.seconds += seconds
        self.counts[bisect_left(self._bounds, seconds)] += 1

    def reading(self, pending: int = 0) -> Reading:
        """Return the totals so far."""
        return Reading(self.count, self.errors, self.seconds, tuple(self.counts), pending)
