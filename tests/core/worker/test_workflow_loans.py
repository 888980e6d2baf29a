"""A run that waits for another in its queue lends it its place."""

import asyncio

import pytest
from virtual import entries, on_cluster, until

from coterie import App, gather, step
from coterie.testing import Cluster

app = App("crawler")
two = app.queue("two", concurrency=2)
polite = app.queue("polite", concurrency=2, per_key=1)
at_work: list[str] = []
together: list[list[str]] = []


@pytest.fixture(autouse=True)
def _forget() -> None:
    at_work.clear()
    together.clear()


async def fetch(host: str) -> int:
    at_work.append(host)
    together.append(sorted(at_work))
    try:
        await asyncio.sleep(1)
    finally:
        at_work.remove(host)
    return 1


@app.workflow(queue=two)
async def crawl(depth: int, *, direct: bool = True) -> int:
    if depth == 0:
        return await step(fetch, "")
    return sum(await gather(step(crawl if direct else detour, depth - 1) for _ in range(2)))


@app.workflow
async def detour(depth: int) -> int:
    return await step(crawl, depth)


async def start_and_wait(hosts: list[str]) -> int:
    run = await visit.options(key=hosts[0]).start(hosts)
    return await run.result()


@app.workflow(queue=polite)
async def visit(hosts: list[str]) -> int:
    count = await step(fetch, hosts[0])
    return count + (await step(start_and_wait, hosts[1:]) if hosts[1:] else 0)


@pytest.mark.parametrize("direct", [True, False])
@on_cluster(app, nodes=2, needs_virtual_time=True)
async def test_parents_lend_their_queue_slots_to_their_children(cluster: Cluster, *, direct: bool) -> None:
    assert await asyncio.gather(*(crawl(2, direct=direct) for _ in range(3))) == [4, 4, 4]
    assert max(map(len, together)) == 2
    stored = await entries(cluster.nodes[0].runtime.ports.store, app)
    assert not [each for each in stored if "/slot/" in each.key]


@on_cluster(app, needs_virtual_time=True)
async def test_a_lent_slot_respects_the_limit_of_each_key() -> None:
    paths = (["a", "a", "c"], ["b", "d", "c", "c"])
    assert await asyncio.gather(*(visit.options(key=path[0]).run(path) for path in paths)) == [3, 4]
    assert all(len(set(hosts)) == len(hosts) for hosts in together)


@on_cluster(app, needs_virtual_time=True)
async def test_a_lent_slot_counts_against_the_limit_once_its_lender_is_gone(cluster: Cluster) -> None:
    parents = [await crawl.start(1) for _ in range(2)]
    await until(lambda: len(at_work) == 2)
    for parent in parents:
        await parent.terminate()
    assert await crawl(0) == 1
    await asyncio.sleep(10)
    assert len(together) == 5
    assert max(map(len, together)) == 2


@on_cluster(app, needs_virtual_time=True)
async def test_slot_lending_continues_after_a_crash(cluster: Cluster) -> None:
    for id_ in "ab":
        await crawl.options(id=id_).start(2)
    await until(lambda: len(together) > 2)
    await cluster.kill(0)
    await cluster.add()
    assert [await crawl.handle(id_).result() for id_ in "ab"] == [4, 4]
