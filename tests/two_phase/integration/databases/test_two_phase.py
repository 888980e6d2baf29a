"""The app's state and other databases change together, or not at all."""

from collections.abc import Iterator
from typing import get_args

import pytest
from moments import MOMENTS, Fault, trial
from money import ALL, Accounts, Robbed, app, purse, saving
from safeguards import without

from coterie.testing import run_workflow

pytestmark = [pytest.mark.nightly, pytest.mark.servers("postgres"), pytest.mark.asyncio(loop_scope="module")]


async def test_a_workflow_saves_all_or_nothing_whichever_write_its_node_dies_at(outside: Accounts) -> None:
    expected = [50, 50]

    async def check() -> None:
        assert await outside.cents() == expected
        assert await purse.get("ada") == ALL - sum(expected)

    assert await run_workflow(app, saving, 100, False, prepare=outside.reset, check=check) == 900
    expected = [0, 0]
    with pytest.raises(Robbed):
        await run_workflow(app, saving, 100, True, prepare=outside.reset, check=check)


def moments() -> Iterator[tuple[int, bool]]:
    return ((number, before) for number in range(1, MOMENTS + 1) for before in (True, False))


@pytest.mark.parametrize("fault", get_args(Fault))
async def test_money_is_conserved_whenever_the_node_fails(outside: Accounts, fault: Fault) -> None:
    for number, before in moments():
        wrong = await trial(outside, number, fault, before=before)
        assert not wrong, f"{'before' if before else 'after'} moment {number}: {wrong}"


async def test_a_missing_fence_is_found(outside: Accounts) -> None:
    with without("fence of a two-phase commit"):
        for number, before in moments():
            for fault in get_args(Fault):
                if await trial(outside, number, fault, before=before, within_s=3):
                    return
    pytest.fail("nobody has noticed")
