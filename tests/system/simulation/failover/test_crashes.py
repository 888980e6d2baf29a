"""What callers notice when a node crashes or freezes, with a long lease. All times are virtual."""

import asyncio
import socket
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial

import pytest
from virtual import FaultyCluster, simulate, until, virtual

from coterie import App, CoterieError, step
from coterie._core.cluster.membership import MembershipBlock
from coterie._core.ports.context import current
from coterie.actors import Actor, actor, reentrant
from coterie.events import Topic
from coterie.services import client, idempotent, service
from coterie.testing.simulation import Members, World, run
from coterie.testing.simulation.nodes import connected, run_node
from coterie.testing.simulation.standin import StandIn

pytestmark = pytest.mark.ci

LEASE_S, WORK_S = 30.0, 0.1
app = App("shop")
counts, orders = app.map("counts", int), Topic(app, "orders", str, key=str)
places: list[str] = []
"""The nodes on which work has begun."""


async def work(name: str) -> None:
    """Count once for `name`, and take a while after that."""
    places.append(current().node)
    await counts.update(name, lambda count: count + 1, default=0)
    await asyncio.sleep(WORK_S)


@service(app)
class Desk:
    @idempotent
    async def once(self, name: str) -> None:
        await work(name)

    @idempotent(by_nature=True)
    async def look(self, _name: str) -> str:
        places.append(socket.gethostname())
        await asyncio.sleep(WORK_S)
        return socket.gethostname()

    async def plain(self, _name: str) -> None:
        await self.look("")


@actor(app)
class Cart(Actor[int]):
    async def add(self) -> None:
        await work(self.key)
        self.state += 1

    async def size(self) -> int:
        places.append(current().node)
        return self.state

    @reentrant
    async def glance(self) -> int:
        return self.state


@app.task
async def mail(name: str) -> None:
    await work(name)


@app.workflow
async def trip(name: str) -> None:
    await step(work, name)


handled: set[str] = set()


@orders.subscribe(group="all")
async def ship(name: str) -> None:
    await work(name)
    handled.add(name)


async def event(name: str) -> None:
    await orders.publish(name)
    while name not in handled:
        await asyncio.sleep(0.01)


KINDS: dict[str, Callable[[str], Awaitable[object]]] = {
    "call": lambda name: client(app, Desk).once(name),
    "task": mail,
    "workflow": trip,
    "actor": lambda name: client(app, Cart).for_key(name).add(),
    "event": event,
}


async def first_place() -> str:
    while not places:
        await asyncio.sleep(0.005)
    await asyncio.sleep(WORK_S / 2)
    return places[0]


def wait_after_crash_s(kind: str, seed: int) -> float:
    """Kill the node that is in the middle of some work; return how much longer that takes for it."""

    async def scenario() -> float:
        places.clear()
        handled.clear()
        async with FaultyCluster(app, nodes=3, lease_s=LEASE_S) as cluster, cluster.caller(**own(cluster)):
            await asyncio.sleep(2)
            doing = asyncio.ensure_future(KINDS[kind]("ann"))
            await cluster.kill([node.name for node in cluster.nodes].index(await first_place()))
            began = asyncio.get_running_loop().time()
            await asyncio.wait([doing], timeout=5)
            waited_s = asyncio.get_running_loop().time() - began - WORK_S
            assert doing.done()
            assert doing.exception() is None
            assert await counts.get("ann") == 1
            return waited_s

    return float(simulate(scenario, seed))


def own(cluster: FaultyCluster) -> dict[str, object]:
    return {"wire": cluster.network._wire("caller"), "store": cluster.store}


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("kind", KINDS)
def test_work_resumes_within_half_a_second_of_a_crash_and_counts_once(kind: str, seed: int) -> None:
    assert wait_after_crash_s(kind, seed) < 0.5


