"""Retries, their pauses and their budget; rates; latency."""

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie import Retry
from coterie.errors import Conflict, InvalidConfiguration, Outcome, Overloaded, Unavailable
from coterie.services.resilience import Gcra, Policy, Rate, RetryBudget, RetryBudgetConfig
from coterie.services.resilience.latency import PeakEwma
from coterie.services.resilience.retry import allows, backoff_s

pytestmark = pytest.mark.ci


@pytest.mark.parametrize(
    ("error", "alone", "idempotent"),
    [
        (Unavailable("", outcome=Outcome.NOT_APPLIED), True, True),
        (Unavailable("", outcome=Outcome.UNKNOWN), False, True),
        (Overloaded(""), True, True),
        (Conflict(""), False, False),
        (OSError(), False, True),
        (ValueError(), False, False),
    ],
)
def test_only_transient_and_safe_failures_are_retried(
    error: Exception, alone: bool, idempotent: bool
) -> None:
    retry = Retry(also=(OSError,))
    assert allows(retry, error, idempotent=False) is alone
    assert allows(retry, error, idempotent=True) is idempotent


@given(st.integers(1, 200), st.floats(0, 1, exclude_max=True), st.none() | st.floats(0, 60))
def test_backoffs_are_within_their_bounds(repeat: int, chance: float, after: float | None) -> None:
    retry = Retry(base_s=0.02, longest_s=1.0)
    pause_s = backoff_s(retry, repeat, chance, Overloaded("", retry_after_s=after))
    assert (after or 0.0) <= pause_s <= (after or 0.0) + min(1.0, 0.02 * 2.0 ** (min(repeat, 60) - 1))


def test_the_ceiling_of_the_backoff_doubles() -> None:
    retry = Retry(base_s=0.02, longest_s=0.1)
    assert [round(backoff_s(retry, n, 0.5), 4) for n in (1, 2, 3, 4, 5)] == [0.01, 0.02, 0.04, 0.05, 0.05]


@given(st.lists(st.tuples(st.booleans(), st.floats(0, 2)), max_size=300))
def test_retries_stay_within_the_ratio_the_floor_and_the_burst(steps: list[tuple[bool, float]]) -> None:
    config = RetryBudgetConfig(ratio=0.1, floor_per_s=0.5, burst=5)
    budget, now, firsts, repeats = RetryBudget(config), 0.0, 0, 0
    for first, gap_s in steps:
        now += gap_s
        if first:
            budget.attempt()
            firsts += 1
        else:
            repeats += budget.spend(now)
        assert repeats <= config.burst + config.ratio * firsts + config.floor_per_s * now + 1e-6


def test_retries_add_only_a_tenth_to_the_load_of_a_failing_service() -> None:
    budget = RetryBudget(RetryBudgetConfig(ratio=0.1, floor_per_s=0, burst=20))
    repeats = 0
    for _ in range(10_000):
        budget.attempt()
        while budget.spend(0.0):  # Every attempt fails, and would be repeated without end.
            repeats += 1
    assert 1000 <= repeats <= 1020


@given(
    st.lists(st.tuples(st.floats(0, 3), st.integers(1, 4)), max_size=100),
    st.integers(1, 10),
    st.sampled_from([0.5, 1.0, 7.0, 100.0]),
)
def test_gcra_keeps_the_rate(calls: list[tuple[float, int]], burst: int, per_second: float) -> None:
    rate = Rate(rate=per_second, burst=burst)
    gcra, now, taken = Gcra(rate), 0.0, 0
    for gap_s, units in calls:
        now += gap_s
        wait_s = gcra.wait_s(now, units)
        if wait_s == 0:
            taken += units
        elif units > burst:
            assert wait_s == math.inf
        else:
            assert gcra.wait_s(now + wait_s * 0.5, units) > 0, "it could have been had sooner"
        assert taken <= burst + per_second * now + 1e-6


def test_gcra_admits_a_retry_after_the_wait_that_it_returned() -> None:
    gcra = Gcra(Rate(rate=3, per=1.0, burst=2))
    assert gcra.wait_s(0.0) == gcra.wait_s(0.0) == 0
    wait_s = gcra.wait_s(0.0)
    assert wait_s == pytest.approx(1 / 3)
    assert gcra.wait_s(wait_s) == 0


def test_the_peak_ewma_jumps_up_and_decays() -> None:
    ewma = PeakEwma(decay_s=10)
    ewma.add(0.0, 0.1)
    ewma.add(1.0, 2.0)
    assert ewma.seconds == 2.0
    ewma.add(1.0, 0.1)
    assert ewma.seconds == 2.0, "one fast call does not make up for a slow one"
    assert ewma.at(11.0) == pytest.approx(2.0 / math.e)
    ewma.add(31.0, 0.1)
    assert 0.1 < ewma.seconds < 0.3


@pytest.mark.parametrize(
    "make",
    [
        lambda: Retry(attempts=0),
        lambda: Retry(base_s=2, longest_s=1),
        lambda: RetryBudgetConfig(burst=0),
        lambda: Rate(rate=0),
        lambda: Rate(rate=1, burst=0),
        lambda: Policy(limit=0),
        lambda: Policy(timeout_s=0),
    ],
)
def test_a_wrong_configuration_is_refused(make: object) -> None:
    with pytest.raises(InvalidConfiguration):
        make()  # type: ignore[operator]
