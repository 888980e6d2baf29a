"""Nodes that share a name, and nodes that shut down, in virtual time."""

import asyncio
import random
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from typing import Any

import httpx
import pytest

from coterie import App
from coterie._core.engines.memory.store import MemoryStore
from coterie._core.kernel import runtime
from coterie._core.kernel.runtime import Ports
from coterie._core.node import Node, NodeConfig, connect
from coterie._core.system import SystemClock, SystemEntropy
from coterie.errors import AlreadyExists, Unavailable
from coterie.peers.tcp import TcpWire
from coterie.services import client, service
from coterie.testing.simulation import World
from coterie.testing.simulation.world import run

pytestmark = pytest.mark.ci

app = App("hosts")


@service(app)
class Feed:
    async def items(self, count: int, pause_s: float) -> AsyncIterator[int]:
        for number in range(count):
            yield number
            await asyncio.sleep(pause_s)

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)


feed = client(app, Feed)


class Link:
    """A node's connection to the Store. Calls hang while it is down, and some commits lose their answer."""

    def __init__(self, store: MemoryStore, loss: float = 0.0) -> None:
        self.store, self.loss, self.guarantees, self.watch = store, loss, store.guarantees, store.watch
        self.up = asyncio.Event()
        self.up.set()

    def __getattr__(self, name: str) -> Any:
        async def call(*args: Any, **options: Any) -> Any:
            await asyncio.sleep(random.uniform(0, 0.05))
            await self.up.wait()
            result = await getattr(self.store, name)(*args, **options)
            if name == "commit" and random.random() < self.loss:
                raise Unavailable("the answer was lost")
            return result

        return call

    def ports(self) -> Ports:
        entropy = SystemEntropy()
        wire = TcpWire(entropy=entropy)
        return Ports(clock=SystemClock(), entropy=entropy, store=self, log=None, wire=wire, engines=())


def simulate(scenario: Callable[[MemoryStore], Awaitable[None]], seed: int = 0) -> None:
    ended: list[Any] = []

    async def host() -> None:
        ended.extend(await asyncio.gather(scenario(MemoryStore(clock=SystemClock())), return_exceptions=True))

    async def main(world: World) -> None:
        await world.start("host", host)
        await world.wait("host")

    run(main, seed=seed)
    if ended[0] is not None:
        raise ended[0]


async def namesakes(store: MemoryStore) -> None:
    """Three supervisors keep starting a node called alpha, at an address that nobody can reach."""
    config = NodeConfig(name="alpha", http="off", advertise="127.0.0.1:1", gossip_s=0, lease_s=3)
    links, nodes, served = [Link(store, loss=0.2) for _ in range(3)], {}, set()

    async def supervise(link: Link) -> None:
        while True:
            node = Node(app, config, ports=link.ports())
            with suppress(AlreadyExists, Unavailable):
                await node.start()
                nodes[node] = link
                await node.wait_failed()
            nodes.pop(node, None)
            await asyncio.sleep(1)

    supervisors = [asyncio.create_task(supervise(link)) for link in links]
    for tick in range(1000):
        await asyncio.sleep(0.1)
        ready = [node for node in nodes if not node.ready()]
        assert len(ready) <= 1, "two are ready"
        served.update(ready)
        if ready and tick % 100 == 50 and tick < 800:
            nodes[ready[0]].up.clear()
            asyncio.get_running_loop().call_later(random.uniform(1, 9), nodes[ready[0]].up.set)
    assert len(served) > 1
    assert list(nodes) == ready != [], "a node that was replaced still runs"
    assert all(supervisor.cancel() for supervisor in supervisors)


@pytest.fixture
def apart(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let each node believe that the others are on other machines."""
    monkeypatch.setattr(runtime, "this_machine", lambda: str(random.random()))


@pytest.mark.usefixtures("apart")
@pytest.mark.parametrize("seed", range(4))
def test_two_nodes_of_one_name_are_never_both_ready(seed: int) -> None:
    simulate(namesakes, seed)


def test_a_simulated_member_says_nothing_about_the_real_machine() -> None:
    async def scenario(_store: MemoryStore) -> None:
        assert runtime.this_machine() == socket.gethostname()

    simulate(scenario)


async def serve(link: Link, **settings: Any) -> tuple[Node, httpx.AsyncClient]:
    node = Node(app, NodeConfig(**settings), ports=link.ports())
    await node.start()
    headers = {"Coterie-Timeout": "300"}
    return node, httpx.AsyncClient(
        base_url=node.http_address, verify=False, timeout=None, headers=headers, trust_env=False
    )


async def stop(node: Node) -> float:
    began = node._clock.monotonic()
    await node.drain()
    await node.close()
    return node._clock.monotonic() - began


@pytest.mark.parametrize(("polls", "setting", "delay_s"), [(1, None, 0), (2, None, 8), (2, 0, 0), (0, 3, 3)])
def test_a_node_serves_during_the_shutdown_delay(polls: int, setting: float | None, delay_s: int) -> None:
    async def scenario(store: MemoryStore) -> None:
        node, http = await serve(Link(store), shutdown_delay_s=setting)
        for _ in range(polls):
            assert (await http.get("/readyz")).status_code == 200
            await asyncio.sleep(2)
        stopping = asyncio.create_task(stop(node))
        for _ in range(delay_s):
            await asyncio.sleep(0.9)
            assert (await http.get("/readyz")).status_code == 503
            reply = await http.post("/Feed/sleep", json={"seconds": 0})
            assert (reply.status_code, reply.headers["connection"]) == (200, "close")
        assert delay_s <= await stopping < delay_s + 1

    simulate(scenario)


def test_a_stop_takes_less_than_30_s_even_if_everything_hangs() -> None:
    async def scenario(store: MemoryStore) -> None:
        link = Link(store)
        node, http = await serve(link, shutdown_delay_s=8)
        call = asyncio.create_task(http.post("/Feed/sleep", json={"seconds": 1000}))
        await asyncio.sleep(1)
        link.up.clear()
        stopping = asyncio.create_task(stop(node))
        await asyncio.sleep(15)
        assert (await http.get("/readyz")).status_code == 503
        assert await stopping < 28
        assert (await call).json()["outcome"] == "unknown"

    simulate(scenario)


@pytest.mark.parametrize("pause_s", [0.1, 1000])
def test_short_streams_finish_and_endless_ones_are_told_to_reconnect(pause_s: float) -> None:
    async def read(count: int, pause_s: float) -> list[int]:
        return [item async for item in feed.items(count, pause_s)]

    async def scenario(store: MemoryStore) -> None:
        node, http = await serve(Link(store))
        async with connect(app, config=NodeConfig(), ports=Link(store).ports(), timeout_s=300):
            short, endless = asyncio.create_task(read(3, 1)), asyncio.create_task(read(10**9, pause_s))
            browser = asyncio.create_task(http.post("/Feed/items", json={"count": 10**9, "pause_s": pause_s}))
            await asyncio.sleep(1)
            assert await stop(node) < 7
            assert await short == [0, 1, 2]
            with pytest.raises(Unavailable, match="is shutting down"):
                await endless
            *items, last = (await browser).text.splitlines()
            assert items == [str(number) for number in range(len(items))]
            assert "is shutting down" in last

    simulate(scenario)
