"""Schedules on a real PostgreSQL, while nodes are killed."""

import asyncio

import pytest

from coterie import App, Tick
from coterie.testing import Cluster

pytestmark = [pytest.mark.ci, pytest.mark.servers("postgres")]


async def test_a_tick_takes_effect_once_although_its_node_is_killed(postgres_url: str) -> None:
    app = App("depot")
    counts = app.map("counts", int)
    is_stuck = asyncio.Event()
    finished = asyncio.Queue[Tick]()

    @app.every(0.5)
    async def sweep(tick: Tick) -> None:
        await counts.update(str(tick.due), lambda count: count + 1, default=0)
        if not is_stuck.is_set():
            is_stuck.set()
            await asyncio.Event().wait()
        finished.put_nowait(tick)

    async with Cluster(app, nodes=1, engine=postgres_url, lease_s=3) as cluster:
        await is_stuck.wait()
        await cluster.add()
        await cluster.kill(0)
        interrupted = await finished.get()
        later = await finished.get()
        assert interrupted.attempt > 1
        assert later.due > interrupted.due
        assert {item.value async for item in counts.scan()} == {1}
