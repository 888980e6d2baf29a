"""The application's database fails over, and its old server closes nothing."""

import asyncio
import socket
import threading
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from contextvars import Context
from pathlib import Path
from typing import Any

import psycopg
import pytest
import sqlalchemy as sa
from celery import Celery
from core.sql.mariadb_server import mariadb
from lab import servers as lab
from own_shop import Shop, sell
from sqlalchemy.orm import Session

from coterie import Retry
from coterie.errors import InvalidConfiguration, Unavailable

pytestmark = pytest.mark.ci

Urls = tuple[sa.URL, sa.URL]
ONCE = Retry(attempts=1)
PSYCOPG = pytest.param("postgresql+psycopg", marks=pytest.mark.servers("postgres"))
POSTGRES = [
    PSYCOPG,
    *(
        pytest.param(f"postgresql+{each}", marks=[pytest.mark.servers("postgres"), pytest.mark.nightly])
        for each in ("psycopg2", "asyncpg")
    ),
]
MYSQL = [pytest.param(f"mysql+{each}", marks=pytest.mark.nightly) for each in ("pymysql", "aiomysql")]
on_servers = pytest.mark.parametrize("urls", [*POSTGRES, *MYSQL], indirect=True)


def address_of(url: sa.URL) -> lab.Address:
    return lab.Address(str(url.host), url.port or 0)


def shop_behind(address: lab.MovingAddress, urls: Urls) -> Shop:
    return Shop((urls[0].set(port=address.address.port), urls[1]))


async def start_by_outbox(url: sa.URL, task: Any, what: str) -> None:
    """Start `task` as a web process does that has already reached the server at `url`."""
    web = Shop((url, url))

    @web.app.task(name=task.__name__)
    async def declared(what: str) -> str: ...  # type: ignore[empty-body]

    async with web.session() as call:
        await call("start", declared.options(id=what), what)
        await call("commit")
    await web.dispose()


async def until_sold(shop: Shop, *expected: str) -> None:
    while shop.sales != sorted(expected):
        await asyncio.sleep(0.1)


async def until_recovered(shop: Shop) -> None:
    """Wait for the relay to reconnect. SQLAlchemy leaks an async connection that is cancelled meanwhile."""
    listening = "SELECT 1 FROM pg_stat_activity WHERE usename = current_user AND query LIKE 'LISTEN%'"
    while shop.outside.name == "postgresql" and not shop.sql(listening):
        await asyncio.sleep(0.1)
    await asyncio.sleep(3)  # Its polls replace the pool's old connections.
    while shop.engine.pool.checkedout():
        await asyncio.sleep(0.1)


@on_servers
async def test_steps_and_the_relay_resume_after_the_address_has_moved(urls: Urls) -> None:
    with lab.MovingAddress(address_of(urls[1])) as address:
        shop, has_moved = shop_behind(address, urls), threading.Event()

        def interrupted(session: Session, what: str) -> str:
            sell(session, what)
            if not has_moved.is_set():
                address.move(address_of(urls[1]))
                has_moved.set()
            return what

        # The wait for the old server outlasts `idle_s`, but must not be taken for idling.
        task = shop.app.task(retry=ONCE)(shop.transaction(interrupted, idle_s=8))
        async with shop.running():
            await task.start("meanwhile")
            await asyncio.to_thread(has_moved.wait)
            await start_by_outbox(urls[1], task, "after")
            await until_sold(shop, "meanwhile", "after")
            await until_recovered(shop)


@pytest.mark.parametrize("urls", [PSYCOPG], indirect=True)
async def test_a_connect_timeout_does_not_fail_the_transaction_of_a_celery_task(urls: Urls) -> None:
    """The task has only one attempt, so its transaction must wait out the outage itself."""
    with lab.MovingAddress(address_of(urls[1])) as address:
        url = urls[0].set(port=address.address.port, query={"connect_timeout": "2"})
        shop, failures = Shop((url, urls[1]), poolclass=sa.NullPool), list[type]()
        celery = Celery("shop", broker="coterie://", set_as_current=False)
        pytest.importorskip("coterie.celery").CeleryWorker(shop.app, celery)
        task = celery.task(name="sell", shared=False)(shop.transaction(sell))

        @sa.event.listens_for(shop.engine, "handle_error")
        def come_back_after_a_failure(context: sa.engine.ExceptionContext) -> None:
            if task.request.id:  # The relay fails too, on another thread.
                address.move(address_of(urls[1]))
                failures.append(type(context.original_exception))

        async with shop.running() as cluster:
            address.vanish()
            address.disconnect()  # Otherwise the node would stop only after the relay's keepalives.
            await asyncio.to_thread(task.delay, "tea")
            while not failures:
                await asyncio.sleep(0.1)
            await cluster.run_until_idle()
    assert failures[0] is psycopg.errors.ConnectionTimeout
    assert shop.sales == ["tea"]


