"""A watch that begins with very many entries leaves other tasks their turn."""

import asyncio
from contextlib import aclosing
from itertools import pairwise

import pytest

from coterie import App, Transaction
from coterie.testing import Cluster

pytestmark = pytest.mark.ci

SIZE = 5000


@pytest.mark.parametrize("engine", [None, "sqlite"])
async def test_other_tasks_run_while_a_watch_delivers_its_snapshot(engine: str | None) -> None:
    app = App("shop")
    items = app.map("items", int)
    told, counts = 0, {0, SIZE}

    @app.transactional
    async def fill(txn: Transaction, first: int) -> None:
        for number in range(first, first + 100):
            txn.put(items, str(number), number)

    async def look() -> None:
        while True:
            counts.add(told)
            await asyncio.sleep(0)

    async with Cluster(app, nodes=1, engine=engine, lease_s=60):
        await asyncio.gather(*map(fill, range(0, SIZE, 100)))
        looking = asyncio.create_task(look())
        async with aclosing(items.watch()) as changes:
            async for _ in changes:
                if (told := told + 1) == SIZE:
                    break
        looking.cancel()
    assert max(after - before for before, after in pairwise(sorted(counts))) <= 1000
