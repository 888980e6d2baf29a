"""Transactional handlers take turns with other transactions at a hot key."""

import asyncio
from functools import partial

import pytest
from core.maps.test_hot_keys import Crowd
from virtual import FaultyCluster, until, virtual

from coterie import App, Transaction
from coterie.events import Topic

pytestmark = pytest.mark.ci


@virtual
async def test_handlers_let_a_long_transaction_through() -> None:
    busy = App("busy")
    counts, ticks = busy.map("counts", int), Topic(busy, "ticks", int, partitions=1)

    @ticks.subscribe(group="counting")
    async def handle(_tick: int, txn: Transaction) -> None:
        txn.put(counts, "a", await txn.get(counts, "a", 0) + 1)

    @busy.transactional
    async def reset(txn: Transaction) -> None:
        await txn.get(counts, "a")
        await asyncio.sleep(0.2)
        txn.put(counts, "a", 0)

    async def publish() -> None:
        await asyncio.sleep(0.02)
        await ticks.publish(0)

    async with FaultyCluster(busy) as cluster, Crowd(cluster, publish, 1):
        await until(partial(counts.get, "a"))
        await asyncio.wait_for(reset(), 2)