@pytest.mark.nightly
@pytest.mark.parametrize("urls", POSTGRES, indirect=True)
async def test_a_silent_first_host_is_passed_over(urls: Urls) -> None:
    with lab.MovingAddress(None) as silent:
        silent.vanish()
        hosts = (str(silent.address), str(address_of(urls[1])))
        several = sa.URL.create(
            urls[0].drivername, urls[0].username, database=urls[0].database, query={"host": hosts}
        )
        shop = Shop((several, urls[1]))
        task = shop.app.task(retry=ONCE)(shop.transaction(sell))
        async with shop.running():
            assert await task("tea") == "tea"


@pytest.mark.nightly
@pytest.mark.parametrize("driver", POSTGRES)
async def test_a_standby_is_not_used_and_a_silent_host_is_not_waited_for_each_time(driver: str) -> None:
    async with lab.start("postgres", members=3) as server:
        primary, standby, _ = (sa.make_url(each).set(drivername="postgresql+psycopg") for each in server.urls)
        with lab.MovingAddress(address_of(standby)) as first:
            hosts = (str(first.address), str(address_of(primary)))
            several = sa.URL.create(driver, "postgres", database="coterie", query={"host": hosts})
            shop = Shop((several, primary), poolclass=sa.NullPool)
            task = shop.app.task(retry=ONCE)(shop.transaction(sell))
            async with shop.running():
                await task("before")
                first.vanish()
                for number in range(150):  # With five seconds for each connection, the test would time out.
                    await task(str(number))
        with pytest.raises(Unavailable, match=f":{standby.port} is a standby"):
            async with Shop((standby.set(drivername=driver), primary)).running():
                pass


@asynccontextmanager
async def another_server(dialect: str, folder: Path) -> AsyncIterator[sa.URL]:
    if dialect == "postgresql":
        async with lab.start("postgres") as server:
            yield sa.make_url(server.url).set(drivername="postgresql+psycopg")
    else:
        with mariadb(folder) as url:
            with sa.create_engine(url, poolclass=sa.NullPool).connect() as connection:
                connection.execute(sa.text("CREATE DATABASE shop"))
            yield url.set(database="shop")


