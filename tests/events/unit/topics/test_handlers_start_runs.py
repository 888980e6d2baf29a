"""Transactional handlers start and signal runs."""

import asyncio

import pytest
from virtual import FaultyCluster, until, virtual

from coterie import App, Transaction, receive, step
from coterie.events import Topic

pytestmark = pytest.mark.nightly

app = App("post")
placed = Topic(app, "placed", int, key=str)
added = app.signal("added", int)
shipped: list[str] = []


async def send(what: str) -> None:
    shipped.append(what)


@app.workflow
async def ship(key: str, *, copies: int = 1) -> str:
    await step(send, key)
    return key * copies


@app.workflow
async def collect(count: int) -> list[int]:
    return [await receive(added) for _ in range(count)]


@placed.subscribe(group="shipping")
async def on_placed(number: int, txn: Transaction) -> None:
    txn.start(ship, f"order {number}")
    txn.start(collect.options(id="all").with_signal(added, number, id=str(number)), 30)


@virtual
async def test_handlers_that_share_commits_start_and_signal_once() -> None:
    async with FaultyCluster(app) as cluster:
        cluster.once("/~mail/", ("lost", 0.0))
        await asyncio.gather(*map(placed.publish, range(30)))
        await until(lambda: len(shipped) >= 30)
        assert sorted(await collect.handle("all").result()) == list(range(30))
        assert sorted(shipped) == sorted(f"order {number}" for number in range(30))
        assert any(write.count("/receipt/") > 1 for write in cluster.writes)
