"""Real nodes with real TLS, whose certificates last two minutes, in virtual time."""

import asyncio
import contextvars
import socket
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Any

from authority import Authority
from msgspec.structs import replace
from payload_codecs import Encrypting

from coterie import App, CoterieError
from coterie._core.node import Node, NodeConfig, Ports, connect
from coterie._core.ports.context import CURRENT
from coterie.peers.network import open_credentials, open_wire
from coterie.peers.tls.certificates import roots_of
from coterie.peers.tls.credentials import NodeCredentials
from coterie.replicated import EventualMap, PNCounter
from coterie.services import client, service
from coterie.testing.simulation import Violation, World
from coterie.testing.simulation.nodes import open_ports
from coterie.testing.simulation.standin import StandIn

NODES = ("a", "b", "c")
LIFETIME_S = 120
FAULTS = ("partition", "latency", "loss", "fragment", "reset", "pause", "kill", "crash", "engine")
NO_CHECK_TIME = 0x200000
app = App("rotating", payload_codec=Encrypting())


@service(app)
class Slow:
    async def work(self) -> None:
        await asyncio.sleep(2)

    async def ticks(self) -> AsyncIterator[int]:
        while True:
            yield 1
            await asyncio.sleep(5)


slow = client(app, Slow)


class Cluster:
    """Three nodes, and a client that always has calls and a stream under way."""

    def __init__(self, world: World) -> None:
        NodeCredentials.verify_flags |= NO_CHECK_TIME  # OpenSSL reads the real clock. Our own checks remain.
        self.world, self.engine = world, StandIn(world)
        self.authority: Authority
        self.nodes: dict[str, Node] = {}
        self.failures: list[str] = []
        self.calls = 0
        self.neglected: set[str] = set()
        """The hosts that get no new certificates."""

    async def start(self) -> None:
        await self.engine.start()
        await self.operate(lambda: Authority.create(time.time()))
        for name in NODES:
            await self.world.start(name, self._node)
        await asyncio.sleep(5)
        await self.world.start("client", self._client)

    async def operate(self, change) -> None:
        async def operator() -> None:
            self.authority = change()

        await self.world.start("operator", operator)
        await asyncio.sleep(0.1)

    def settings(self, name: str) -> dict[str, Any]:
        return {"http": "off"}

    @asynccontextmanager
    async def host(self) -> AsyncIterator[tuple[NodeConfig, Ports]]:
        name = socket.gethostname()
        config = NodeConfig(
            name=name, listen=f"{name}:7400", data="/host", gossip_s=0, lease_s=10, **self.settings(name)
        )
        issued = asyncio.Event()
        issuing = asyncio.create_task(
            self._keep_issuing(name, config.certificate_directory(app.name), issued)
        )
        async with open_ports(self.engine) as ports, AsyncExitStack() as stack:
            stack.callback(issuing.cancel)
            await issued.wait()
            credentials = open_credentials(app.name, config, clock=ports.clock, entropy=ports.entropy)
            wire = open_wire(config, entropy=ports.entropy, credentials=credentials)
            stack.push_async_callback(wire.close)
            yield config, replace(ports, wire=wire, credentials=credentials)

    async def _keep_issuing(self, name: str, directory: Path, issued: asyncio.Event) -> None:
        """Do as an operator's script: write new files at half of their lifetime, and after a roll."""
        authority, due = None, 0.0
        while True:
            if name not in self.neglected and (authority is not self.authority or time.time() > due):
                authority, now = self.authority, time.time()
                authority.issue_files(directory, app.name, name, now, lifetime_s=LIFETIME_S)
                due = now + LIFETIME_S / 2
            issued.set()
            await asyncio.sleep(2)

    async def _node(self) -> None:
        async with self.host() as (config, ports):
            while True:
                with suppress(CoterieError):
                    self.nodes[config.name] = Node(app, config, ports=ports)
                    await self.nodes[config.name].start()
                    await asyncio.Event().wait()
                await asyncio.sleep(2)

    async def _client(self) -> None:
        async def keep_calling(*, stream: bool) -> None:
            while True:
                try:
                    if stream:
                        async for _ in slow.ticks():
                            pass
                    await slow.work()
                    self.calls += 1
                except CoterieError as error:
                    self.failures.append(f"at {self.world.time:.0f} s: {error}")
                    await asyncio.sleep(1)

        async with self.host() as (config, ports), connect(app, config=config, ports=ports):
            await asyncio.gather(*(keep_calling(stream=not n) for n in range(4)))

    async def roll(self) -> None:
        await self.operate(lambda: self.authority.roll(time.time()))

    async def finish_roll_and_judge(self) -> None:
        """No call may fail from now on, and every node must end up with the new root alone."""
        await self.operate(self.authority.finish_roll)
        self.calls = 0
        await asyncio.sleep(LIFETIME_S + 10)
        if self.failures or self.calls < LIFETIME_S:
            raise Violation(f"{self.calls} calls succeeded, and these failed: {self.failures[:3]}")
        for name, node in self.nodes.items():
            if node.runtime.ports.credentials.contexts().roots != roots_of(self.authority.bundle):
                raise Violation(f"{name} does not trust the new root alone")


async def rotation_drops_no_call(world: World) -> None:
    cluster = Cluster(world)
    await cluster.start()
    await cluster.roll()
    await asyncio.sleep(LIFETIME_S)
    await cluster.finish_roll_and_judge()


async def a_replica_outlives_its_certificate(world: World) -> None:
    """A node that is cut off stays ready, restarts, and merges once it has a new certificate."""
    visits, cluster = EventualMap(app, "visits", PNCounter), Cluster(world)

    def on(name: str, work: Any) -> asyncio.Task[Any]:
        with world.loop.within(world.host(name).running[0].scope):
            context = contextvars.copy_context()
            context.run(CURRENT.set, cluster.nodes[name].runtime.call)
            return asyncio.create_task(work, context=context)

    await cluster.start()
    world.kill("client")
    world.partition("c")
    cluster.neglected.add("c")
    await asyncio.sleep(LIFETIME_S + 10)
    assert not cluster.nodes["c"].ready()
    world.kill("c")
    world.forget("c")
    await world.start("c", cluster._node)
    await asyncio.sleep(20)
    assert not cluster.nodes["c"].ready()
    assert "cannot connect to its peers until" in cluster.nodes["c"].runtime.status()["tls"]["warning"]
    await on("c", visits.put("home", 1))
    world.heal()
    cluster.neglected.clear()
    await asyncio.sleep(45)
    assert await on("a", visits.get("home")) == 1


async def rotation_under_faults(world: World) -> None:
    cluster = Cluster(world)
    await cluster.start()
    async with world.storm(LIFETIME_S, classes=FAULTS, hosts=NODES):
        await cluster.roll()
        await asyncio.sleep(LIFETIME_S)
    await asyncio.sleep(LIFETIME_S)
    cluster.failures.clear()
    await cluster.finish_roll_and_judge()


async def every_certificate_expires(world: World) -> None:
    """Nobody issues for longer than any certificate lasts. With new files, no node needs a restart."""
    cluster = Cluster(world)
    await cluster.start()
    await asyncio.sleep(5)  # The client gets its first certificate.
    cluster.neglected = {*NODES, "client"}
    await asyncio.sleep(LIFETIME_S + 20)
    if not any("expired" in failure for failure in cluster.failures):
        raise Violation("expired certificates were accepted")
    await cluster.roll()
    cluster.neglected.clear()
    await asyncio.sleep(60)
    cluster.failures.clear()
    await cluster.finish_roll_and_judge()
