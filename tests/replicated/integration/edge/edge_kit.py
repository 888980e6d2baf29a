"""An app with edges, and a cluster to try it on."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from datetime import date
from typing import Any

from payload_codecs import Encrypting
from replicated_kit import changed

from coterie import App, Principal
from coterie._core.node import Node, NodeConfig
from coterie._core.ports.context import current, trace_in
from coterie._ops.http.api_keys import ApiKeys
from coterie.access import Role, allow, grant, restrict
from coterie.actors import Actor, actor
from coterie.errors import Conflict
from coterie.replicated import AddWinsSet, EventualMap, PNCounter, edge_of
from coterie.replicated.merged.block import ReplicationBlock
from coterie.replicated.merged.state.log_state import LogState
from coterie.services import Policy, client, idempotent, service
from coterie.testing import Cluster

app = App("halls", payload_codec=Encrypting())
SENSOR = grant(app, Role("sensor", "coterie:edge"), to="service:*")
OWN = allow(SENSOR, when=lambda q: (q.key or q.arguments["prefix"]).startswith(f"{q.who.name}/"))
counts = restrict(app, EventualMap(app, "counts", PNCounter), read=OWN, write=OWN)
tags = restrict(app, EventualMap(app, "tags", AddWinsSet[str]), read=SENSOR, write=OWN)
unruled = EventualMap(app, "unruled", PNCounter)
hidden = restrict(app, EventualMap(app, "hidden", PNCounter), read=SENSOR)
stock = restrict(app, app.map("stock", int), read=OWN, write=OWN)
inbox = restrict(app, app.map("inbox", int), write=OWN)
GATES: dict[str, asyncio.Event] = {}


@app.error
@dataclass
class SoldOut(Exception):
    left: int


@app.error(status=503)
class Closed(Exception):
    pass


@service(app, allow=SENSOR, policy=Policy(timeout_s=60))
class Office:
    async def where(self, padding: str = "") -> tuple[str, str]:
        return current().node, str(current().principal)

    async def wait(self, gate: str) -> str:
        await GATES.setdefault(gate, asyncio.Event()).wait()
        return gate

    async def fail(self, *, declared: bool) -> None:
        raise SoldOut(3) if declared else ValueError("the password is hunter2")

    @idempotent
    async def order(self, key: str) -> int:
        return await stock.update(key, lambda count: count + 1, default=0)

    @idempotent
    async def count(self, key: str) -> None:
        await add(key)

    async def echo(self, day: date, data: bytes, times: int = 1) -> tuple[date, bytes]:
        return day, data * times

    async def trace(self) -> dict[str, str] | None:
        return trace_in(current().metadata.context)

    async def refuse(self, *, declared: bool) -> None:
        raise Closed("until Monday") if declared else Conflict("taken", hint="choose another")

    async def follow(self) -> AsyncIterator[int]:
        yield 1


@service(app)
class Vault:
    async def open(self) -> None: ...


@actor(app, allow=SENSOR, policy=Policy(timeout_s=60))
class Tally(Actor[int]):
    async def add(self) -> int:
        self.state += 1
        return self.state


office = client(app, Office)


class Halls(Cluster):
    def __init__(self, nodes: int = 1, **gateway: Any) -> None:
        super().__init__(app, nodes=nodes, lease_s=30, edge_maps="counts,tags,unruled,stock,inbox")
        self._gateway = gateway

    async def _start(self, config: NodeConfig) -> Node:
        limits = {name: value for name, value in self._gateway.items() if name.startswith("max_edge")}
        gateway = {name: value for name, value in self._gateway.items() if name not in limits}
        token = "" if gateway.get("api_keys") else config.http_token
        return await super()._start(
            changed(config, gateway=gateway, http_token=token, gossip_s=0.05, **limits)
        )

    @property
    def token(self) -> str:
        return self.nodes[0].config.http_token

    def url(self, index: int = 0) -> str:
        return self.nodes[index].http_address.replace("http", "ws")

    def log(self, name: str, index: int = 0) -> LogState:
        """Return what a node has read of a map in the engine."""
        return self.nodes[index].runtime.block(ReplicationBlock).followers[name].replica.logged

    def isolate(self, index: int) -> None:
        for other in ("log", *(each.name for each in self.nodes if each is not self.nodes[index])):
            self.network.cut(self.nodes[index].name, other)

    def rejoin(self, index: int) -> None:
        for other in ("log", *(each.name for each in self.nodes)):
            self.network.heal(self.nodes[index].name, other)

    async def replace_engine(self) -> None:
        """Lose all data of the centre."""
        while self.nodes:
            await self.stop(0)
        await self._open_engine()
        await self.add()

    async def again(self, edge: Node, /, **changes: Any) -> Node:
        """Stop an edge, and start it with other settings."""
        await edge.close()
        edge = await self._start_edge(changed(edge.config, engine="", listen="127.0.0.1:0", **changes))
        await until(lambda: edge_of(edge).status().synced_at or edge_of(edge).status().problem)
        return edge

    async def key(self, name: str, days: float = 90) -> str:
        return await ApiKeys(self.nodes[0].runtime).create(Principal("service", name), days * 86400)

    async def sensor(self, name: str, sync: str) -> Node:
        """Start an edge that has an API key."""
        return await self.again(await self.add_edge(name, sync), edge_token=await self.key(name))

    async def move(self, edge: Node, index: int) -> None:
        await edge_of(edge).sleep()
        edge.runtime.config = changed(edge.config, edge=self.url(index))
        edge_of(edge).wake()


async def on[T](node: Node, work: Awaitable[T]) -> T:
    with Cluster.on(node):
        return await work


async def add(key: str, amount: int = 1) -> None:
    await counts.update(key, lambda count: count.add(amount))


async def totals(prefix: str = "") -> dict[str, int]:
    return {each.key: each.value.value async for each in counts.scan(prefix)}


async def resync(edge: Node) -> int:
    """Connect again, sync, and return how many bytes that took."""
    await edge_of(edge).sleep()
    before = edge_of(edge).status()
    edge_of(edge).wake()
    await edge_of(edge).sync(timeout_s=120)
    after = edge_of(edge).status()
    return after.bytes_sent + after.bytes_received - before.bytes_sent - before.bytes_received


async def until(done: Callable[[], object]) -> None:
    async with asyncio.timeout(60):
        while not done():
            await asyncio.sleep(0.01)
