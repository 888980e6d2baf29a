"""An idle node asks for next to nothing, and no node pays for the work of all others. Times are virtual."""

import asyncio
import sys
import time
from collections import Counter
from typing import Any

import pytest
from msgspec.msgpack import encode
from msgspec.structs import replace
from virtual import FaultyCluster, until, virtual

from coterie import App, Transaction, step
from coterie._core.cluster.members import Member, members_of
from coterie._core.cluster.node_requests import PING
from coterie._core.engines.memory.store import MemoryStore
from coterie._core.node import Node, NodeConfig
from coterie._core.ports.context import current
from coterie._core.ports.store import Commit, Put
from coterie._core.system import SystemClock, SystemEntropy
from coterie.events import Topic, View
from coterie.peers import PeersBlock
from coterie.peers.tcp import TcpWire, WireConfig
from coterie.services import service

pytestmark = pytest.mark.ci

MANY = 12
"""So many nodes that most of them have no chores."""


def reads(cluster: FaultyCluster) -> int:
    return sum(cluster.calls[name] for name in ("get", "scan", "bounds", "read"))


async def reads_per_s(cluster: FaultyCluster, seconds: float = 60) -> float:
    """Return how often the nodes read the Store or the Log, once they have come to rest."""

    def count(name: str) -> None:
        method = getattr(cluster.log, name)

        def counted(*arguments: Any, **options: Any) -> Any:
            cluster.calls[name] += 1
            return method(*arguments, **options)

        setattr(cluster.log, name, counted)

    count("bounds")
    count("read")
    await asyncio.sleep(70)
    before = reads(cluster)
    await asyncio.sleep(seconds)
    return (reads(cluster) - before) / seconds


def by_id(cluster: FaultyCluster) -> list[Node]:
    """Return the nodes. The first three own the chores."""
    return sorted(cluster.nodes, key=lambda node: node.runtime.id)


async def ignore(_number: int) -> None:
    pass


async def nothing() -> None:
    pass


@virtual
async def test_an_idle_node_reads_next_to_nothing_however_much_it_declares() -> None:
    app = App("shop")
    topics = [Topic(app, f"topic{number}", int, key=str, partitions=4) for number in range(5)]
    jobs = [
        app.workflow(name=f"job{number}", queue=app.queue(f"queue{number}", concurrency=1))(nothing)
        for number in range(5)
    ]
    sums, carts = app.map("sums", int), app.map("carts", int)
    View(app, topics[0], into=sums, fold=lambda total, event: total + event, initial=0)
    async with FaultyCluster(app, lease_s=10) as cluster:
        await jobs[0]()
        await carts.put("ada", 1, ttl_s=3600)
        for topic in topics:
            await topic.publish(1)
        await topics[0].publish(1, after_s=3600)
        assert await reads_per_s(cluster) < 2


def alarms() -> tuple[App, Any, dict[str, list[float]]]:
    """Return an app, its workflow, and by node how late each run of that has begun."""
    app, late = App("shop"), dict[str, list[float]]()

    async def ring(due: float) -> None:
        late.setdefault(current().node, []).append(time.time() - due)

    @app.workflow
    async def alarm(due: float) -> None:
        await step(ring, due, key="only")

    return app, alarm, late


@pytest.mark.parametrize("after_s", [1.0, 8.0])
@virtual
async def test_a_few_nodes_wake_for_a_timer_and_all_share_the_runs(after_s: float) -> None:
    app, alarm, late = alarms()
    async with FaultyCluster(app, nodes=MANY, lease_s=10) as cluster:
        await asyncio.sleep(1)
        before = Counter(cluster.calls)
        for number in range(40):
            with cluster.on(cluster.nodes[number % MANY]):
                await alarm.options(after_s=after_s + number / 10).start(time.time() + after_s + number / 10)
        await asyncio.sleep(after_s + 4.5)
        scans = (cluster.calls - before)["scan"]
    assert sum(map(len, late.values())) == 40
    assert max(map(max, late.values())) < 0.2
    assert len(late) > MANY / 2
    assert scans < 40 * MANY


@virtual
async def test_timers_fire_when_all_timekeepers_have_died() -> None:
    app, alarm, late = alarms()
    async with FaultyCluster(app, nodes=MANY) as cluster:
        await alarm.options(after_s=4).start(time.time() + 4)
        for node in by_id(cluster)[:3]:
            await cluster.kill(cluster.nodes.index(node))
        await until(lambda: late)
    assert max(map(max, late.values())) < 0.2


@virtual
async def test_a_workflow_that_one_node_of_many_knows_is_on_time() -> None:
    app, alarm, late = alarms()
    other = App("shop")
    other.workflow(nothing)
    async with FaultyCluster(other, nodes=MANY, lease_s=10) as cluster:
        cluster.app = app
        with cluster.on(await cluster.add()):
            await alarm.options(after_s=8).start(time.time() + 8)
        await until(lambda: late)
    assert max(map(max, late.values())) < 0.2


