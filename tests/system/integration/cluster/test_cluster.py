"""A cluster within the test's process: routing, death of a node, draining, guarantees."""

import asyncio
from collections.abc import AsyncIterator
from functools import partial
from typing import Any

import pytest
from msgspec.structs import replace

from coterie import App, CoterieError, services
from coterie._core.cluster.members import members_of
from coterie._core.cluster.membership import MembershipBlock, MemberState
from coterie._core.node import Node, NodeConfig, connect
from coterie._core.ports import Durability
from coterie.errors import AlreadyExists, InvalidConfiguration, NotFound, Unavailable, Unsupported
from coterie.services import service
from coterie.testing import Cluster

pytestmark = pytest.mark.ci


class World:
    """An app whose services tell on which node they ran."""

    def __init__(self) -> None:
        self.app = app = App("world")
        self.counts = app.map("counts", int)
        self.release = asyncio.Event()
        self.entered: list[str] = []
        world = self

        class Where:
            async def __aenter__(self) -> Where:
                world.entered.append("in")
                return self

            async def __aexit__(self, *_: object) -> None:
                world.entered.append("out")

            async def here(self) -> str:
                from coterie._core.ports.context import current

                return current().node

            async def wait(self) -> str:
                await world.release.wait()
                return await self.here()

            async def count(self, key: str) -> int:
                return await world.counts.update(key, lambda n: n + 1, default=0)

        service(app)(Where)
        self.where: Any = services.client(app, Where)

    async def ports(self, cluster: Cluster, name: str) -> Any:
        return replace(cluster.nodes[0].runtime.ports, wire=cluster.network._wire(name))


@pytest.fixture
def world() -> World:
    return World()


@pytest.fixture
async def cluster(world: World) -> AsyncIterator[Cluster]:
    async with Cluster(world.app, nodes=3) as cluster:
        yield cluster


async def eventually(condition: Any) -> None:
    async with asyncio.timeout(300):
        while not condition():
            await asyncio.sleep(0.005)


async def test_handles_work_inside_the_cluster(world: World) -> None:
    async with Cluster(world.app, nodes=1):
        assert await world.where.count("a") == 1
        assert await world.counts.get("a") == 1
    assert world.entered == ["in", "out"]
    assert not world.app._presence.is_at_hand()


async def test_a_caller_reaches_all_nodes(world: World, cluster: Cluster) -> None:
    async with connect(world.app, ports=await world.ports(cluster, "caller")) as connection:
        seen = {await world.where.here() for _ in range(60)}
        assert seen == {"world-1", "world-2", "world-3"}
        statuses = await connection.status()
        assert [status.member.name for status in statuses] == ["world-1", "world-2", "world-3"]
        assert sum(status.facts.calls for status in statuses if status.facts) >= 60


async def test_calls_continue_when_a_node_dies(world: World, cluster: Cluster) -> None:
    async with connect(world.app, ports=await world.ports(cluster, "caller")):
        await world.where.here()
        dead = await cluster.kill(1)
        seen = {await world.where.here() for _ in range(40)}
        assert seen == {node.name for node in cluster.nodes}
        assert dead.name not in seen


async def test_a_call_on_a_node_that_dies_has_an_unknown_outcome(world: World, cluster: Cluster) -> None:
    async with connect(world.app, ports=await world.ports(cluster, "caller")):
        waiting = [asyncio.create_task(world.where.wait()) for _ in range(12)]
        await eventually(lambda: sum(node.pending for node in cluster.nodes) == 12)
        under_way = cluster.nodes[1].pending
        await cluster.kill(1)
        world.release.set()
        results = await asyncio.gather(*waiting, return_exceptions=True)
    lost = [result for result in results if isinstance(result, Unavailable)]
    assert len(lost) == under_way > 0
    assert {error.outcome.value for error in lost} == {"unknown"}


