"""What a program, a person or a server can do wrong with transactions over several databases."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import asyncpg
import pytest
from lab import servers as lab
from lab.servers.network import Address
from lab.servers.pooler import Pooler
from money import ALL, Accounts, accounts, app, at, bank, purse, save, saving, vault

from coterie import App, Transaction
from coterie._core.effects import within_scope
from coterie._core.engines.postgres.participant import PostgresParticipant
from coterie._ops.doctor.doctor import doctor
from coterie.errors import (
    HeuristicOutcome,
    InvalidArgument,
    InvalidConfiguration,
    Overloaded,
    Parked,
    Unavailable,
)
from coterie.testing import Cluster
from coterie.two_phase import Database, SqlConnection, TwoPhaseBlock

pytestmark = [pytest.mark.nightly, pytest.mark.servers("postgres"), pytest.mark.asyncio(loop_scope="module")]
Body = Callable[[SqlConnection], Any]


@app.transactional
async def change(txn: Transaction, body: Body) -> Any:
    """Let `body` change the bank, and count that in the purse."""
    txn.put(purse, "changes", await txn.get(purse, "changes", 0) + 1)
    return await body(await bank.connection(txn))


async def test_an_error_in_one_database_undoes_all(outside: Accounts) -> None:
    async with Cluster(app, nodes=1):
        await outside.reset()
        with pytest.raises(asyncpg.CheckViolationError):
            await save(-100)

        async def swallow(account: SqlConnection) -> None:
            await account.execute("UPDATE account SET cents = 7")
            with suppress(asyncpg.CheckViolationError):
                await account.execute("UPDATE account SET cents = -1")

        with pytest.raises(InvalidArgument, match="a statement has failed"):
            await change(swallow)

        async def end(account: SqlConnection) -> None:
            await account.execute("ROLLBACK")

        with pytest.raises(InvalidArgument, match="rolled back its transaction"):
            await change(end)

        async def savepoint(account: SqlConnection) -> int:
            try:
                async with account.transaction():
                    await account.execute("UPDATE account SET cents = -1")
            except asyncpg.CheckViolationError:
                await account.execute("UPDATE account SET cents = 0")
            return 1

        assert await change(savepoint) == 1
        kept: list[SqlConnection] = []

        async def keep(account: SqlConnection) -> None:
            kept.append(account)

        await change(keep)
        with pytest.raises(asyncpg.InterfaceError, match="released"):
            await kept[0].execute("UPDATE account SET cents = 7")
        assert await purse.get("changes") == 2
        assert [await purse.get("ada"), *await outside.cents()] == [ALL, 0, 0]
        assert not await outside.prepared()


async def test_a_conflict_in_the_store_or_the_database_retries_the_transaction(outside: Accounts) -> None:
    async with Cluster(app, nodes=1):
        await outside.reset()
        attempts = 0

        async def race(account: SqlConnection) -> None:
            nonlocal attempts
            attempts += 1
            await account.execute("UPDATE account SET cents = cents + 1")
            if attempts == 1:
                with within_scope(None):  # As somebody else would, meanwhile.
                    await purse.put("changes", 10)
            if attempts == 2:
                await account.execute("DO $$ BEGIN RAISE SQLSTATE '40001'; END $$")

        await change(race)
        assert (attempts, await purse.get("changes"), await outside.cents()) == (3, 11, [1, 0])
        await asyncio.gather(*(save(10) for _ in range(20)))
        assert [await purse.get("ada"), *await outside.cents()] == [ALL - 200, 101, 100]


async def test_more_transactions_than_connections_wait_for_a_while(
    outside: Accounts, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(bank._variable, f"{at(outside.url, 'bank')}?timeout_s=0.5")
    async with Cluster(app, nodes=1):
        go_on = asyncio.Event()

        async def hold(account: SqlConnection) -> None:
            await go_on.wait()

        holding = [asyncio.create_task(change(hold)) for _ in range(12)]
        await asyncio.wait(holding, return_when=asyncio.FIRST_COMPLETED)
        go_on.set()
        ended = await asyncio.gather(*holding, return_exceptions=True)
        assert {type(each) for each in ended} == {type(None), Overloaded}
        assert ended.count(None) >= 10


@pytest.mark.servers("pgbouncer")
async def test_a_pooler_may_give_each_transaction_another_connection(
    outside: Accounts, monkeypatch: pytest.MonkeyPatch
) -> None:
    host, _, port = outside.url.partition("@")[2].partition("/")[0].partition(":")
    async with Pooler(Address(host, int(port))) as pooler:
        url = f"postgresql://postgres@{pooler.address}/coterie"
        monkeypatch.setenv(bank._variable, url)
        async with Cluster(app, nodes=1):

            async def count(account: SqlConnection) -> None:
                await account.execute("INSERT INTO visits VALUES ($1)", 1)

            async def visits(account: SqlConnection) -> int:
                found: int = await account.fetchval("SELECT count(*) FROM visits")
                return found

            await change(lambda account: account.execute("CREATE TABLE visits (number int)"))
            await asyncio.gather(*(change(count) for _ in range(20)))
            assert (await change(visits), await purse.get("changes")) == (20, 22)
            assert not await outside.prepared()


async def test_a_cancelled_caller_leaves_no_lock(outside: Accounts) -> None:
    async with Cluster(app, nodes=1) as cluster:
        await outside.reset()
        for steps in range(0, 60, 3):
            saving = asyncio.create_task(save(10))
            for _ in range(steps):
                await asyncio.sleep(0.001)
            saving.cancel()
            await asyncio.gather(saving, return_exceptions=True)
        assert cluster.nodes[0].runtime.ports.store
        await outside.wait_settled(cluster.nodes[0].runtime.ports.store)
        in_bank, in_vault = await outside.cents()
        assert in_bank == in_vault
        assert await purse.get("ada") == ALL - in_bank - in_vault


def ended_by_hand(outside: Accounts, patch: pytest.MonkeyPatch) -> None:
    """Let somebody roll back what is prepared in the bank, just before it is to commit."""
    end = PostgresParticipant.end

    async def late(self: PostgresParticipant, name: str, number: str, *, commit: bool) -> bool | None:
        if name.endswith("/bank"):
            for row in await outside.connections[0].fetch(
                "SELECT gid FROM pg_prepared_xacts WHERE gid = $1", name
            ):
                await outside.connections[0].execute(f"ROLLBACK PREPARED '{row['gid']}'")
        return await end(self, name, number, commit=commit)

    patch.setattr(PostgresParticipant, "end", late)


async def test_a_manually_resolved_prepared_transaction_parks_the_run(
    outside: Accounts, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Cluster(app, nodes=1) as cluster:
        await outside.reset()
        with monkeypatch.context() as patch:
            ended_by_hand(outside, patch)
            with pytest.raises(HeuristicOutcome, match=r"'bank' has rolled it back.*in-doubt forget"):
                await save(10)
            run = await saving.options(id="by hand").start(100, False)
            with pytest.raises(Parked, match="'bank' has rolled it back"):
                await run.result()
        await run.retry()
        with pytest.raises(Parked, match="'bank' has rolled it back"):
            await run.result()
        coordinator = cluster.nodes[0].runtime.block(TwoPhaseBlock).coordinator
        for id_ in await coordinator.records():
            await coordinator.forget(id_)
        await run.retry()
        assert await run.result() == ALL - 110
        assert await outside.cents() == [0, 55]  # As nobody has mended the bank.


async def test_a_database_that_dies_after_the_decision_commits_when_it_is_back(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with lab.start("postgres", settings={"max_prepared_transactions": "5"}) as server:
        for database in (bank, vault):
            monkeypatch.setenv(database._variable, f"{at(server.url, database.name)}?timeout_s=1")
        end, deadly = PostgresParticipant.end, asyncio.Event()

        async def killed_before(*arguments: Any, **named: Any) -> bool | None:
            if deadly.is_set():
                deadly.clear()
                await server.kill(0)
            return await end(*arguments, **named)

        monkeypatch.setattr(PostgresParticipant, "end", killed_before)
        async with Cluster(app, nodes=1) as cluster:
            async with accounts(server.url) as before:
                await before.reset()
            deadly.set()
            with pytest.raises(Unavailable, match="is decided") as away:
                await save(10)
            assert away.value.outcome == "unknown"
            assert await purse.get("ada") == ALL - 10
            await server.restart(0)
            deadly.set()
            run = await saving.start(10, False)
            while server.members[0].state == "running":
                await asyncio.sleep(0.01)
            await server.restart(0)
            assert await run.result() == ALL - 20
            async with accounts(server.url) as after:
                await after.wait_settled(cluster.nodes[0].runtime.ports.store)
                assert await after.cents() == [10, 10]


async def test_a_server_that_cannot_prepare_or_is_unreachable_is_reported(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    other = App("other")
    till = Database(other, "till")

    @other.transactional
    async def pay(txn: Transaction) -> None:
        await (await till.connection(txn)).execute("CREATE TABLE paid ()")

    monkeypatch.delenv(till._variable, raising=False)
    with pytest.raises(InvalidConfiguration, match=r"has no URL.*COTERIE_DATABASE_TILL"):
        async with Cluster(other, nodes=1):
            pass
    async with lab.start("postgres", user="ann", password="secret") as server:
        monkeypatch.setenv(till._variable, server.url)
        async with Cluster(other, nodes=1):
            with pytest.raises(InvalidConfiguration, match="max_prepared_transactions is 0") as refused:
                await pay()
            assert "secret" not in str(refused.value)
            await server.kill(0)
            with pytest.raises(Unavailable) as away:
                await pay()
            assert "secret" not in str(away.value)
            assert away.value.outcome == "not_applied"


async def test_the_doctor_says_that_it_cannot_look_for_orphans() -> None:
    other = App("other")
    Database(other, "till", "postgresql://postgres@127.0.0.1:1/till?timeout_s=0.2")
    async with Cluster(other, nodes=1) as cluster:
        report = await doctor(cluster.nodes[0].runtime)
    [found] = [each for each in report.findings if each.check == "unchecked"]
    assert "the prepared transactions" in found.summary
