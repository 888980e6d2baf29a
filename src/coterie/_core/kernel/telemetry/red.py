"""Rate, errors and duration (Wilkie's RED method), measured alike for every kind of work. No I/O."""

from __future__ import annotations

import operator
from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from typing import TypeAlias

import msgspec

from .metrics import LATENCY_BUCKETS_S, Distribution, Family, counters, histograms

__all__ = ["BOUNDS_S", "Key", "Meter", "Reading", "red_families"]

Key: TypeAlias = tuple[str, ...]
"""A kind of work, as in `BOUNDS_S`, and then the values of its labels: `("group", "shipping", "orders")`."""

BOUNDS_S: Mapping[str, tuple[float, ...]] = {
    "method": LATENCY_BUCKETS_S,
    "peer": (),  # Only the mean: the number of these series grows with the square of the nodes.
    "topic": LATENCY_BUCKETS_S,
    "group": LATENCY_BUCKETS_S,
    "workflow": (
        0.01,
        0.03,
        0.1,
        0.3,
        1,
        3,
        10,
        30,
        100,
        300,
        1200,
        3600,
        21_600,
        86_400,
        604_800,
        2_592_000,
    ),
}
"""The upper bounds of the buckets of each kind of work."""


class Reading(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The work that was done in some time. `count` includes `errors`."""

    count: int = 0
    errors: int = 0
    seconds: float = 0.0
    buckets: tuple[int, ...] = ()
    """As `Distribution.counts`. Their sum can differ from `count`: a batch has only one duration."""
    pending: int = 0
    """The work that was left at the end: calls under way, events of lag, or runs."""

    def since(self, before: Reading | None) -> Reading:
        """Return what was added after `before`. If the count has fallen, it has restarted from 0."""
        if before is None or self.count < before.count:
            return self
        return Reading(
            self.count - before.count,
            max(0, self.errors - before.errors),
            max(0.0, self.seconds - before.seconds),
            tuple(map(operator.sub, self.buckets, before.buckets)),
            self.pending,
        )

    @classmethod
    def total(cls, readings: Sequence[Reading], pending: int | None = None) -> Reading:
        """Return the sum of readings of one kind. `pending` replaces the sum of theirs."""
        if not readings:
            return cls()
        count, errors, seconds, buckets, left = zip(*map(msgspec.structs.astuple, readings), strict=True)
        merged = tuple(map(sum, zip(*filter(None, buckets), strict=False)))
        return cls(sum(count), sum(errors), sum(seconds), merged, sum(left) if pending is None else pending)

    def quantile_s(self, kind: str, quantile: float) -> float | None:
        """Estimate a quantile as Prometheus's `histogram_quantile` does. None if nothing was timed."""
        rank, lower = quantile * sum(self.buckets), 0.0
        if not rank:
            return None
        for upper, count in zip(BOUNDS_S[kind], self.buckets, strict=False):
            if rank <= count:
                return lower + (upper - lower) * rank / count
            rank, lower = rank - count, upper
        return lower


class Meter:
    """Counts work of one `kind` since the node started. Its owner adds to `count` and `errors`."""

    __slots__ = ("_bounds", "count", "counts", "errors", "seconds")

    def __init__(self, kind: str) -> None:
        self._bounds = BOUNDS_S[kind]
        self.count: int = 0
        self.errors: int = 0
        self.seconds: float = 0.0
        self.counts: list[int] = [0] * (len(self._bounds) + 1)

    def ended(self, seconds: float) -> None:
        """Record one duration."""
        self.seconds += seconds
        self.counts[bisect_left(self._bounds, seconds)] += 1

    def reading(self, pending: int = 0) -> Reading:
        """Return what was counted so far."""
        return Reading(self.count, self.errors, self.seconds, tuple(self.counts), pending)


def red_families(readings: Mapping[Key, Reading]) -> Iterator[Family]:
    """Yield three metrics for each kind of work. Series start at 0, so that `rate` sees the first error."""
    count, errors, took = _columns(readings, "method")
    labels: tuple[str, ...] = ("service", "method")
    yield counters("coterie_calls_total", "Calls that the node has answered or refused.", labels, count)
    yield counters("coterie_call_errors_total", "Calls that failed by the service's fault.", labels, errors)
    yield histograms("coterie_call_duration_seconds", "How long methods took to answer.", labels, took)

    count, errors, took = _columns(readings, "peer")
    labels = ("service", "peer")
    yield counters("coterie_peer_calls_total", "Attempts to call another node.", labels, count)
    yield counters("coterie_peer_errors_total", "Attempts that failed by that node's fault.", labels, errors)
    yield histograms("coterie_peer_duration_seconds", "How long attempts took; no buckets.", labels, took)

    count, errors, took = _columns(readings, "topic")
    labels = ("topic",)
    yield counters("coterie_publishes_total", "Events that the node has sent to the log.", labels, count)
    yield counters("coterie_publish_errors_total", "Events that the log did not confirm.", labels, errors)
    yield histograms("coterie_publish_duration_seconds", "How long a batch took to append.", labels, took)

    count, errors, took = _columns(readings, "group")
    labels = ("group", "topic")
    yield counters("coterie_deliveries_total", "Attempts to handle an event.", labels, count)
    yield counters("coterie_delivery_errors_total", "Attempts in which the handler failed.", labels, errors)
    yield histograms("coterie_delivery_duration_seconds", "How long handlers took.", labels, took)

    count, errors, took = _columns(readings, "workflow")
    labels = ("workflow",)
    yield counters("coterie_workflows_total", "Runs that ended or were parked on the node.", labels, count)
    yield counters("coterie_workflow_errors_total", "Runs that failed or were parked.", labels, errors)
    yield histograms("coterie_workflow_duration_seconds", "Time from a run's start to its end.", labels, took)


def _columns(
    readings: Mapping[Key, Reading], kind: str
) -> tuple[dict[Key, float], dict[Key, float], dict[Key, Distribution]]:
    rows = [(key[1:], reading) for key, reading in readings.items() if key[0] == kind]
    return (
        {labels: each.count for labels, each in rows},
        {labels: each.errors for labels, each in rows},
        {labels: Distribution(BOUNDS_S[kind], each.buckets, each.seconds) for labels, each in rows},
    )
