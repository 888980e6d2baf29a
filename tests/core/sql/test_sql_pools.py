"""SQL steps share the application's pool: they open few connections, and wait while it is exhausted."""

import asyncio
import threading
from contextlib import ExitStack, suppress

import pytest
import sqlalchemy as sa
from own_shop import Shop, sell
from sqlalchemy.orm import Session
from test_sql_outages import ONCE, Urls, on_servers, pause
from virtual import until

from coterie._core.sql import turns

pytestmark = pytest.mark.ci


@on_servers
async def test_a_burst_of_short_steps_opens_few_connections(
    urls: Urls, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("_SHORT_S", "_TURN_S", "_PATIENCE_S"):  # However slow this machine is.
        monkeypatch.setattr(turns, name, 60)
    shop = Shop(urls)
    sale = shop.app.task(shop.transaction(sell))
    opened: list[object] = []
    sa.event.listen(getattr(shop.engine, "sync_engine", shop.engine), "connect", lambda *_: opened.append(1))
    async with shop.running():
        for wave in range(30):
            await asyncio.gather(*(sale(f"{wave}-{number}") for number in range(16)))
    assert len(set(shop.sales)) == len(shop.sales) == 480
    assert len(opened) < 48  # The relay shares the pool. Without turns, each wave opens up to ten.
    assert shop.engine.pool.size() == 5


@on_servers
@pytest.mark.parametrize("way_out", ["_PATIENCE_S", "_TURN_S", "_SHORT_S"])
async def test_steps_that_wait_for_each_other_get_the_further_connections(
    urls: Urls, monkeypatch: pytest.MonkeyPatch, way_out: str
) -> None:
    shop = Shop(urls, pool_size=2, max_overflow=10)
    entered: list[str] = []
    all_in = threading.Event()

    def meet(session: Session, what: str) -> str:
        entered.append(what)
        if len(entered) == 4:
            all_in.set()
        pause(shop, all_in)
        return sell(session, what)

    # Each of the three limits is enough by itself.
    for name in {"_PATIENCE_S", "_TURN_S", "_SHORT_S"} - {way_out}:
        monkeypatch.setattr(turns, name, 3600)
    monkeypatch.setattr(turns, way_out, 0)
    monkeypatch.setattr(turns, "_CREDIT", 1)
    meeting = shop.app.task(shop.transaction(meet))
    async with shop.running():
        all_in.set()
        await meeting("first")
        all_in.clear()
        entered.clear()
        await asyncio.gather(*map(meeting, "abcd"))
    assert shop.sales == ["a", "b", "c", "d", "first"]


@pytest.mark.servers("postgres")
@pytest.mark.parametrize("urls", ["postgresql+psycopg"], indirect=True)
async def test_an_exhausted_pool_delays_a_step_and_uses_no_attempt(urls: Urls) -> None:
    shop = Shop(urls, pool_size=1, max_overflow=1, pool_timeout=0.05)
    sale = shop.app.task(retry=ONCE)(shop.transaction(sell))
    timeouts: list[object] = []
    connect = shop.engine.connect

    def counting_timeouts() -> sa.Connection:
        try:
            return connect()
        except sa.exc.TimeoutError:
            if not threading.current_thread().name.startswith("coterie-tables"):  # Not the relay's.
                timeouts.append(None)
            raise

    def take_one() -> sa.Connection:
        while True:
            with suppress(sa.exc.TimeoutError):  # The relay may have the connection for a moment.
                return connect()

    shop.engine.connect = counting_timeouts
    async with shop.running():
        with ExitStack() as held:
            for _ in range(2):
                held.enter_context(await asyncio.to_thread(take_one))
            runs = [await sale.start(what) for what in "abc"]
            await until(lambda: len(timeouts) >= 9)
        await asyncio.gather(*(run.result() for run in runs))
    assert shop.sales == ["a", "b", "c"]


@pytest.mark.servers("postgres")
@pytest.mark.parametrize("urls", ["postgresql+psycopg"], indirect=True)
@pytest.mark.parametrize(
    "options", [{"pool_size": 0}, {"pool_size": -1}, {"poolclass": sa.NullPool}], ids=str
)
async def test_a_pool_without_a_size_serves_steps(urls: Urls, options: dict[str, object]) -> None:
    shop = Shop(urls, **options)
    sale = shop.app.task(retry=ONCE)(shop.transaction(sell))
    async with shop.running():
        await sale("a")
    assert shop.sales == ["a"]