async def test_handles_use_a_live_node(world: World, cluster: Cluster) -> None:
    assert await world.where.here() == "world-1"
    await asyncio.create_task(cluster.kill(0))  # Whatever task it is that kills.
    assert await world.where.here() == "world-2"
    async with world.app.lock("here"):
        await cluster.add()
        assert await world.where.here() == "world-2"
    await cluster.kill(1)
    await cluster.kill(0)
    assert await world.where.here() == "world-4"


async def test_a_cluster_that_does_not_start_leaves_nothing_behind() -> None:
    app, entered, left = App("fragile"), list[str](), list[str]()

    @service(app)
    class Fragile:
        async def __aenter__(self) -> Fragile:
            entered.append("in")
            if len(entered) == 3:
                raise RuntimeError("the third one is too many")
            return self

        async def __aexit__(self, *_: object) -> None:
            left.append("out")

        async def work(self) -> None: ...

    with pytest.raises(RuntimeError, match="the third one"):
        await Cluster(app, nodes=3).__aenter__()
    assert len(left) == 2
    assert not app._presence.is_at_hand()
    with pytest.raises(InvalidConfiguration, match="at least 1, got"):
        Cluster(app, nodes=0)


async def test_a_dead_node_leaves_every_view(world: World, cluster: Cluster) -> None:
    await cluster.kill(0)
    await eventually(lambda: all(node._facts().members == 2 for node in cluster.nodes))


async def test_a_draining_node_finishes_and_takes_nothing_new(world: World, cluster: Cluster) -> None:
    async with connect(world.app, ports=await world.ports(cluster, "caller")):
        waiting = [asyncio.create_task(world.where.wait()) for _ in range(12)]
        await eventually(lambda: sum(node.pending for node in cluster.nodes) == 12)
        leaving = cluster.nodes[1]
        draining = asyncio.create_task(leaving.drain(10))
        await eventually(leaving.ready)
        # It says so a moment before it refuses calls, and only then tells the others.
        members = partial(members_of, cluster.nodes[0].runtime)
        await eventually(lambda: any(each.state is MemberState.DRAINING for each in members()))
        seen = {await world.where.here() for _ in range(30)}
        assert leaving.name not in seen
        world.release.set()
        assert await draining == 0
        answers = await asyncio.gather(*waiting)
    assert leaving.name in answers


async def test_a_drain_counts_the_calls_that_do_not_finish_in_time(world: World, cluster: Cluster) -> None:
    async with connect(world.app, ports=await world.ports(cluster, "caller")):
        waiting = [asyncio.create_task(world.where.wait()) for _ in range(12)]
        await eventually(lambda: sum(node.pending for node in cluster.nodes) == 12)
        leaving = cluster.nodes.pop(1)
        under_way = leaving.pending
        assert await leaving.drain(0.05) == under_way > 0
        await leaving.close()
        world.release.set()
        results = await asyncio.gather(*waiting, return_exceptions=True)
    assert sum(isinstance(result, CoterieError) for result in results) == under_way


class Stubborn:
    """A store that, when a node leaves, fails as no engine should, or gives no answer."""

    def __init__(self, store: Any, how: str) -> None:
        self.store = store
        self.how = how
        self.asked = asyncio.Event()

    def __getattr__(self, name: str) -> Any:
        return getattr(self.store, name)

    async def revoke(self, _lease: int) -> None:
        self.asked.set()
        if self.how == "fails":
            raise RuntimeError("a bug of the engine")
        await asyncio.Event().wait()


@pytest.mark.parametrize("how", ["fails", "hangs"])
async def test_a_node_that_cannot_leave_still_releases_everything(
    world: World, cluster: Cluster, how: str
) -> None:
    ports = await world.ports(cluster, "stubborn")
    store = Stubborn(ports.store, how)
    config = NodeConfig(name="stubborn", listen="memory:0", http="off")
    node = Node(world.app, config, ports=replace(ports, store=store))
    await asyncio.create_task(node.start())
    address, before = node.wire_address, len(world.entered)
    closing = asyncio.create_task(node.close())
    await store.asked.wait()
    if how == "hangs":
        closing.cancel()  # By who does not want to wait for the store.
    with pytest.raises(RuntimeError if how == "fails" else asyncio.CancelledError):
        await closing
    assert world.entered[before:] == ["out"]
    with pytest.raises(Unavailable, match="no node is listening"):
        await ports.wire.connect(address).request("Where.here", b"\x90", timeout_s=1)


