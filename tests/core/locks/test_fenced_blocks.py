"""The writes in a lock's block are fenced, so a former holder overwrites nothing."""

import asyncio
from contextlib import suppress

import pytest

from coterie import App, Transaction
from coterie._core.locks.coordination import bound
from coterie._core.ports.store import Commit
from coterie.errors import Fenced, LeaseLost
from coterie.testing import Cluster

app = App("shop")
stock = app.map("stock", int)


@app.transactional
async def restock(txn: Transaction) -> None:
    txn.put(stock, "tea", 1)


WRITES = {
    "put": lambda: stock.put("tea", 1),
    "put_many": lambda: stock.put_many({"tea": 1}),
    "update": lambda: stock.update("tea", lambda _: 1),
    "delete": lambda: stock.delete("tea"),
    "transaction": restock,
    "branch": lambda: asyncio.create_task(stock.put("tea", 1)),
    "thread": lambda: asyncio.to_thread(stock.sync.put, "tea", 1),
}


async def expire(key: str) -> None:
    """End a lease as the engine does while its holder is paused."""
    await bound().store.commit(Commit(deletes=(key,)))


async def hold_and_write(write: str) -> None:
    with suppress(LeaseLost):
        async with app.lock("restock") as lease:
            await stock.put("tea", 2)
            await asyncio.to_thread(app.sync(expire), lease._key)
            with pytest.raises(Fenced):
                await WRITES[write]()


@pytest.mark.parametrize("write", WRITES)
async def test_a_former_holder_cannot_write(write: str) -> None:
    async with Cluster(app, nodes=1, lease_s=30):
        await hold_and_write(write)
        assert await stock.get("tea") == 2
        await stock.put("tea", 3)


def test_a_former_holder_cannot_write_from_a_thread_or_another_event_loop() -> None:
    with Cluster(app, nodes=1, lease_s=30).sync:
        with suppress(LeaseLost), app.lock("restock").sync as lease:
            app.sync(expire)(lease._key)
            with pytest.raises(Fenced):
                stock.sync.put("tea", 1)
        assert stock.sync.get("tea") is None
        asyncio.run(hold_and_write("put"))
        assert stock.sync.get("tea") == 2


async def test_a_branch_that_outlives_the_block_may_write_after_the_release() -> None:
    released = asyncio.Event()

    async def write_later() -> None:
        await released.wait()
        await stock.put("tea", 1)

    async with Cluster(app, nodes=1, lease_s=30):
        async with app.lock("restock"):
            branch = asyncio.create_task(write_later())
        async with app.lock("restock"):
            await stock.put("tea", 2)
        released.set()
        await branch
        assert await stock.get("tea") == 1