@pytest.mark.nightly
@pytest.mark.parametrize(("is_alone", "within_s"), [(False, 6), (True, 61)])
@pytest.mark.parametrize("after_s", [0, 1])
@virtual
async def test_a_relay_finds_its_events_without_a_notification(
    after_s: float, within_s: float, *, is_alone: bool
) -> None:
    """The publisher reaches no other node. If they are alone, neither does any other."""
    app, handled = App("shop"), list[int]()
    numbers = Topic(app, "numbers", int, key=str, partitions=MANY)

    @numbers.subscribe(group="counting")
    async def count(number: int) -> None:
        handled.append(number)

    @app.transactional
    async def publish(txn: Transaction) -> None:
        for number in range(30):
            txn.add(numbers.event(number, after_s=after_s))

    async with FaultyCluster(app, nodes=MANY, lease_s=10) as cluster:
        await asyncio.sleep(3)
        caller = cluster.network._wire("caller")
        names = [node.name for node in cluster.nodes]
        for one in ("caller", *(names if is_alone else ())):
            for name in names:
                cluster.network.cut(one, name)
        async with cluster.caller(wire=caller):
            await publish()
        await until(lambda: len(handled) == 30, within_s=within_s + after_s)


async def enter(cluster: FaultyCluster, members: list[Member]) -> None:
    """Write the records of members behind which there are no nodes."""
    await cluster.store.commit(Commit(tuple(Put(f"shop/member/{each.id}", encode(each)) for each in members)))


async def calls_for_joins(members: int, *, is_member: bool) -> int:
    """Return how many functions a node calls while 20 others join so many `members`, all ahead of it."""
    app, _, _ = alarms()
    Topic(app, "numbers", int).subscribe(group="counting")(ignore)
    calls = 0

    @service(app)
    class Shop:
        async def buy(self) -> None: ...

    def count(*_: object) -> None:
        nonlocal calls
        calls += 1

    async def join(numbers: range) -> None:
        await enter(cluster, [replace(me, id=f"!{number}", address=f"n{number}:1") for number in numbers])
        await asyncio.sleep(0.0002)

    async with FaultyCluster(app, nodes=1) as cluster:
        cluster.news_delay_s = 0
        await asyncio.sleep(1)
        (me,) = members_of(cluster.nodes[0].runtime)
        if not is_member:
            await cluster.store.commit(Commit((), (f"shop/member/{me.id}",)))
            cluster.fault = lambda _: ("slow", 1)
        for first in range(0, members, 20):
            await join(range(first, first + 20))
        profiler = sys.getprofile()
        sys.setprofile(count)
        try:
            for number in range(members, members + 20):
                await join(range(number, number + 1))
        finally:
            sys.setprofile(profiler)
        assert len(members_of(cluster.nodes[0].runtime)) == is_member + members + 20
    return calls


@pytest.mark.parametrize("is_member", [True, False])
@virtual
async def test_a_join_costs_a_node_no_more_in_a_large_cluster(*, is_member: bool) -> None:
    """Otherwise the nodes that start together would each do work that grows with the square of them."""
    few, many = [await calls_for_joins(members, is_member=is_member) for members in (20, 400)]
    assert many < 1.1 * few


@virtual
async def test_a_node_plans_partitions_only_once_fewer_than_sixteen_are_ahead_of_it() -> None:
    app = App("shop")
    Topic(app, "numbers", int).subscribe(group="counting")(ignore)
    async with FaultyCluster(app) as cluster:
        await asyncio.sleep(1)
        (me,) = members_of(cluster.nodes[0].runtime)
        hung = [replace(me, id=f"!{number}", address="") for number in range(16)]
        await enter(cluster, hung)
        cluster.writes.clear()
        await asyncio.sleep(10)
        assert not any("group/plan" in each for each in cluster.writes)
        await cluster.store.commit(Commit((), (f"shop/member/{hung[0].id}",)))
        await until(lambda: any("group/plan" in each for each in cluster.writes), within_s=2.5)


@virtual
async def test_a_commit_is_filtered_once_for_all_watches_of_the_same_prefix() -> None:
    store = MemoryStore(clock=SystemClock())
    async with store.watch("a/") as one, store.watch("a/") as other:
        await asyncio.gather(anext(one), anext(other))
        await store.commit(Commit((Put("a/1", b""), Put("b/1", b""))))
        assert (await anext(one)).changes is (await anext(other)).changes


@pytest.mark.nightly
@virtual
async def test_a_node_takes_connections_from_more_than_a_thousand_others() -> None:
    """All nodes ask the same few for the time. If those refused, they would be taken for crashed."""
    key = "the key of this cluster"
    app = App("shop")
    app.use(PeersBlock)
    node = Node(app, NodeConfig(engine="memory:", listen="127.0.0.1:0", http="off", cluster_key=key))
    wire = TcpWire(entropy=SystemEntropy(), config=WireConfig(cluster_key=key))
    await node.start()
    try:
        for channel in [wire.connect(node.runtime.address) for _ in range(1100)]:
            assert await PING.ask(channel, None, timeout_s=1) == node.runtime.id
    finally:
        await wire.close()
        await node.close()
