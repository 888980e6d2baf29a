"""`coterie data copy` moves a stopped app to another engine. Data in another format is refused."""

import asyncio
import sqlite3
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path
from runpy import run_path
from types import SimpleNamespace
from typing import Any

import pytest
from commands import Ran, coterie

from coterie import App
from coterie._core.node import Node, NodeConfig
from coterie._core.node.engines import open_engine
from coterie._core.ports import Store
from coterie._core.ports.store import Commit, Fence, Put
from coterie._core.storage.versions import check_format
from coterie._core.system import SystemClock, SystemEntropy
from coterie._ops.data import Copied, copy_data
from coterie.errors import Conflict, CorruptData, Fenced, Unavailable
from coterie.services import ServiceBlock, client, idempotency_key, idempotent, service

pytestmark = pytest.mark.ci

PROGRAM = """
from coterie import App, sleep, step, receive
from coterie.events import Topic

app = App("shop")
stock, sales, paid = app.map("stock", int), Topic(app, "sales", int, partitions=2), app.signal("paid", str)
done = []

async def note(what: str) -> None:
    done.append(what)

@app.workflow
async def order() -> str:
    await step(note, "reserved")
    return await receive(paid)

@app.workflow
async def remind() -> None:
    await step(note, "before the sleep")
    await sleep(3)
    await step(note, "after the sleep")

@app.task
async def report(name: str) -> None:
    done.append(name)

@sales.subscribe(group="books")
async def book(number: int) -> None:
    done.append(number)
"""


@pytest.fixture
def shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.chdir(tmp_path)
    Path("shop.py").write_text(PROGRAM)
    return SimpleNamespace(**run_path("shop.py"))


OLD, NEW = "sqlite:///old.db", "sqlite:///new.db"


@asynccontextmanager
async def running(app: App, engine: str) -> AsyncIterator[None]:
    node = Node(app, NodeConfig(engine=engine, http="off", lease_s=60))
    await node.start()
    try:
        async with app.connect(engine):
            yield
        await node.drain(5.0)
    finally:
        await node.close()


@asynccontextmanager
async def store_at(url: str) -> AsyncIterator[Store]:
    engine = await open_engine(url, clock=SystemClock(), entropy=SystemEntropy())
    try:
        yield engine.store
    finally:
        await engine.close()


async def copy(to: str, source: str = OLD) -> Ran:
    return await asyncio.to_thread(coterie, "data", "copy", "shop.py", to, "--engine", source)


async def until_done(shop: Any, *expected: object) -> None:
    while not set(expected) <= set(shop.done):
        await asyncio.sleep(0.01)


async def fill(shop: Any, entries: int = 300) -> None:
    async with shop.app.connect(OLD):
        await shop.stock.put_many({f"sku{number}": number for number in range(entries)}, atomic=False)
        await shop.sales.publish_many(range(entries))


@pytest.mark.nightly
@pytest.mark.servers("postgres")
async def test_open_runs_sleeps_and_schedules_survive_a_move_to_postgres(
    shop: Any, postgres_url: str
) -> None:
    async with running(shop.app, OLD):
        await shop.sales.publish_many([1, 2])
        await until_done(shop, 1, 2)
        await shop.order.options(id="1").start()
        await shop.remind.options(id="1").start()
        await until_done(shop, "reserved", "before the sleep")
        await asyncio.sleep(0.2)
    async with shop.app.connect(OLD):
        await shop.app.schedules(shop.report).add("often", "tick", every_s=1)
        await shop.report.options(id="waiting").start("waiting")
        await shop.sales.publish(3)
    before = list(shop.done)
    assert (await copy(postgres_url)).stdout.endswith(
        "copied and verified. Start the nodes on the new engine.\n"
    )
    Path("old.db").unlink()
    async with running(shop.app, postgres_url):
        await shop.order.handle("1").signal(shop.paid, "receipt")
        assert await shop.order.handle("1").result() == "receipt"
        await until_done(shop, "after the sleep", "tick", "waiting", 3)
    assert not set(shop.done[len(before) :]) & set(before), "nothing was done twice"


async def test_an_interrupted_copy_is_not_served_and_can_be_repeated(shop: Any) -> None:
    await fill(shop)

    def interrupt(amount: Copied) -> None:
        if amount.events > 250:
            raise InterruptedError

    with pytest.raises(InterruptedError):
        await copy_data(shop.app, NodeConfig(engine=OLD), NEW, progress=interrupt)
    with pytest.raises(Unavailable, match="not complete"):
        await running(shop.app, NEW).__aenter__()
    async with shop.app.connect(OLD):
        await shop.stock.delete("sku0")
    assert "and 300 events copied" in (await copy(NEW)).stdout
    async with running(shop.app, NEW):
        assert (await shop.stock.get("sku0"), await shop.stock.get("sku299")) == (None, 299)
        await until_done(shop, *range(300))
    assert len(shop.done) == 300


