"""The example of a saga: a trip is booked once or not at all, whichever write its node dies at."""

import sys
from pathlib import Path

import pytest

from coterie.testing import run_workflow

sys.path.insert(0, str(Path(__file__).parents[2] / "examples"))

import booking

pytestmark = pytest.mark.nightly


async def total() -> tuple[int, int]:
    return (
        sum([item.value async for item in booking.taken.scan()]),
        sum([item.value async for item in booking.charges.scan()]),
    )


async def test_a_trip_is_booked_and_paid_once() -> None:
    async def check() -> None:
        assert await total() == (3, 200)
        assert [each async for each in booking.Agency().follow("trial")] == ["booked"]

    assert await run_workflow(booking.app, booking.travel, "rome", 2, check=check) == 200


async def test_a_trip_that_the_bank_declines_leaves_nothing() -> None:
    async def check() -> None:
        assert await total() == (0, 0)

    with pytest.raises(booking.Declined):
        await run_workflow(booking.app, booking.travel, "rome", 7, check=check, compare_maps=False)
