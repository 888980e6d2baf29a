"""The database goes away, a node idles in a transaction, and the relay is told of rows by another process."""

import asyncio
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
from lab import servers as lab
from own_shop import Shop, sell
from sqlalchemy.orm import Session
from sqlalchemy.util import await_

from coterie import CoterieError, Retry
from coterie._core.sql import relay

pytestmark = pytest.mark.ci

Urls = tuple[sa.URL, sa.URL]
ONCE = Retry(attempts=1)
POSTGRES = [
    pytest.param(f"postgresql+{each}", marks=pytest.mark.servers("postgres"))
    for each in ("psycopg", "psycopg2", "asyncpg")
]
MYSQL = [pytest.param(f"mysql+{each}", marks=pytest.mark.nightly) for each in ("pymysql", "aiomysql")]
on_servers = pytest.mark.parametrize("urls", [*POSTGRES, *MYSQL], indirect=True)
OTHERS = "FROM pg_stat_activity WHERE usename = current_user AND pid <> pg_backend_pid()"


async def until(condition: Callable[[], object]) -> None:
    while not condition():
        await asyncio.sleep(0.05)


def pause(shop: Shop, event: threading.Event) -> None:
    """Wait within a transaction, in the style of the engine."""
    if shop.is_async:
        await_(asyncio.to_thread(event.wait))
    else:
        event.wait()


def drop_connections(shop: Shop) -> None:
    if shop.outside.name == "postgresql":
        shop.sql(f"SELECT pg_terminate_backend(pid) {OTHERS}")
        return
    others = "SELECT id FROM information_schema.processlist WHERE db = database() AND id <> connection_id()"
    for each in shop.sql(others):
        with suppress(sa.exc.OperationalError):  # It has just ended.
            shop.sql(f"KILL {each}")


@on_servers
async def test_a_lost_connection_does_not_count_as_an_attempt(urls: Urls) -> None:
    shop, calls = Shop(urls), list[str]()

    def unlucky(session: Session, what: str) -> str:
        calls.append(sell(session, what))
        if len(calls) <= 3:
            drop_connections(shop)
        return sell(session, "end")

    task = shop.app.task(retry=ONCE)(shop.transaction(unlucky))
    async with shop.running():
        assert await task("tea") == "end"
        async with shop.session() as call:
            run = await call("start", task, "relayed")
            await call("commit")
        await run.result()
    assert shop.sales == ["end", "end", "relayed", "tea"]