async def test_a_write_during_the_copy_is_noticed(shop: Any) -> None:
    await fill(shop, 1)

    def write(amount: Copied) -> None:
        if amount.events:  # The entries have been copied.
            with closing(sqlite3.connect("old.db")) as database, database:
                assert database.execute("UPDATE kv SET value = x'07' WHERE key LIKE '%sku0'").rowcount

    with pytest.raises(Conflict, match="the copy differs"):
        await copy_data(shop.app, NodeConfig(engine=OLD), NEW, progress=write)


async def test_a_running_app_an_empty_source_and_a_used_target_are_refused(shop: Any) -> None:
    assert "has no data of the app 'shop'" in (await copy(NEW)).stderr
    async with running(shop.app, OLD):
        await shop.stock.put("tea", 1)
        assert "nodes of the app are still running on sqlite:///old.db" in (await copy(NEW)).stderr
    async with shop.app.connect(NEW):
        await shop.stock.put("tea", 2)
    for target in (NEW, OLD):
        assert "the target already has data of the app 'shop'" in (await copy(target)).stderr
    async with shop.app.connect(NEW):
        assert await shop.stock.get("tea") == 2


async def test_events_in_an_engine_of_their_own_stay_there(shop: Any) -> None:
    config = NodeConfig(engine=OLD, events="sqlite:///events.db")
    async with shop.app.connect(config=config):
        await shop.stock.put("tea", 1)
        await shop.sales.publish(7)
    assert (await copy_data(shop.app, config, NEW)).events == 0
    config = NodeConfig(engine=NEW, events=config.events)
    assert (
        await copy_data(shop.app, config, "sqlite:///third.db", events_to="sqlite:///third.db")
    ).events == 1


async def test_replies_survive_a_move_and_versions_and_fencing_tokens_keep_rising(shop: Any) -> None:
    app, stock = shop.app, shop.stock

    @service(app)
    class Till:
        @idempotent
        async def buy(self) -> int:
            shop.done.append("bought")
            return len(shop.done)

    async def buy_and_lock() -> tuple[int, int]:
        with idempotency_key("order-7"):
            receipt = await client(app, Till).buy()
        async with app.lock("till") as lease:
            await stock.put("locked", 1, fence=lease)
            return receipt, lease.token

    async with running(app, OLD):
        _, token = await buy_and_lock()
        version = await stock.put("tea", 50)
    await copy_data(shop.app, NodeConfig(engine=OLD), NEW)
    async with running(app, NEW):
        with pytest.raises(Conflict):
            await stock.put("tea", 1, expect=version)
        with pytest.raises(Fenced):
            await stock.put("tea", 1, fence=Fence("shop/lock/lock/till", token))
        receipt, new_token = await buy_and_lock()
    assert (receipt, shop.done, new_token > token) == (1, ["bought"], True)


@pytest.mark.usefixtures("shop")
async def test_locks_stay_behind_and_a_step_gets_another_version_than_what_it_wrote() -> None:
    """With equal versions, a replayed step would take an entry that has changed since for its own write."""
    step, written, lock = "shop/reply/~Shop.buy/1:b/000000001", "shop/map/a/1", "shop/lock/lock/till/q/1"
    async with store_at(OLD) as store:
        await check_format(store, "shop")
        lease = await store.grant(1000)
        await store.commit(Commit((Put(step, b"", lease), Put(written, b"1"), Put(lock, b"", lease))))
    selling = App("shop")
    selling.use(ServiceBlock)
    await copy_data(selling, NodeConfig(engine=OLD), NEW)
    async with store_at(NEW) as store:
        found = {entry.key: entry for entry in (await store.scan("shop/")).entries}
    assert lock not in found
    assert found[step].lease
    assert found[step].version != found[written].version


@pytest.mark.parametrize(("mark", "found"), [((), 1), ((Put("shop/format/99", b""),), 99)])
async def test_data_in_another_format_is_refused_and_left_untouched(
    shop: Any, mark: tuple[Put, ...], found: int
) -> None:
    async with store_at(OLD) as store:
        await store.commit(Commit((Put("shop/map/stock/tea", b"\x01"), *mark)))
        before = (await store.scan("")).entries
    with pytest.raises(CorruptData, match=f"has format {found}, but this version"):
        await running(shop.app, OLD).__aenter__()
    with pytest.raises(CorruptData, match=f"has format {found}, but this version"):
        await shop.app.connect(OLD).__aenter__()
    async with store_at(OLD) as store:
        assert (await store.scan("")).entries == before
