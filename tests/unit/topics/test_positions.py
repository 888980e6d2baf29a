"""A group goes on where it was, whatever happens to the log."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

import pytest

from coterie import App, Transaction
from coterie.engines.memory.engine import MemoryEngine
from coterie.engines.memory.network import MemoryNetwork
from coterie.events import TopicBlock
from coterie.events.positions import start_of
from coterie.node import Node, NodeConfig, Ports
from coterie.ports import Engine
from coterie.ports.log import Record
from coterie.ports.system import SystemClock, SystemEntropy

app = App("shop")
orders = app.topic("orders", int, key=lambda number: str(number % 3), partitions=1)
sold = app.map("sold", list[int])
MAX_S = 60.0


@orders.subscribe(group="each")
async def each(order: int, txn: Transaction) -> None:
    txn.put(sold, "each", [*(await txn.get(sold, "each") or []), order])


@orders.subscribe_many(group="many", most=4)
async def many(batch: Sequence[int], txn: Transaction) -> None:
    txn.put(sold, "many", [*(await txn.get(sold, "many") or []), *batch])


@asynccontextmanager
async def node(engine: Engine) -> AsyncIterator[Node]:
    """Run a node that ends as in a crash: what it has not written down yet is lost."""
    assert engine.store is not None
    ports = Ports(
        clock=SystemClock(),
        entropy=SystemEntropy(),
        store=engine.store,
        log=engine.log,
        wire=MemoryNetwork().wire("shop"),
        engines=(engine,),
    )
    running = Node(app, NodeConfig(name="shop", listen="memory:0", http="off", lease_s=0.3), ports=ports)
    await running.start()
    try:
        yield running
    finally:
        await running.crash()


async def until_sold(numbers: Sequence[int]) -> None:
    async with asyncio.timeout(MAX_S):
        for group in ("each", "many"):
            while len(await sold.get(group) or []) < len(numbers):
                await asyncio.sleep(0.01)
            assert sorted(await sold.get(group) or []) == sorted(numbers)


async def check_restored_log(*, saved: bool) -> None:
    """The log has 3 events of 10: new ones get the offsets of those that were lost."""
    engine = MemoryEngine(clock=SystemClock())
    async with node(engine) as running:
        await orders.publish_many(range(10))
        await until_sold(range(10))
        if saved:
            await running.drain(5.0)
    records = [each.record for each in (await engine.log.read("shop.orders", 0, 0)).records]
    await engine.log.delete("shop.orders")
    await engine.log.create("shop.orders", 1)
    await engine.log.append("shop.orders", 0, records[:3])
    async with node(engine) as running:
        groups = running.runtime.block(TopicBlock)._groups
        assert groups is not None
        async with asyncio.timeout(MAX_S):
            while sum(bool(getattr(owner.worker, "progress", None)) for owner in groups.owned.values()) < 2:
                await asyncio.sleep(0.01)
        await orders.publish_many(range(10, 20))
        await until_sold(range(20))


@pytest.mark.parametrize("saved", [False, True])
async def test_a_group_goes_on_when_an_older_log_was_restored(
    saved: bool, caplog: pytest.LogCaptureFixture
) -> None:
    await check_restored_log(saved=saved)
    assert "partition 0 ends at offset 3, and the group has handled more" in caplog.text


@pytest.mark.parametrize("saved", [False, True])
async def test_a_group_that_trusts_its_position_is_caught(
    saved: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def keep(_journal: object, _owner: object, cursor: object, _end: int) -> object:
        return cursor

    monkeypatch.setattr("coterie.events.checkpoints.forget_lost", keep)
    monkeypatch.setattr(f"{__name__}.MAX_S", 3.0)
    with pytest.raises((AssertionError, TimeoutError)):
        await check_restored_log(saved=saved)


async def test_offset_zero_means_the_oldest_event() -> None:
    log = MemoryEngine(clock=SystemClock()).log
    await log.create("orders", 1)
    await log.append("orders", 0, [Record(b"x")] * 5)
    await log.trim("orders", 0, 2)
    assert [await start_of(log, "orders", 0, start) for start in (0, {0: 0}, {}, 3, 9)] == [2, 2, 2, 3, 5]
