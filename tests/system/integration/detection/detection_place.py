"""Nodes of an app whose leases last for minutes: what is noticed within a test was noticed by gossip."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

from coterie import App
from coterie._core.engines.memory.engine import MemoryEngine
from coterie._core.engines.memory.engine import open_engine as open_memory
from coterie._core.node import Connection, Node, NodeConfig, Ports, connect
from coterie._core.ports.context import current
from coterie._core.system import SystemClock, SystemEntropy
from coterie.peers.detection import DetectionBlock
from coterie.peers.tcp import TcpWire, WireConfig
from coterie.services import client, service
from coterie.testing.memory.network import MemoryNetwork

__all__ = ["Place", "eventually", "open_place"]

PERIOD_S = 0.05


class Place:
    """Nodes in this process on one memory engine, with wires of memory or TCP."""

    def __init__(self, engine: MemoryEngine, stack: AsyncExitStack, *, tcp: bool) -> None:
        self.app = App("place")
        self.network = MemoryNetwork()
        self.nodes: dict[str, Node] = {}
        self._engine = engine
        self._stack = stack
        self._tcp = tcp

        class Where:
            async def here(self) -> str:
                return current().node

        service(self.app)(Where)
        self.where: Any = client(self.app, Where)

    def ports(self, name: str, key: str = "") -> Ports:
        entropy, config = SystemEntropy(), WireConfig(cluster_key=key)
        wire: Any = TcpWire(entropy=entropy, config=config) if self._tcp else self.network._wire(name)
        self._stack.push_async_callback(wire.close)
        return Ports(
            clock=SystemClock(),
            entropy=entropy,
            store=self._engine.store,
            log=self._engine.log,
            wire=wire,
            engines=(self._engine,),
        )

    async def add(self, name: str, *, gossip_s: float = PERIOD_S, key: str = "") -> Node:
        listen = "127.0.0.1:0" if self._tcp else "memory:0"
        config = NodeConfig(name=name, listen=listen, http="off", lease_s=600, gossip_s=gossip_s)
        node = self.nodes[name] = Node(self.app, config, ports=self.ports(name, key))
        # In a task of its own: a node sets the context of who starts it.
        await asyncio.create_task(node.start())
        return node

    @asynccontextmanager
    async def calling(self, *, gossip_s: float = PERIOD_S) -> AsyncIterator[Connection]:
        config = NodeConfig(http="off", gossip_s=gossip_s)
        async with connect(self.app, config=config, ports=self.ports("caller")) as connection:
            yield connection

    async def silence(self, name: str) -> Node:
        """Make a node stop gossiping. Unlike one that has crashed, it is not evicted, so suspicions last."""
        detector = self.nodes[name].runtime.block(DetectionBlock).detector
        assert detector is not None
        await detector.close()
        return self.nodes[name]

    def suspects(self, name: str) -> dict[str, str]:
        """Return what a node says of others, by their ids."""
        gossip = self.nodes[name]._facts().detection
        assert gossip is not None
        return gossip.suspects


@asynccontextmanager
async def open_place(*names: str, tcp: bool = False) -> AsyncIterator[Place]:
    async with AsyncExitStack() as stack:
        engine = await open_memory("memory:", clock=SystemClock(), entropy=SystemEntropy())
        stack.push_async_callback(engine.close)
        place = Place(engine, stack, tcp=tcp)
        for name in names:
            await place.add(name)
        try:
            yield place
        finally:
            for node in place.nodes.values():
                await node.close()


async def eventually(condition: Callable[[], object]) -> None:
    """Wait until `condition()` is true."""
    async with asyncio.timeout(300):
        while not condition():
            await asyncio.sleep(0.005)
