"""Every node reports the backlog of the whole app, and only one of them counts it."""

import asyncio
from unittest.mock import patch

from virtual import FaultyCluster, virtual

from coterie import App, Node
from coterie._core.runs.store_storage import StoreStorage
from coterie.errors import Unavailable

app = App("shop")
exports = app.queue("exports", concurrency=1)


@app.task(queue=exports)
async def export() -> None:
    await asyncio.sleep(600)


def queued(node: Node) -> float | None:
    [family] = [each for each in node._metrics.collect() if each.name == "coterie_workflows_queued"]
    return {each.labels: each.value for each in family.samples}.get(("exports",))


@virtual
async def test_six_nodes_report_the_backlog_and_count_as_often_as_one() -> None:
    async with FaultyCluster(app, nodes=6, lease_s=30) as cluster:
        for node in cluster.nodes:
            queued(node)  # The first scrape starts the sampling.
        for _ in range(5):
            await export.start()
        await asyncio.sleep(40)
        assert [queued(node) for node in cluster.nodes] == [4] * 6

        store = cluster.nodes[0].runtime.ports.store
        versions = set()
        for _ in range(120):
            versions.add((await store.get("shop/runs/backlog-sample")).version)
            await asyncio.sleep(1)
        assert 4 <= len(versions) <= 9

        await export.start()
        for _ in range(5):
            await cluster.kill(0)
        await asyncio.sleep(40)
        assert queued(cluster.nodes[0]) == 5


@virtual
async def test_no_backlog_is_reported_until_a_count_has_succeeded() -> None:
    async with FaultyCluster(app, nodes=2, lease_s=30) as cluster:
        await export.start()
        with patch.object(StoreStorage, "fronts", side_effect=Unavailable("the count has timed out")):
            for _ in range(100):
                assert [queued(node) for node in cluster.nodes] == [None, None]
                await asyncio.sleep(1)
        await asyncio.sleep(40)
        assert [queued(node) for node in cluster.nodes] == [0, 0]
