"""A replay cannot rehearse what a transaction has done in another database, so all of that is recorded."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import asyncpg
import pytest
from money import Accounts

from coterie import App, Retry, Transaction, step
from coterie._core.engines.postgres.participant import PostgresParticipant
from coterie.errors import Parked
from coterie.testing import Cluster
from coterie.two_phase import Database

pytestmark = [pytest.mark.servers("postgres"), pytest.mark.asyncio(loop_scope="module")]

app = App("steps")
bank = Database(app, "bank")
CODE: list[Callable[[], Awaitable[None]]] = []


@app.transactional
async def add(txn: Transaction, cents: int) -> None:
    await (await bank.connection(txn)).execute("UPDATE account SET cents = cents + $1", cents)


@app.transactional
async def balance(txn: Transaction) -> int:
    return int(await (await bank.connection(txn)).fetchval("SELECT cents FROM account"))


async def attempt() -> None:
    await CODE[-1]()


@app.workflow
async def work() -> None:
    await step(attempt, retry=Retry(attempts=2, base_s=0.01))


async def run(outside: Accounts, code: Callable[[int], Awaitable[None]]) -> int:
    """Run `code` as a step, with the number of its attempt. Return what the bank has in the end."""
    attempts = itertools.count(1)
    CODE.append(lambda: code(next(attempts)))
    async with Cluster(app, nodes=1):
        await add(-await balance())
        await work()
        return await balance()


async def test_a_refusal_is_replayed_although_the_database_would_accept_now(outside: Accounts) -> None:
    refused = []

    async def code(attempt: int) -> None:
        try:
            await add(-5)
        except asyncpg.CheckViolationError:
            refused.append(attempt)
            await add(100)
        assert attempt == 2

    assert (await run(outside, code), refused) == (100, [1, 2])


async def test_one_closure_is_not_taken_for_another(outside: Accounts) -> None:
    async def code(attempt: int) -> None:
        @app.transactional
        async def pay(txn: Transaction) -> None:
            await (await bank.connection(txn)).execute("UPDATE account SET cents = $1", attempt)

        await pay()
        assert attempt == 2

    with pytest.raises(Parked, match="with other values"):
        await run(outside, code)


async def test_a_step_that_only_reads_sees_a_change(outside: Accounts) -> None:
    first, changed = asyncio.Event(), asyncio.Event()

    async def code(_attempt: int) -> None:
        found = await balance()
        first.set()
        await changed.wait()
        assert found == 7

    async def change() -> None:
        await first.wait()
        await outside.connections[0].execute("UPDATE account SET cents = 7")
        changed.set()

    await asyncio.gather(run(outside, code), change())


async def test_a_result_that_would_change_its_type_is_refused(outside: Accounts) -> None:
    @app.transactional
    async def pay(txn: Transaction) -> Any:
        connection = await bank.connection(txn)
        return await connection.fetchval("UPDATE account SET cents = 3 RETURNING cents::numeric")

    with pytest.raises(Exception, match="would come back changed"):
        await run(outside, lambda _: pay())
    assert (await outside.cents())[0] == 0


async def test_a_timeout_after_the_decision_ends_the_attempt(
    outside: Accounts, monkeypatch: pytest.MonkeyPatch
) -> None:
    end, decided, paid = PostgresParticipant.end, asyncio.Event(), list[int]()

    async def hang_once(*given: Any, **named: Any) -> Any:
        monkeypatch.setattr(PostgresParticipant, "end", end)
        decided.set()
        await asyncio.Event().wait()

    async def code(attempt: int) -> None:
        if attempt == 1:
            monkeypatch.setattr(PostgresParticipant, "end", hang_once)
        paying = asyncio.create_task(add(5))
        if attempt == 1:
            await decided.wait()
            paying.cancel()
        with suppress(asyncio.CancelledError):
            await paying
            paid.append(attempt)

    assert (await run(outside, code), paid) == (5, [2])
