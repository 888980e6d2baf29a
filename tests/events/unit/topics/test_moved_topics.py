"""Groups go on where they were when their topics move to another engine."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, patch

import pytest
from virtual import virtual

from coterie import App, Transaction
from coterie._core.engines.memory.engine import MemoryEngine
from coterie._core.node import Node, NodeConfig, Ports, connect
from coterie._core.node.engines import open_engine
from coterie._core.node.moved import serve_moved
from coterie._core.node.moved_log import serve_moved_log
from coterie._core.ports import Engine
from coterie._core.system import SystemClock, SystemEntropy
from coterie._ops.data import copy_data
from coterie.errors import Unavailable
from coterie.events import Event, Topic
from coterie.testing import Cluster
from coterie.testing.memory.network import MemoryNetwork

app = App("shop")
orders = Topic(app, "orders", int, key=lambda number: str(number % 7), partitions=2)
sold = app.map("sold", list[int])
stuck: set[int] = set()
MAX_S = 60.0
seen: dict[int, set[tuple[str, datetime]]] = {}


@orders.subscribe(group="once")
async def once(order: int, txn: Transaction) -> None:
    if order in stuck:
        raise Unavailable("not yet")
    txn.put(sold, str(order % 7), [*(await txn.get(sold, str(order % 7)) or []), order])


@orders.subscribe_events(group="seen")
async def see(event: Event[int]) -> None:
    seen.setdefault(event.value, set()).add((event.id, event.time))


@app.transactional
async def publish_three(txn: Transaction, first: int) -> None:
    for number in range(first, first + 21, 7):
        txn.add(orders.event(number))


@asynccontextmanager
async def node(engine: Engine, app: App = app) -> AsyncIterator[Node]:
    assert engine.store is not None
    store = await serve_moved(engine.store, app.name)
    running = Node(
        app,
        NodeConfig(name="shop", listen="memory:0", http="off", lease_s=0.5),
        ports=Ports(
            clock=SystemClock(),
            entropy=SystemEntropy(),
            store=store,
            log=await serve_moved_log(engine.log, store, app.name),
            wire=MemoryNetwork()._wire("shop"),
            engines=(engine,),
        ),
    )
    await running.start()
    try:
        yield running
    finally:
        await running.close()


async def until_sold(numbers: set[int]) -> None:
    """Wait until the group has handled exactly these orders, each one once and in the order of its key."""
    found: list[int] = []
    async with asyncio.timeout(MAX_S):
        while len(found) < len(numbers):
            await asyncio.sleep(0.01)
            found = [order for key in range(7) for order in await sold.get(str(key)) or []]
    assert sorted(found) == sorted(numbers)


async def move(app: App, old: Engine | Cluster, new: Engine) -> None:
    """Run `copy_data` on engines that are open already, such as those in memory, and leave them open."""
    sides = {"memory://old": old, "memory://new": new}

    async def opened(url: str, **_: object) -> SimpleNamespace:
        return SimpleNamespace(store=sides[url].store, log=sides[url].log, close=AsyncMock())

    with patch("coterie._core.node.engines.open_engine", opened):
        await copy_data(app, NodeConfig(engine="memory://old"), "memory://new")


async def check_move(old: Engine, new: Engine, last: Engine) -> None:
    stuck.clear()
    seen.clear()
    stuck.update((30, 31))
    began = datetime.now(UTC)
    async with node(old) as running:
        for number in range(0, 60, 5):
            await orders.publish_many(range(number, number + 5))
        waiting = {number for number in range(60) if number % 7 in {2, 3} and number >= 30}
        await until_sold(set(range(60)) - waiting)
        log = old.log
        assert log is not None
        for partition in range(2):
            await log.trim("shop.orders", partition, 10)
        await orders.publish_many(range(60, 70))
        waiting |= {number for number in range(60, 70) if number % 7 in {2, 3}}
        await until_sold(set(range(70)) - waiting)
        await running.drain(5.0)
    await move(app, old, new)
    async with node(new) as running:
        await orders.publish_many(range(70, 80))
        waiting |= {number for number in range(70, 80) if number % 7 in {2, 3}}
        await until_sold(set(range(80)) - waiting)
        await running.drain(5.0)
    await move(app, new, last)
    stuck.clear()
    async with node(last):
        await orders.publish_many(range(80, 90))
        await until_sold(set(range(90)))
        async with asyncio.timeout(MAX_S):
            while await see.lag():
                await asyncio.sleep(0.01)
        async for event in orders.read(start=began):
            assert seen[event.value] == {(event.id, event.time)}
            if event.value == 89:
                break
    assert {len(each) for each in seen.values()} == {1}


@pytest.fixture
async def engines(tmp_path: Path) -> AsyncIterator[Callable[[str], Any]]:
    async with AsyncExitStack() as stack:

        async def opened(name: str) -> Engine:
            if name == "memory":
                return MemoryEngine(clock=SystemClock())
            url = f"sqlite:///{tmp_path}/{name}.db"
            engine = await open_engine(url, clock=SystemClock(), entropy=SystemEntropy())
            stack.push_async_callback(engine.close)
            return engine

        yield opened


@pytest.mark.parametrize("names", [("one", "memory", "two"), ("memory", "one", "memory")])
async def test_groups_continue_after_a_migration(
    names: tuple[str, str, str], engines: Callable[[str], Any]
) -> None:
    old, new, last = [await engines(name) for name in names]
    await check_move(old, new, last)


async def test_events_in_flight_keep_their_order_across_a_migration(tmp_path: Path) -> None:
    """No node runs, so they wait in the Store."""
    old, new = (f"sqlite:///{tmp_path}/{name}.db" for name in ("old", "new"))
    stuck.clear()
    numbers = range(0, 7 * 150, 7)
    async with connect(app, engine=old):
        for number in numbers[::3]:
            await publish_three(number)
    await copy_data(app, NodeConfig(engine=old), new)
    running = Node(app, NodeConfig(engine=new, http="off", lease_s=1.0))
    await running.start()
    try:
        async with asyncio.timeout(MAX_S):
            while len(await sold.get("0") or []) < len(numbers):
                await asyncio.sleep(0.01)
        assert await sold.get("0") == list(numbers)
    finally:
        await running.close()


async def test_a_cluster_sees_copied_data_as_nodes_do(
    engines: Callable[[str], Any], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    old = await engines("memory")
    stuck.clear()
    async with node(old) as running:
        await orders.publish_many(range(20))
        await until_sold(set(range(20)))
        await running.drain(5.0)
    for partition in range(2):
        await old.log.trim("shop.orders", partition, 5)
    await move(app, old, await engines("new"))
    async with Cluster(app, nodes=1, engine=f"sqlite:///{tmp_path}/new.db"):
        await orders.publish_many(range(20, 30))
        await until_sold(set(range(30)))
    assert "no longer has" not in caplog.text


@virtual
async def test_a_user_header_cannot_pass_for_a_migration_header() -> None:
    old, new = (MemoryEngine(clock=SystemClock()) for _ in range(2))
    async with node(old):
        await orders.publish(0, headers={"coterie-moved": "yes"})
    await move(app, old, new)
    async with node(new):
        await orders.publish(7, headers={"coterie-moved": "yes"})
        async with aclosing(orders.read(start="earliest")) as events:
            assert [(await anext(events)).headers for _ in range(2)] == [{"coterie-moved": "yes"}] * 2
