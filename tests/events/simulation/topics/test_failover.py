"""The partitions of a crashed node move before its lease ends, and no others do. All times are virtual."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest
from virtual import FaultyCluster, simulate, until

from coterie import App, Transaction
from coterie._core.cluster.node_requests import PING
from coterie._core.ports.context import current
from coterie.events import Event, Topic
from coterie.events.ops.admin import topics
from coterie.peers import PeersBlock
from coterie.peers.detection import DetectionBlock

pytestmark = pytest.mark.ci

Fault = Callable[[FaultyCluster], Awaitable[object]]
LEASE_S = 12.0
AWAY_S = 6.0
"""Shorter than what is left of a lease at any moment."""


async def crash(cluster: FaultyCluster) -> None:
    await cluster.kill(-1)


async def cut_off_from_nodes(cluster: FaultyCluster) -> None:
    for node in cluster.nodes[:-1]:
        cluster.network.cut(node.name, cluster.nodes[-1].name)


async def cut_off_from_store(cluster: FaultyCluster) -> None:
    cluster.frozen[cluster.nodes[-1].name] = asyncio.get_running_loop().time() + AWAY_S


async def isolate(cluster: FaultyCluster) -> None:
    await cut_off_from_nodes(cluster)
    await cut_off_from_store(cluster)


async def pause(cluster: FaultyCluster) -> None:
    """The node accepts connections, but answers nobody."""
    runtime = cluster.nodes[-1].runtime
    PING.answer(runtime, lambda _: asyncio.sleep(AWAY_S, runtime.id))
    await runtime.block(DetectionBlock).close()
    await cut_off_from_store(cluster)


def moves(fault: Fault, within_s: float = AWAY_S, lease_s: float = LEASE_S, seed: int = 0) -> bool:
    """Return whether the partition of the last node moves in time. Checks that effects happen once."""
    app = App("post")
    app.use(PeersBlock)
    numbers, counts = Topic(app, "numbers", int, partitions=4), app.map("counts", int)
    handlers: set[tuple[int, str]] = set()

    @numbers.subscribe_events(group="g")
    async def count(event: Event[int], txn: Transaction) -> None:
        handlers.add((event.partition, current().node))
        txn.put(counts, str(event.value), await txn.get(counts, str(event.value), 0) + 1)

    async def scenario() -> bool:
        async with FaultyCluster(app, nodes=4, lease_s=lease_s) as cluster:
            await asyncio.sleep(5)
            await numbers.publish_many(range(4))
            await until(lambda: len(handlers) == 4)
            await fault(cluster)
            await numbers.publish_many(range(4, 8))
            await asyncio.sleep(within_s - 0.1)
            await numbers.publish_many(range(8, 12))
            await asyncio.sleep(0.09)
            moved = len(handlers) > 4
            await asyncio.sleep(lease_s + 1)
            assert [item.value async for item in counts.scan()] == [1] * 12
            (facts,) = await topics(cluster.nodes[0].runtime)
            assert {each.node for each in facts.groups[0].partitions} == {node.name for node in cluster.nodes}
            return moved

    return bool(simulate(scenario, seed))


@pytest.mark.parametrize("seed", range(3))
def test_partitions_move_within_two_seconds_of_a_crash(seed: int) -> None:
    assert moves(crash, within_s=2, lease_s=3, seed=seed)


@pytest.mark.parametrize("fault", [pause, cut_off_from_nodes, cut_off_from_store])
def test_a_live_node_keeps_its_partitions(fault: Fault) -> None:
    assert not moves(fault)


def test_a_node_that_is_mistaken_for_crashed_is_fenced_and_gets_its_share_back() -> None:
    assert moves(isolate)
