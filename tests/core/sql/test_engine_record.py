"""Only one engine drains the outbox of a database."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import pytest
import sqlalchemy as sa
from commands import coterie
from core.sql.own_shop import Shop
from lab.servers.pooler import Pooler
from servers import shared

from coterie import App, Node, NodeConfig
from coterie.errors import InvalidConfiguration

Urls = tuple[sa.URL, sa.URL]

on_sqlite = pytest.mark.parametrize("urls", ["sqlite+pysqlite"], indirect=True)


def note() -> None:
    pass


@asynccontextmanager
async def opened(urls: Urls) -> AsyncIterator[Shop]:
    shop = Shop(urls)
    try:
        yield shop
    finally:
        await shop.dispose()


@pytest.fixture
async def shop(urls: Urls) -> AsyncIterator[Shop]:
    async with opened(urls) as shop:
        yield shop


@pytest.fixture(autouse=True)
def _in_an_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@asynccontextmanager
async def running(app: App, engine: str) -> AsyncIterator[None]:
    node = Node(app, NodeConfig(engine=engine, http="off", lease_s=30))
    await node.start()
    try:
        yield
    finally:
        await node.close()


async def start_and_stop(app: App, engine: str) -> None:
    async with running(app, engine):
        pass


async def test_only_one_of_two_engines_that_start_together_is_accepted(shop: Shop) -> None:
    starts = [start_and_stop(shop.app, f"sqlite:///{name}.db") for name in ("one", "two")]
    results = await asyncio.gather(*starts, return_exceptions=True)
    [error] = [each for each in results if each is not None]
    assert isinstance(error, InvalidConfiguration)
    for expected in ("one.db", "two.db", "data copy", "data reset-engine"):
        assert expected in str(error)


@on_sqlite
async def test_an_engine_is_known_by_its_data_and_not_by_its_url(shop: Shop) -> None:
    await start_and_stop(shop.app, "sqlite:///old/engine.db")
    Path("old").rename("new")
    await start_and_stop(shop.app, "sqlite:///new/engine.db")
    with pytest.raises(InvalidConfiguration, match="same address but other data"):
        await start_and_stop(shop.app, "sqlite:///old/engine.db")


@on_sqlite
async def test_a_caller_on_another_engine_is_refused(shop: Shop) -> None:
    async with shop.app.connect("sqlite:///two.db"):  # A caller records nothing.
        pass
    await start_and_stop(shop.app, "sqlite:///one.db")
    with pytest.raises(InvalidConfiguration, match="belongs to the engine"):
        async with shop.app.connect("sqlite:///two.db"):
            pass


@on_sqlite
async def test_a_node_stops_draining_once_another_engine_is_recorded(shop: Shop) -> None:
    task = shop.app.task(note)
    async with running(shop.app, "sqlite:///one.db"), shop.session() as call:
        first = await call("start", task)
        await call("commit")
        await first.result()
        shop.sql("UPDATE coterie_engine SET engine_id = 'other' WHERE source = 'shop/main'")
        second = await call("start", task)
        await call("commit")
        await asyncio.sleep(0.3)
        with pytest.raises(InvalidConfiguration, match="belongs to the engine"):
            await second.cancel()
    async with shop.running():  # A test cluster ignores the record.
        await second.result()
    assert shop.sql("SELECT engine_id FROM coterie_engine WHERE source = 'shop/main'") == ["other"]


PROGRAM = """
import sqlalchemy
from coterie import App

app = App("shop")
app.sqlalchemy(sqlalchemy.create_engine("sqlite:///shop.db"))
"""


@pytest.mark.ci
@on_sqlite
async def test_the_data_commands_move_and_reset_the_record(shop: Shop) -> None:
    Path("recorded.py").write_text(PROGRAM)
    data = partial(asyncio.to_thread, coterie, "data")
    stock = shop.app.map("stock", int)
    old = "sqlite:///old.db"
    new = "sqlite:///new.db"
    async with running(shop.app, old):
        await stock.put("tea", 1)
    copied = await data("copy", "recorded.py", new, "--engine", old)
    assert copied.returncode == 0, copied.stderr
    stale = await data("copy", "recorded.py", "sqlite:///third.db", "--engine", old)
    assert f"moved from this engine to {new}" in stale.stderr
    unconfirmed = await data("reset-engine", "recorded.py")
    assert "--yes" in unconfirmed.stderr
    with pytest.raises(InvalidConfiguration, match=f"belongs to the engine {new}"):
        await start_and_stop(shop.app, "sqlite:///empty.db")
    await start_and_stop(shop.app, new)
    reset = await data("reset-engine", "recorded.py", "--yes", "--json")
    assert reset.json == {"forgotten": {"shop/main": new}, "confirmed": []}
    await start_and_stop(shop.app, "sqlite:///empty.db")


async def test_a_database_on_a_server_needs_a_named_engine() -> None:
    app = App("shop")
    app.sqlalchemy(sa.create_engine("postgresql+psycopg://127.0.0.1:1/shop"))
    with pytest.raises(InvalidConfiguration, match="COTERIE_ENGINE"):
        await start_and_stop(app, "")
    with pytest.raises(InvalidConfiguration, match="COTERIE_ENGINE"):
        async with app.connect():
            pass
    assert not Path(".coterie").exists()


@pytest.mark.ci
@pytest.mark.servers("postgres")
@pytest.mark.parametrize(
    "urls", ["postgresql+psycopg", "postgresql+psycopg2", "postgresql+asyncpg"], indirect=True
)
async def test_the_relay_listens_on_a_direct_connection(shop: Shop) -> None:
    listeners = "SELECT pid FROM pg_stat_activity WHERE usename = current_user AND query LIKE 'LISTEN%'"
    async with running(shop.app, "sqlite:///one.db"), asyncio.timeout(30):
        while not shop.sql(listeners):
            await asyncio.sleep(0.02)


@pytest.mark.ci
@pytest.mark.servers("postgres", "pgbouncer")
async def test_the_relay_leaves_no_listener_on_the_connections_of_a_pooler() -> None:
    async with Pooler(shared("postgres").addresses[0], size=1) as pooler:
        url = sa.make_url(f"postgresql+psycopg2://postgres@{pooler.address}/coterie")
        with sa.create_engine(url, poolclass=sa.NullPool).begin() as connection:
            connection.execute(sa.text("SET search_path = pg_temp"))  # The tables end with the pooler.
        async with opened((url, url)) as shop:
            task = shop.app.task(note)
            async with running(shop.app, "sqlite:///one.db"), shop.session() as call:
                run = await call("start", task)
                await call("commit")
                await run.result()
                assert shop.sql("SELECT pg_listening_channels()") == []
