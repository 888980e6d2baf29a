"""A group goes on where it was, whatever happens to the log."""

import asyncio
from collections.abc import Sequence
from contextlib import aclosing
from typing import Any

import pytest
from events.simulation.topics.numbers_topic import declare
from virtual import FaultyCluster, virtual

from coterie import App, Transaction
from coterie.events import Topic

app = App("shop")
orders = Topic(app, "orders", int, key=lambda number: str(number % 3), partitions=1)
sold = app.map("sold", list[int])


@orders.subscribe(group="each")
async def each(order: int, txn: Transaction) -> None:
    txn.put(sold, "each", [*(await txn.get(sold, "each") or []), order])


@orders.subscribe_many(group="many", most=4)
async def many(batch: Sequence[int], txn: Transaction) -> None:
    txn.put(sold, "many", [*(await txn.get(sold, "many") or []), *batch])


async def until_sold(count: int) -> None:
    async def lists() -> list[list[int]]:
        return [sorted(await sold.get(group, [])) for group in ("each", "many")]

    async with asyncio.timeout(60):
        while min(map(len, await lists())) < count:
            await asyncio.sleep(0.01)  # Briefly, so that the groups have not saved their progress yet.
    assert await lists() == [list(range(count))] * 2


async def restore_an_older_log(*, saved: bool) -> None:
    """The log has 3 events of 10: new ones get the offsets of those that were lost."""
    async with FaultyCluster(app) as cluster:
        await orders.publish_many(range(10))
        await until_sold(10)
        await (cluster.stop if saved else cluster.kill)(0)
        del cluster.log._partition("shop.orders", 0).records[3:]
        await cluster.add()
        await asyncio.sleep(5)
        await orders.publish_many(range(10, 20))
        await until_sold(20)


@pytest.mark.nightly
@pytest.mark.parametrize("saved", [False, True])
@virtual
async def test_a_group_continues_when_an_older_log_was_restored(
    saved: bool, caplog: pytest.LogCaptureFixture
) -> None:
    await restore_an_older_log(saved=saved)
    assert "continues with the first new event, at offset 3" in caplog.text


@virtual
async def test_offset_zero_means_the_oldest_event() -> None:
    app, numbers, _ = declare()

    async def first_offset(start: Any) -> int:
        async with aclosing(numbers.read(start=start)) as events:
            return (await anext(events)).offset

    async with FaultyCluster(app) as cluster:
        await numbers.publish_many(range(5))
        await cluster.log.trim("post.numbers", 0, 2)
        reading = asyncio.gather(*map(first_offset, (0, {0: 0}, {}, 3, 9)))
        await asyncio.sleep(1)
        await numbers.publish(5)
        assert await reading == [2, 2, 2, 3, 5]
