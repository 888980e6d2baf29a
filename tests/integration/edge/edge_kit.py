"""An app with edges, and a cluster to try it on."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any, TypeVar

from coterie import AddWinsSet, App, Counter, EncryptionKeys, Role, allow
from coterie.node import Node, NodeConfig
from coterie.replication.block import ReplicationBlock
from coterie.replication.log import ReplicaLog
from coterie.testing import Cluster

T = TypeVar("T")

app = App("halls")
SENSOR = app.grant(Role("sensor"), to="service:*")
OWN = allow(SENSOR, when=lambda q: (q.key or q.arguments["prefix"]).startswith(f"{q.who.name}/"))
counts = app.map("counts", Counter, consistency="eventual", read=OWN, write=OWN)
tags = app.map(
    "tags", AddWinsSet[str], consistency="eventual", read=SENSOR, write=OWN, encrypt=EncryptionKeys("k" * 32)
)
unruled = app.map("unruled", Counter, consistency="eventual")
hidden = app.map("hidden", Counter, consistency="eventual", read=SENSOR)
stock = app.map("stock", int, read=OWN, write=OWN)


class Halls(Cluster):
    def __init__(self, nodes: int = 1, **gateway: Any) -> None:
        super().__init__(app, nodes=nodes, lease_s=30, edge_maps="counts,tags,unruled,stock")
        self._gateway = gateway

    async def _start(self, config: NodeConfig) -> Node:
        return await super()._start(replace(config, gateway=self._gateway, gossip_s=0.05))

    def url(self, index: int = 0) -> str:
        return self.nodes[index].http_address.replace("http", "ws")

    def log(self, name: str, index: int = 0) -> ReplicaLog:
        return self.nodes[index].runtime.block(ReplicationBlock).storage.log(name)

    async def again(self, edge: Node, **changes: Any) -> Node:
        """Stop an edge, and start it with other settings."""
        await edge.close()
        edge = await self._start_edge(replace(edge.config, listen="127.0.0.1:0", **changes))
        await until(lambda: edge.edge.status().synced_at or edge.edge.status().problem)
        return edge

    async def move(self, edge: Node, index: int) -> None:
        await edge.edge.sleep()
        edge.runtime.config = replace(edge.config, edge=self.url(index))
        edge.edge.wake()


async def on(node: Node, work: Awaitable[T]) -> T:
    with Cluster.on(node):
        return await work


async def add(key: str, amount: int = 1) -> None:
    await counts.update(key, lambda count: count.add(amount))


async def totals(prefix: str = "") -> dict[str, int]:
    return {each.key: each.value.value async for each in counts.scan(prefix)}


async def resync(edge: Node) -> int:
    """Connect again, sync, and return how many bytes that took."""
    await edge.edge.sleep()
    before = edge.edge.status()
    edge.edge.wake()
    await edge.edge.sync(timeout_s=120)
    after = edge.edge.status()
    return after.bytes_sent + after.bytes_received - before.bytes_sent - before.bytes_received


async def until(done: Callable[[], object]) -> None:
    async with asyncio.timeout(60):
        while not done():
            await asyncio.sleep(0.01)