@pytest.mark.parametrize("urls", POSTGRES[:1], indirect=True)
async def test_a_relay_that_freezes_in_a_backlog_holds_no_row(
    urls: Urls, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(relay, "_BATCH", 2)
    shop, locked = Shop(urls), list[int]()

    @shop.app.task
    async def nothing() -> None: ...

    @sa.event.listens_for(shop.engine, "after_cursor_execute")
    def count_locked_rows(_connection: object, _cursor: object, statement: str, *_: object) -> None:
        if statement.startswith("DELETE FROM coterie_outbox"):
            free = "SELECT id FROM coterie_outbox FOR UPDATE SKIP LOCKED"
            locked.extend(shop.sql(f"SELECT id FROM coterie_outbox WHERE id NOT IN ({free})"))

    async with shop.session() as call:
        for _ in range(6):
            await call("start", nothing)
        await call("commit")
    async with shop.running() as cluster:
        await cluster.run_until_idle()
    assert locked == []


@pytest.mark.parametrize("urls", POSTGRES, indirect=True)
async def test_a_refused_login_lets_a_step_wait_and_the_run_says_so(urls: Urls) -> None:
    shop = Shop(urls, poolclass=sa.NullPool)
    task = shop.app.task(retry=ONCE)(shop.transaction(sell))
    async with shop.running():
        with shop.outside.connect().execution_options(isolation_level="AUTOCOMMIT") as operator:
            operator.execute(sa.text("ALTER ROLE CURRENT_USER NOLOGIN"))
            run = await task.start("tea")
            while not (status := await run.status()).blocked_by:
                await asyncio.sleep(0.05)
            operator.execute(sa.text("ALTER ROLE CURRENT_USER LOGIN"))
        await run.result()
    assert status.blocked_by == "the application's database"
    assert "not permitted to log in" in status.error
    assert shop.sales == ["tea"]


@pytest.mark.parametrize("urls", POSTGRES, indirect=True)
async def test_a_connection_that_a_failover_has_made_read_only_is_discarded(urls: Urls) -> None:
    shop, used = Shop(urls), list[int]()

    def demote(session: Session, what: str) -> str:
        used.append(session.scalar(sa.text("SELECT pg_backend_pid()")))
        if used[-1] == used[0]:
            session.execute(sa.text("SET TRANSACTION READ ONLY"))
        return sell(session, what)

    task = shop.app.task(retry=ONCE)(shop.transaction(demote))
    async with shop.running(), asyncio.timeout(20):
        assert await task("tea") == "tea"
        await until(lambda: used[0] not in shop.sql(f"SELECT pid {OTHERS}"))
    assert shop.sales == ["tea"]


@pytest.mark.servers("postgres")
@pytest.mark.parametrize("driver", ["psycopg", "psycopg2", "asyncpg"])
async def test_steps_and_the_relay_outlast_a_crash_of_the_database(driver: str) -> None:
    async with lab.start("postgres") as server:
        url = sa.make_url(server.url).set(drivername="postgresql+psycopg", query={})
        shop = Shop((url.set(drivername=f"postgresql+{driver}"), url))
        inside, crashed = threading.Event(), threading.Event()

        def slow(session: Session, what: str) -> str:
            sell(session, what)
            inside.set()
            pause(shop, crashed)
            return what

        task = shop.app.task(retry=ONCE)(shop.transaction(slow))
        async with shop.running():
            runs = [await task.start("before")]
            await until(inside.is_set)
            await server.kill(0)
            crashed.set()
            runs.append(await task.start("meanwhile"))
            await server.restart(0)
            await asyncio.gather(*(run.result() for run in runs))
            await until(lambda: listeners(shop))
            async with shop.session() as call:
                run = await call("start", task, "after")
                await call("commit")
            await run.result()
        assert shop.sales == ["after", "before", "meanwhile"]


@on_servers
@pytest.mark.parametrize("is_stored", [True, False])
async def test_the_locks_of_a_frozen_transaction_are_freed(urls: Urls, *, is_stored: bool) -> None:
    shop, inside, thawed = Shop(urls), threading.Event(), threading.Event()
    shop.sql("INSERT INTO sales VALUES ('old')")

    def frozen(session: Session, what: str) -> str:
        session.execute(sa.text("UPDATE sales SET what = 'zombie'"))
        inside.set()
        pause(shop, thawed)
        return sell(session, what)

    transaction = shop.transaction(frozen, idle_s=1)
    task = shop.app.task(retry=ONCE)(transaction)
    async with shop.running():
        zombie = asyncio.ensure_future((task if is_stored else transaction)("tea"))
        try:
            await until(inside.is_set)
            await asyncio.to_thread(shop.sql, "UPDATE sales SET what = 'new'")
        finally:
            thawed.set()
        with pytest.raises((CoterieError, TimeoutError), match="raise idle_s"):
            await zombie
    assert shop.sales == ["new"]


@on_servers
async def test_a_function_that_always_idles_too_long_fails(urls: Urls) -> None:
    shop, calls = Shop(urls), list[str]()

    def dawdle(session: Session, what: str) -> str:
        calls.append(sell(session, what))
        own = session.scalar(sa.text(mine))
        while own in shop.sql(everyone):  # Until the server has ended its connection.
            await_(asyncio.sleep(0.02)) if shop.is_async else time.sleep(0.02)
        return what

    mine, everyone = {
        "postgresql": ("SELECT pg_backend_pid()", f"SELECT pid {OTHERS}"),
        "mysql": ("SELECT connection_id()", "SELECT id FROM information_schema.processlist"),
    }[shop.outside.name]
    task = shop.app.task(retry=ONCE)(shop.transaction(dawdle, idle_s=1.4))
    async with shop.running():
        with pytest.raises(CoterieError, match="raise idle_s"):
            await task("tea")
    assert (shop.sales, calls) == ([], ["tea"])


SENDER = """
import asyncio, sys
import sqlalchemy as sa
from own_shop import Shop

async def main():
    shop = Shop((sa.make_url(sys.argv[1]), sa.make_url(sys.argv[2])))

    @shop.app.task
    async def handle(event: str) -> None: ...

    async with shop.session() as call:
        await call("start", handle, "news")
        await call("commit")

asyncio.run(main())
"""


def listeners(shop: Shop) -> list[Any]:
    """Return the connections of the relay that listen. That is all they have ever done."""
    return shop.sql(f"SELECT pid {OTHERS} AND state = 'idle' AND query LIKE 'LISTEN%'")


@pytest.mark.parametrize("urls", POSTGRES, indirect=True)
async def test_another_process_wakes_the_relay_also_after_a_lost_connection(
    urls: Urls, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("_FIRST_POLL_S", "_POLL_S", "_LISTEN_S"):
        monkeypatch.setattr(relay, name, 86_400)
    shop, seen = Shop(urls), asyncio.Queue[str]()

    @shop.app.task
    async def handle(event: str) -> None:
        seen.put_nowait(event)

    command = [sys.executable, "-c", SENDER, *(each.render_as_string(hide_password=False) for each in urls)]
    async with shop.running():
        await until(lambda: listeners(shop))
        [lost] = listeners(shop)
        shop.sql(f"SELECT pg_terminate_backend({lost})")
        await until(lambda: {*listeners(shop)} - {lost})
        await asyncio.to_thread(subprocess.run, command, cwd=Path(__file__).parent, check=True)
        assert await seen.get() == "news"
