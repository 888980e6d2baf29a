"""The app's state and other databases change together, or not at all."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, get_args

import pytest
from moments import MOMENTS, Fault, trial
from money import ALL, Accounts, Robbed, app, purse, saving, saving_within

from coterie import Unavailable
from coterie.engines.postgres.participant import PostgresParticipant
from coterie.ports.store import ABSENT, Check
from coterie.state.strong.transactions import Transaction
from coterie.state.strong.two_phase import Coordinator, Decision
from coterie.testing import run_workflow

pytestmark = [
    pytest.mark.servers("postgres"),
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.slow("src/coterie/state", "src/coterie/workflows", "src/coterie/engines/postgres"),
]


async def test_a_workflow_saves_all_or_nothing_whichever_write_its_node_dies_at(outside: Accounts) -> None:
    expected = [50, 50]

    async def check() -> None:
        assert await outside.cents() == expected
        assert await purse.get("ada") == ALL - sum(expected)

    assert await run_workflow(app, saving, 100, False, prepare=outside.reset, check=check) == 900
    assert await run_workflow(app, saving_within, 100, prepare=outside.reset, check=check) == 900
    expected = [0, 0]
    with pytest.raises(Robbed):
        await run_workflow(app, saving, 100, True, prepare=outside.reset, check=check)


def moments() -> Iterator[tuple[int, bool]]:
    return ((number, before) for number in range(1, MOMENTS + 1) for before in (True, False))


@pytest.mark.parametrize("fault", get_args(Fault))
async def test_money_is_neither_lost_nor_made_whenever_the_node(outside: Accounts, fault: Fault) -> None:
    for number, before in moments():
        wrong = await trial(outside, number, fault, before=before)
        assert not wrong, f"{'before' if before else 'after'} moment {number}: {wrong}"


def without_decision(patch: pytest.MonkeyPatch) -> None:
    """The Store commits, and does not say so in the record."""
    write = Transaction._write
    patch.setattr(Transaction, "_write", lambda self, step, result, _: write(self, step, result, None))


def without_fence(patch: pytest.MonkeyPatch) -> None:
    """The commit does not demand that the record is unchanged."""
    write = Transaction._write

    async def unfenced(self: Transaction, step: Any, result: bytes, decision: Decision) -> None:
        await write(self, step, result, Decision(decision.id, decision.put, Check("nothing", ABSENT)))

    patch.setattr(Transaction, "_write", unfenced)


def without_recovery(patch: pytest.MonkeyPatch) -> None:
    """Nobody looks for transactions that a dead node has left."""
    patch.setattr(Coordinator, "run", lambda _: None)


def without_patience(patch: pytest.MonkeyPatch) -> None:
    """The record is deleted though a database may still prepare."""
    end = PostgresParticipant.end

    async def hasty(self: PostgresParticipant, name: str, number: str, *, commit: bool) -> bool | None:
        try:
            return await end(self, name, number, commit=commit)
        except Unavailable:
            return commit

    patch.setattr(PostgresParticipant, "end", hasty)


@pytest.mark.parametrize("mutate", [without_decision, without_fence, without_recovery, without_patience])
async def test_a_missing_safeguard_is_found(
    outside: Accounts, monkeypatch: pytest.MonkeyPatch, mutate: Any
) -> None:
    mutate(monkeypatch)
    for number, before in moments():
        for fault in get_args(Fault):
            if await trial(outside, number, fault, before=before, within_s=3):
                return
    pytest.fail("nobody has noticed")