@virtual
async def test_the_name_of_a_crashed_node_is_free() -> None:
    async with FaultyCluster(app, nodes=3, lease_s=LEASE_S) as cluster:
        await asyncio.sleep(2)
        dead = await cluster.kill(2)
        await asyncio.sleep(0.5)
        assert await cluster.store.get(f"shop/name/{dead.name}") is None
        assert await cluster.store.get(f"shop/name/{cluster.nodes[0].name}") is not None


def check_no_stale_read(method: str) -> None:
    """An owner is cut off from everybody but its own callers, and is taken for crashed."""

    async def scenario() -> None:
        places.clear()
        async with FaultyCluster(app, nodes=3, lease_s=LEASE_S) as cluster:
            await asyncio.sleep(2)
            first, cart = cluster.nodes[0], None
            for key in "abcdefghijklmnop":
                await (cart := client(app, Cart).for_key(key)).size()
                if places[-1] == first.name:
                    break
            assert cart is not None
            cluster.frozen[first.name] = asyncio.get_running_loop().time() + 9
            for other in cluster.nodes[1:]:
                cluster.network.cut(first.name, other.name)
            async with cluster.caller(**own(cluster)):
                cluster.network.cut(first.name, "caller")
                await cart.add()
            with pytest.raises(CoterieError):
                assert await getattr(cart, method)() == 1
            await until(lambda: first.runtime.block(MembershipBlock).membership.leases_lost)

    simulate(scenario)


@pytest.mark.nightly
@pytest.mark.parametrize("method", ["size", "glance"])
def test_an_actor_that_is_mistaken_for_crashed_answers_nothing_from_memory(method: str) -> None:
    check_no_stale_read(method)


def call_a_frozen_node(method: str, *, pause_s: float, lease_s: float = LEASE_S) -> tuple[object, float]:
    async def scenario(world: World) -> tuple[object, float]:
        places.clear()
        engine = StandIn(world)
        await engine.start()
        await Members(world, 3, partial(run_node, lease_s=lease_s), engine, app).start()
        await asyncio.sleep(3)
        async with connected(engine, app):
            call = asyncio.ensure_future(getattr(client(app, Desk), method)("ann"))
            world.pause(await first_place(), pause_s)
            began = world.time
            (answer,) = await asyncio.gather(call, return_exceptions=True)
            return answer, world.time - began

    return run(scenario, seed=1)


@pytest.mark.nightly
def test_a_retryable_call_leaves_a_node_as_soon_as_the_node_is_suspected() -> None:
    answer, took_s = call_a_frozen_node("look", pause_s=60)
    assert (answer, took_s < 4) == (places[1], True)
    assert call_a_frozen_node("once", pause_s=60, lease_s=3)[0] is None


def test_a_non_retryable_call_stays_with_its_suspected_node() -> None:
    assert call_a_frozen_node("plain", pause_s=4)[0] is None
    assert len(places) == 1


@app.task
async def linger() -> None:
    await asyncio.sleep(600)


def scans_for_orphans(nodes: int) -> float:
    """Return the searches for runs without a node, for each node, while all own runs and one is replaced."""

    async def scenario() -> float:
        async with FaultyCluster(app, nodes=nodes, lease_s=LEASE_S) as cluster:
            for _ in range(nodes):
                await linger.start()
                cluster.nodes.append(cluster.nodes.pop(0))
                cluster._use_first_node()
            await asyncio.sleep(10)
            scan, seen = cluster.store.scan, Counter[str]()

            def counting(prefix: str, **options: object) -> object:
                seen[prefix] += 1
                return scan(prefix, **options)  # type: ignore[arg-type]

            cluster.store.scan = counting  # type: ignore[assignment, method-assign]
            await cluster.replace()
            await asyncio.sleep(30)
            return seen["shop/runs/own/"] / nodes

    return float(simulate(scenario))


@pytest.mark.nightly
def test_the_cost_of_finding_orphans_does_not_grow_with_the_cluster() -> None:
    assert scans_for_orphans(16) < 1.5 * scans_for_orphans(4)
