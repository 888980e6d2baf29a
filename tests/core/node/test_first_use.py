"""In a process without a node, awaited handles share one connection, from any event loop."""

import asyncio
import logging
import subprocess
import sys
from collections.abc import Iterator
from contextlib import aclosing
from pathlib import Path

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine

from coterie import App, Principal, acting_as, deadline, principal
from coterie.errors import DeadlineExceeded, InvalidArgument, LeaseLost, NotFound, NotRunning
from coterie.testing import Cluster

app = App("web")
stock = app.map("stock", int)


@app.task
async def welcome(name: str) -> str:
    return f"{name} for {principal().name}"


@pytest.fixture(autouse=True)
def _engine(engine_url: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setenv("COTERIE_ENGINE", engine_url)
    yield
    app._presence.disconnect()


on_sqlite = pytest.mark.parametrize("engine_url", ["sqlite"], indirect=True)


def test_several_loops_and_threads_share_one_connection_that_runs_no_work(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def endpoint(name: str) -> list[str]:
        runs = await asyncio.gather(*(welcome.start(f"{name}-{number}") for number in range(3)))
        with pytest.raises(NotFound):
            await welcome.handle("nobody").status()
        return [(await run.status()).status for run in runs]

    caplog.set_level(logging.INFO, "coterie")
    assert asyncio.run(endpoint("ann")) == asyncio.run(endpoint("bob")) == ["queued"] * 3
    assert len(welcome.sync.find("queued")) == 6
    with pytest.raises(InvalidArgument, match="is for async code"):  # Without a running loop, use `.sync`.
        asyncio.run(welcome.find("queued"))
    assert caplog.text.count("has connected to the engine") == 1


@on_sqlite
def test_iterators_advance_on_demand_and_end_with_their_reader() -> None:
    async def endpoint() -> None:
        await stock.put("tea", 1)
        assert [item.value async for item in stock.scan()] == [1]
        async with aclosing(stock.watch()) as changes:
            assert (await anext(changes)).value == 1
            await stock.put("tea", 2)
            assert (await anext(changes)).value == 2
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(anext(changes), 0.05)

    asyncio.run(endpoint())


@on_sqlite
def test_a_lock_excludes_other_requests_and_cancels_its_block_when_it_is_lost() -> None:
    inside: list[int] = []

    async def request(number: int) -> None:
        async with app.lock("till"):
            inside.append(number)
            await asyncio.sleep(0.01)
            inside.append(number)
            assert number

    async def endpoint() -> None:
        errors = await asyncio.gather(*map(request, range(3)), return_exceptions=True)
        assert [type(error) for error in errors] == [AssertionError, type(None), type(None)]
        assert inside[::2] == inside[1::2]
        with pytest.raises(LeaseLost):  # noqa: PT012
            async with app.lock("till") as lease:
                await stock.update("tea", lambda _: lease._lose("for the test") or 1, default=0)
                await asyncio.Event().wait()
        assert await lease.wait_lost() == "for the test"

    asyncio.run(endpoint())


@on_sqlite
def test_deadlines_and_principals_apply_in_async_and_in_plain_code() -> None:
    async def endpoint() -> str:
        with acting_as(Principal("user", "ada")):
            run = await welcome.start("ann")
        with deadline(0.05), pytest.raises(DeadlineExceeded):
            await run.result()
        return run.id

    ids = [asyncio.run(endpoint())]
    with acting_as(Principal("user", "ada")):
        ids.append(welcome.sync.start("bob").id)
        with deadline(0.05), pytest.raises(DeadlineExceeded):
            welcome.handle(ids[1]).sync.result()
    with acting_as(Principal("user", "eve")):
        assert welcome.sync.find() == []
    with acting_as(Principal("user", "ada")):
        assert {run.id for run in welcome.sync.find()} == set(ids)


@on_sqlite
def test_a_cluster_on_another_loop_takes_precedence(tmp_path: Path) -> None:
    async def endpoint() -> str:
        return await welcome("ann")

    with Cluster(app, nodes=1).sync:
        assert asyncio.run(endpoint()).startswith("ann")
    assert not list(tmp_path.iterdir())


@on_sqlite
async def test_the_context_of_a_stopped_node_does_not_connect(tmp_path: Path) -> None:
    has_stopped = asyncio.Event()

    async def late() -> None:
        await has_stopped.wait()
        await welcome.start("ann")

    async with Cluster(app, nodes=1):
        task = asyncio.create_task(late())
    has_stopped.set()
    [error] = await asyncio.gather(task, return_exceptions=True)
    assert isinstance(error, Exception)
    assert not list(tmp_path.iterdir())


@on_sqlite
async def test_a_connection_inside_acting_as_is_refused() -> None:
    with acting_as(Principal("user", "ada")), pytest.raises(NotRunning, match="acting_as"):
        await app.connect().__aenter__()


@pytest.mark.ci
@pytest.mark.servers("postgres")
@pytest.mark.parametrize("engine_url", ["postgres"], indirect=True)
def test_an_async_database_is_used_only_on_the_callers_loop(engine_url: str) -> None:
    shop = App("shop")
    engine = create_async_engine(sa.make_url(engine_url).set(drivername="postgresql+asyncpg", query={}))
    sessions = async_sessionmaker(engine)
    metadata = sa.MetaData()
    db = shop.sqlalchemy(sessions, metadata)

    @shop.task
    async def ship() -> None: ...

    @db.transaction
    async def count(session: AsyncSession) -> int:
        return int(await session.scalar(sa.text("SELECT count(*) FROM coterie_outbox")))

    async def endpoint() -> None:
        async with engine.begin() as connection:
            await connection.run_sync(metadata.create_all)
        try:
            async with sessions.begin() as session:
                run = await db.start(session, ship)
            assert await count() == 1
            await run.cancel()
            assert len(await ship.find()) == 1, "cancelling has fetched the start from the outbox"
        finally:
            async with engine.begin() as connection:
                await connection.run_sync(metadata.drop_all)
            await engine.dispose()

    asyncio.run(endpoint())
    shop._presence.disconnect()


FORKING = """
import asyncio, os
from coterie import App

app = App("web")
stock = app.map("stock", int)

async def add() -> int:
    return await stock.update("tea", lambda count: count + 1, default=0)

async def main() -> None:
    await add()
    if os.fork() == 0:
        os._exit(0 if asyncio.new_event_loop().run_until_complete(add()) == 2 else 1)
    assert os.wait()[1] == 0
    assert await add() == 3

asyncio.run(main())
"""


@pytest.mark.ci
def test_a_forked_child_opens_its_own_connection() -> None:
    subprocess.run([sys.executable, "-c", FORKING], check=True, timeout=60)


@on_sqlite
async def test_a_connection_starts_a_task_that_was_declared_later(engine_url: str) -> None:
    site = App("site")

    @site.task
    async def imported_early() -> None: ...

    async with site.connect(engine_url):

        @site.task
        async def imported_late() -> None: ...

        await imported_late.start()
        assert len(await imported_late.find("queued")) == 1
