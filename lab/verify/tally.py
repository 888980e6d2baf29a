"""Counts operations by outcome over time."""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import pairwise

from coterie.testing.history import Interval

_BUCKETS = 120
_BARS = "▁▂▃▄▅▆▇█"


@dataclass(slots=True)
class Bucket:
    """The operations that ended in one slice of time."""

    ok: int = 0
    failed: int = 0
    unknown: int = 0
    latencies_ms: list[float] = field(default_factory=list)
    """The latencies of the successful operations."""


@dataclass(frozen=True, slots=True)
class Tally:
    """The statistics of one workload's operations: their outcomes, latencies and errors."""

    counts: Counter[str]
    """How many operations are `ok`, `failed` and `unknown`."""
    buckets: Sequence[Bucket]
    width_s: float
    """How much time each bucket stands for."""
    errors: Counter[str]
    """How often each error occurred, by the name of its class."""
    gap_s: float
    """The longest time without a success."""

    @classmethod
    def of(
        cls, intervals: Iterable[Interval], *, until_s: float, worked_s: float, buckets: int = _BUCKETS
    ) -> Tally:
        """Count operations from 0 to `until_s` by when they ended; look for gaps until `worked_s`."""
        width_s = max(until_s, 0.001) / buckets
        counted = [Bucket() for _ in range(buckets)]
        errors: Counter[str] = Counter()
        successes = []
        for interval in intervals:
            end_s = (interval.start_ns if interval.end_ns is None else interval.end_ns) / 1e9
            bucket = counted[min(int(end_s / width_s), buckets - 1)]
            if interval.outcome == "ok":
                bucket.ok += 1
                bucket.latencies_ms.append((end_s - interval.start_ns / 1e9) * 1e3)
                successes.append(end_s)
            elif interval.outcome == "fail":
                bucket.failed += 1
            else:
                bucket.unknown += 1
            if interval.error:
                errors[interval.error.partition(":")[0]] += 1
        counts = Counter(
            ok=sum(bucket.ok for bucket in counted),
            failed=sum(bucket.failed for bucket in counted),
            unknown=sum(bucket.unknown for bucket in counted),
        )
        moments = [0.0, *sorted(end_s for end_s in successes if end_s <= worked_s), worked_s]
        gap_s = max(after - before for before, after in pairwise(moments))
        return cls(counts, counted, width_s, errors, gap_s)

    def latency_ms(self, share: float) -> float:
        """Return the latency that `share` of the successful operations do not exceed."""
        return percentile([ms for bucket in self.buckets for ms in bucket.latencies_ms], share)


def sparkline(values: Sequence[float]) -> str:
    """Return a bar character for each value, scaled to the largest value; a blank for zero."""
    top = max(values, default=0)
    if top <= 0:
        return " " * len(values)
    line = ""
    for value in values:
        if value > 0:
            line += _BARS[min(int(value / top * len(_BARS)), len(_BARS) - 1)]
        else:
            line += " "
    return line


def percentile(values: Iterable[float], share: float) -> float:
    """Return the value that `share` of the values do not exceed; 0 if there are none."""
    ordered = sorted(values)
    if not ordered:
        return 0.0
    return ordered[min(int(share * len(ordered)), len(ordered) - 1)]
