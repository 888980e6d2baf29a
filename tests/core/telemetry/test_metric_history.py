"""What a node remembers, and its limits."""

import gc
import tracemalloc

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie._core.ports.usage import Usage
from coterie._core.telemetry import Counter, Histogram, Meter, Reading, WorkKind
from coterie._core.telemetry.metrics import LATENCY_BUCKETS_S, MAX_SERIES
from coterie._ops.reports.history import MetricHistory, Period, Snapshot

BUY = ("method", "Shop", "Shop.buy")
KIND = WorkKind(name="method", labels=(), count=("", ""), errors=("", ""), duration=("", ""))


@given(st.lists(st.integers(0, 9), min_size=1, max_size=30), st.integers(0, 30), st.integers(1, 30))
def test_a_period_has_exactly_the_calls_of_its_frames(calls: list[int], ago: int, length: int) -> None:
    history, now = MetricHistory(Snapshot(0)), Snapshot(0)
    for frame in range(1, len(calls) + 1):
        now = Snapshot(5 * frame, {BUY: Reading(sum(calls[:frame]), pending=calls[frame - 1])})
        if frame < len(calls):  # The last one is still open.
            history.record(now)
    period, wanted = Period(5 * ago, 5 * length), calls[::-1][ago : ago + length]
    detail, [summary] = history.detail(now, period), history.summaries(now, [period])
    if not wanted:
        assert (detail, summary) == (None, None)
        return
    assert summary.seconds == 5 * len(wanted)
    for found in (dict(detail.readings).get(BUY), summary.totals.get("method")):
        assert (found or Reading()) == Reading(sum(wanted), pending=wanted[0])


def test_a_counter_that_restarts_gives_no_negative_rate() -> None:
    assert Reading(3).since(Reading(100)).count == 3


def test_the_fullest_queues_come_first() -> None:
    now = Snapshot(5, queues=[Usage("engine", str(used), used, 100) for used in range(100)])
    queues = MetricHistory(Snapshot(0)).detail(now, Period(0, 5)).queues
    assert [each.used for each in queues] == list(range(99, 89, -1))


@given(st.lists(st.floats(1e-6, 60), min_size=1).map(sorted))
def test_the_estimated_median_lies_in_the_bucket_of_the_true_median(durations: list[float]) -> None:
    meter = Meter(KIND)
    for each in durations:
        meter.ended(each)
    true = durations[(len(durations) - 1) // 2]
    lower = max(bound for bound in (0, *LATENCY_BUCKETS_S) if bound < true)
    upper = min(bound for bound in LATENCY_BUCKETS_S if bound >= true)
    assert lower < meter.reading().quantile_s(KIND, 0.5) <= upper + 1e-9


@pytest.mark.parametrize("max_bytes", [100_000, 10**9])
def test_memory_stops_growing_and_the_oldest_details_go_first(max_bytes: int) -> None:
    history, sizes = MetricHistory(Snapshot(0), max_bytes), []
    tracemalloc.start()
    try:
        for minute in range(1, 241):  # With new names all the time.
            now = Snapshot(
                60 * minute, {("method", "S", f"{minute}.{n:0500}"): Reading(1) for n in range(20)}
            )
            history.record(now)
            if minute % 120 == 0:
                gc.collect()  # This also empties Python's free lists.
                sizes.append(tracemalloc.get_traced_memory()[0])
    finally:
        tracemalloc.stop()
    assert sizes[-1] < 1.1 * sizes[0]
    assert sizes[-1] < max_bytes + 200_000
    old, full = history.detail(now, Period(3000, 60)), max_bytes == 100_000
    assert old.summary.totals["method"].count == 20
    assert (len(old.readings), history.dropped > 0) == ((0, True) if full else (20, False))
    assert len(history.detail(now, Period(0, 60)).readings) == 20
    assert history.detail(now, Period(3600, 60)) is None


def test_unbounded_labels_share_one_series_and_are_counted() -> None:
    counter, histogram = Counter("a_total", "A.", ("user",)), Histogram("b_seconds", "B.", ("user",))
    for user in ("x" * 10_000, *map(str, range(3 * MAX_SERIES)), "0"):
        counter.add((user,))
        histogram.observe((user,), 1)
    for family in (counter.family(), histogram.family()):
        values = {each.labels[0]: getattr(each.value, "sum", each.value) for each in family.samples}
        assert (len(values), values["0"]) == (MAX_SERIES, 2)
        assert values["_other"] == family.overflow == 2 * MAX_SERIES + 2
