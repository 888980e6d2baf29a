"""A node that takes long to stop holds up nothing else, and its last task can still use everything."""

import asyncio
from collections import Counter

import pytest
from virtual import until, virtual

from coterie import App, Lease, sleep
from coterie.actors import Actor, actor
from coterie.events import Topic
from coterie.services import client, service
from coterie.testing import Cluster

pytestmark = pytest.mark.ci

app = App("shop")
orders = Topic(app, "orders", int, key=str)
sessions = app.map("sessions", int)
done: Counter[str] = Counter()


@service(app)
class Prices:
    async def of(self, number: int) -> int:
        return number


@actor(app)
class Cart(Actor[int]):
    async def add(self) -> int:
        self.state += 1
        return self.state


@app.every(5)
async def tick() -> None:
    done["ticks"] += 1


@app.leader("clerk")
async def clerk(_lease: Lease) -> None:
    done["leaders"] += 1


@orders.subscribe(group="billing")
async def bill(_order: int) -> None:
    done["events"] += 1


@app.workflow
async def nap() -> None:
    await sleep(15)


async def use_everything(name: str) -> None:
    """Use ten keys of each kind, so that some belong to each node."""
    for number in range(10):
        assert await client(app, Prices).of(number) == number
        assert await client(app, Cart).for_key(f"{name}{number}").add() == 1
        await orders.publish(number)
        await sessions.put(f"{name}{number}", number, ttl_s=5)
    async with app.lock("till"):
        await asyncio.gather(*(nap() for _ in range(10)))


@app.task
async def export() -> None:
    done["began"] += 1
    await asyncio.sleep(300)
    await use_everything("late")


@pytest.mark.parametrize("others_start", ["before", "after"])
@virtual
async def test_all_other_work_moves_to_the_other_nodes(others_start: str) -> None:
    done.clear()
    async with Cluster(app, nodes=1, lease_s=30) as cluster:
        run = await export.start()
        await until(lambda: done["began"] and done["leaders"] and done["ticks"])
        if others_start == "before":
            await cluster.add()
            await asyncio.sleep(10)
        draining = asyncio.create_task(cluster.nodes[0].drain())
        await asyncio.sleep(25)
        with cluster.on(await cluster.add()):
            ticks = done["ticks"]
            await use_everything("early")
            await until(lambda: done["events"] == 10 and done["leaders"] == 2 and done["ticks"] > ticks + 2)
            assert [each async for each in sessions.scan()] == []
            assert not draining.done()
            assert await draining == 0
            await run.result()
            await until(lambda: done["events"] == 20)
    assert done["began"] == 1