@pytest.mark.parametrize("driver", [*POSTGRES, *MYSQL])
async def test_the_relay_leaves_an_old_primary_that_stays_up_read_only(
    driver: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    dialect = driver.partition("+")[0]
    async with (
        another_server(dialect, tmp_path / "blue") as blue,
        another_server(dialect, tmp_path / "green") as green,
    ):
        with lab.MovingAddress(address_of(blue)) as address:
            shop, seen = shop_behind(address, (blue.set(drivername=driver), blue)), asyncio.Queue[str]()

            @shop.app.task
            async def mail(what: str) -> None:
                seen.put_nowait(what)

            async with shop.running() as cluster:
                await start_by_outbox(blue, mail, "before")
                assert await seen.get() == "before"
                await cluster.run_until_idle()
                await start_by_outbox(green, mail, "after")
                address.target = address_of(green)
                with shop.outside.connect().execution_options(isolation_level="AUTOCOMMIT") as admin:
                    if dialect == "postgresql":
                        admin.execute(sa.text("ALTER SYSTEM SET default_transaction_read_only = on"))
                        admin.execute(sa.text("SELECT pg_reload_conf()"))
                    else:
                        admin.execute(sa.text("SET GLOBAL read_only = ON"))
                assert await seen.get() == "after"
                await cluster.run_until_idle()
    assert f":{blue.port} is a standby or read-only" in caplog.text


@pytest.mark.nightly
@on_servers
async def test_a_statement_may_take_longer_than_the_limit_on_silence(urls: Urls) -> None:
    shop, calls = Shop(urls), list[str]()

    def slow(session: Session, what: str) -> str:
        calls.append(what)
        session.execute(
            sa.text("SELECT pg_sleep(15)" if shop.outside.name == "postgresql" else "DO sleep(15)")
        )
        return sell(session, what)

    task = shop.app.task(retry=ONCE)(shop.transaction(slow))
    async with shop.running():
        await task("tea")
    assert calls == shop.sales == ["tea"]


@pytest.mark.nightly
@on_servers
async def test_a_pre_ping_does_not_hang_on_a_connection_that_only_the_application_has_used(
    urls: Urls,
) -> None:
    with lab.MovingAddress(address_of(urls[1])) as address:
        shop = Shop((urls[0].set(port=address.address.port), urls[1]), pool_pre_ping=True)
        task = shop.app.task(retry=ONCE)(shop.transaction(sell))

        async def serve_requests() -> None:
            async with AsyncExitStack() as stack:
                for _ in range(5):
                    call = await stack.enter_async_context(shop.session())
                    await call("execute", sa.text("SELECT 1"))

        async with shop.running():
            await asyncio.create_task(serve_requests(), context=Context())
            address.move(address_of(urls[1]))
            await asyncio.gather(*(task(str(number)) for number in range(10)))
            await until_recovered(shop)


def keepalives_of(session: Session) -> tuple[int, ...]:
    driver: Any = session.connection().connection.driver_connection
    with socket.fromfd(driver.fileno(), socket.AF_INET, socket.SOCK_STREAM) as copy:
        options = (socket.TCP_KEEPIDLE, socket.TCP_USER_TIMEOUT)
        is_on = copy.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        return tuple(copy.getsockopt(socket.IPPROTO_TCP, each) for each in options) if is_on else ()


@pytest.mark.parametrize(
    ("own", "expected"),
    [
        ({}, (2, 10_000)),
        ({"tcp_user_timeout": "60000"}, (2, 60_000)),
        ({"keepalives_idle": "30", "keepalives_interval": "10", "keepalives_count": "5"}, (30, 80_000)),
        ({"keepalives": "0"}, ()),
    ],
)
@pytest.mark.parametrize("urls", [PSYCOPG], indirect=True)
async def test_the_applications_own_keepalives_take_precedence(
    urls: Urls, own: dict[str, str], expected: tuple[int, ...]
) -> None:
    shop = Shop((urls[0].set(query=own), urls[1]))
    with (
        Session(shop.engine) as session,
        Session(sa.create_engine(shop.engine.url, poolclass=sa.NullPool)) as plain,
    ):
        assert keepalives_of(session) == keepalives_of(plain)

    @shop.app.task
    def report() -> tuple[int, ...]:
        with Session(shop.engine) as session:
            return keepalives_of(session)

    async with shop.running():
        assert await report() == expected


@pytest.mark.parametrize(
    ("change", "error"), [({"database": "none"}, InvalidConfiguration), ({"port": 1}, Unavailable)]
)
@on_servers
async def test_a_starting_node_tells_a_wrong_database_from_an_outage(
    urls: Urls, change: dict[str, Any], error: type[Exception]
) -> None:
    with pytest.raises(error):
        async with Shop((urls[0].set(**change), urls[1])).running():
            pass


@pytest.mark.nightly
@on_servers
async def test_a_handshake_that_gets_no_answer_is_an_outage(
    urls: Urls, monkeypatch: pytest.MonkeyPatch
) -> None:
    if urls[0].get_backend_name() == "mysql":
        monkeypatch.setenv("PGCONNECT_TIMEOUT", "600")  # It applies only to libpq.
    with lab.MovingAddress(None, acknowledges=True) as address:
        address.vanish()
        with pytest.raises(Unavailable) as raised:
            async with shop_behind(address, urls).running():
                pass
    expected = TimeoutError if urls[0].get_driver_name() == "asyncpg" else sa.exc.OperationalError
    assert isinstance(raised.value.__cause__, expected)


@pytest.mark.nightly
@pytest.mark.parametrize("urls", [PSYCOPG], indirect=True)
async def test_a_server_that_vanishes_while_a_connection_is_set_up_is_an_outage(urls: Urls) -> None:
    with lab.MovingAddress(address_of(urls[1])) as address:
        shop = shop_behind(address, urls)

        @sa.event.listens_for(shop.engine, "connect")
        def set_up(connection: psycopg.Connection, _entry: object) -> None:
            address.vanish()
            connection.execute("SET search_path TO public")

        with pytest.raises(Unavailable) as raised:
            async with shop.running():
                pass
    assert isinstance(raised.value.__cause__, sa.exc.OperationalError)  # The node's own limit has no cause.


@on_servers
async def test_an_outage_that_a_lifespan_meets_is_an_outage(urls: Urls) -> None:
    shop = Shop((urls[0].set(port=1), urls[1]))

    @shop.app.lifespan
    async def create_tables() -> AsyncIterator[None]:
        async with shop.session() as call:
            await call("execute", sa.text("SELECT 1"))
        yield

    with pytest.raises(Unavailable):
        async with shop.running():
            pass
