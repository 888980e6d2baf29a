"""When a lease is over, by the clock of a client that looks at it now and then."""

from __future__ import annotations

import pytest

from coterie.engines.nats.leases import Judge
from coterie.engines.nats.plan import LeaseRecord

pytestmark = pytest.mark.exhaustive


def ends(looks: list[tuple[float, int]]) -> float | None:
    """Look at a lease at these times, when it was renewed so often; return when it is over."""
    judge = Judge()
    return next(
        (at_s for at_s, renewals in looks if judge.look({1: LeaseRecord(10_000, renewals)}, at_s)), None
    )


def silent(start_s: int, end_s: int, renewals: int = 0) -> list[tuple[float, int]]:
    return [(at_s, renewals) for at_s in range(start_s, end_s)]


def test_a_lease_ends_when_it_was_not_renewed_for_its_full_time() -> None:
    assert ends(silent(100, 130)) == 110
    assert ends(silent(100, 109) + silent(109, 130, renewals=1)) == 119


def test_time_without_the_engine_does_not_count() -> None:
    """The holder could not renew: it has the full time again."""
    assert ends(silent(100, 105) + silent(150, 170)) == 160


def test_the_rest_of_an_ended_lease_is_deleted_at_once() -> None:
    assert Judge().look({1: LeaseRecord(10_000, ended=True), 2: LeaseRecord(10_000)}, 5.0) == [1]


def test_short_leases_are_looked_at_often() -> None:
    judge = Judge()
    judge.look({1: LeaseRecord(300), 2: LeaseRecord(10_000)}, 5.0)
    assert judge.pause_s < 0.1
    judge.look({}, 5.1)
    assert judge.pause_s > 1