@pytest.mark.parametrize("how", ["fails", "hangs"])
async def test_a_caller_whose_lease_release_fails_still_frees_its_resources(
    world: World, cluster: Cluster, how: str
) -> None:
    ports = await world.ports(cluster, "stubborn")
    store = Stubborn(ports.store, how)
    cores = []

    async def call() -> None:
        async with connect(world.app, ports=replace(ports, store=store)) as connection:
            cores.append(connection.runtime)
            async with world.app.lock("one"):  # Only who has held something has something to give back.
                pass
            assert await world.where.here()

    calling = asyncio.create_task(call())
    await store.asked.wait()
    if how == "hangs":
        calling.cancel()
    with pytest.raises(RuntimeError if how == "fails" else asyncio.CancelledError):
        await calling
    assert not cores[0].block(MembershipBlock).membership.fresh
    assert not cores[0].channels


async def test_other_nodes_see_a_drain_while_its_leader_function_is_still_stopping(world: World) -> None:
    leads, may_end = asyncio.Event(), asyncio.Event()

    @world.app.leader("boss")
    async def lead(_lease: Any) -> None:
        leads.set()
        try:
            await asyncio.Event().wait()
        finally:
            await may_end.wait()

    async with Cluster(world.app, nodes=1) as cluster:
        await leads.wait()
        leaving = cluster.nodes[0]
        other = await cluster.add()
        draining = asyncio.create_task(leaving.drain(30))
        seen = other.runtime.block(MembershipBlock).membership.view.members
        await eventually(lambda: seen[leaving.id].state is MemberState.DRAINING)
        may_end.set()
        assert await draining == 0


async def test_a_duplicate_node_name_is_refused(world: World, cluster: Cluster) -> None:
    ports = await world.ports(cluster, "double")
    config = NodeConfig(name="world-2", listen="memory:0", http="off")
    with pytest.raises(AlreadyExists, match="'world-2' is already running"):
        await Node(world.app, config, ports=ports).start()
    assert await world.where.here()


async def test_a_dead_node_with_the_same_name_is_replaced_immediately(world: World, cluster: Cluster) -> None:
    await cluster.kill(1)
    ports = await world.ports(cluster, "again")
    again = Node(world.app, NodeConfig(name="world-2", listen="memory:0", http="off"), ports=ports)
    await again.start()
    names = [member.name for member in again.runtime.block(MembershipBlock).membership.view.members.values()]
    assert names.count("world-2") <= 1
    await again.close()


async def test_an_app_that_needs_more_than_the_engine_gives_does_not_start() -> None:
    app = App("strict")
    app.map("ledger", int, durability=Durability.POWER_LOSS)
    with pytest.raises(Unsupported, match="ledger"):
        async with Cluster(app, nodes=1, engine="memory:"):
            pass


async def test_calling_a_service_that_no_node_offers_raises_unavailable(
    world: World, cluster: Cluster
) -> None:
    class Elsewhere:
        async def anything(self) -> None: ...

    caller = App("world")
    client = services.client(caller, Elsewhere)
    async with connect(caller, ports=await world.ports(cluster, "caller")):
        with pytest.raises(Unavailable, match="no live node offers the service Elsewhere"):
            await client.anything()


async def test_a_node_that_lacks_a_method_says_which_it_has(world: World, cluster: Cluster) -> None:
    class Where:
        async def heer(self) -> str: ...

    newer = App("world")
    service(newer)(Where)
    client = services.client(newer, Where)
    async with connect(newer, ports=await world.ports(cluster, "caller")):
        with pytest.raises(NotFound, match=r"did you mean Where\.here"):
            await client.heer()
