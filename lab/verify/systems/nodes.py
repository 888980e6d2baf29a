"""A system under test that consists of an engine and Coterie nodes. Faults are injected into both."""

import asyncio
import os
import sys
from collections.abc import Mapping
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from coterie._core.kernel.settings.config import NodeConfig
from coterie._core.node import App
from coterie._core.ports import Engine
from coterie._core.system import SystemEntropy
from coterie.errors import CoterieError, Unavailable
from coterie.events import Topic

from ..parcels import Parcels
from ..target import Target
from ..trips import Trips
from .engine_process import Child
from .system import System

_NODES = 3
_LEASE_S = 3.0
"""How long a dead node keeps its runs: short, so that takeovers are frequent."""
_START_S = 30.0
_STOP_S = 15.0


class NodeSystem(System):
    """The system `base`, and three processes of `coterie run` on it, which are its last members.

    `program` is what they run: the app of `Trips`, to which `topics` adds `Parcels`.
    """

    def __init__(
        self, base: System, *, program: str = "lab.verify.systems.node:app", topics: bool = False
    ) -> None:
        self._base = base
        self._program = program
        self._topics = topics
        self.name: str = base.name
        self.settings: Mapping[str, str] = base.settings
        self.size: int = base.size + _NODES
        self.lasting: bool = base.lasting
        # After a failover the nodes would need another URL.
        self.faults: frozenset[str] = (base.faults | {"kill", "pause", "restart"}) - {"failover"}
        self._resources = AsyncExitStack()
        self._nodes: list[_Node] = []

    async def set_up(self) -> None:
        base = self._base
        async with AsyncExitStack() as stack:
            await stack.enter_async_context(base)
            self.version: str = base.version
            self.origin: str = f"{base.origin}; the last {_NODES} members are nodes".removeprefix("; ")
            url = base.url()
            folder = Path(stack.enter_context(TemporaryDirectory(prefix="coterie-verify-")))
            self.trips: Trips | None = Trips(f"verify-{SystemEntropy().identifier()}", folder)
            self.parcels: Parcels | None = Parcels(self.trips.app) if self._topics else None
            if self.lasting:
                stack.push_async_callback(self._clear, self.trips.app)
            environment = {
                **{key: value for key, value in os.environ.items() if not key.startswith("COTERIE_")},
                "COTERIE_ENGINE": url,
                "COTERIE_EVENTS": base.log_url(),
                "COTERIE_DATA": str(folder),
                "COTERIE_HTTP": "off",
                "COTERIE_LEASE_S": str(_LEASE_S),
                "VERIFY_PARENT": str(os.getpid()),
                "VERIFY_APP": self.trips.app.name,
                "VERIFY_TOPICS": "yes" if self._topics else "",
                "VERIFY_BANK": str(folder),
            }
            self._nodes = [_Node(self._program, environment) for _ in range(_NODES)]
            for node in self._nodes:
                stack.push_async_callback(node.kill)
            await asyncio.gather(*(node.start() for node in self._nodes))
            config = NodeConfig(engine=url, events=base.log_url(), http="off", lease_s=_LEASE_S)
            await stack.enter_async_context(self.trips.app.connect(config=config))
            self._resources = stack.pop_all()

    async def _clear(self, app: App) -> None:
        """Delete what the nodes wrote. If the engine is gone, the report says so already."""
        with suppress(CoterieError):
            engine = await self._base.open(0)
            try:
                if engine.store is not None:
                    await Target(engine.store, None, app.name).clear()
                if engine.log is not None:
                    for topic in app.declared(Topic).values():
                        for each in (topic, topic.dead_letters):
                            await engine.log.delete(f"{app.name}.{each.name}")
            finally:
                await engine.close()

    async def tear_down(self) -> None:
        await self._resources.aclose()

    async def open(self, client: int) -> Engine:
        return await self._base.open(client)

    async def leader(self) -> int:
        return await self._base.leader()

    def running(self, member: int) -> bool:
        node = self._node(member)
        return self._base.running(member) if node is None else node.state == "running"

    def _node(self, member: int) -> _Node | None:
        """Return the node with this member index, or None if the index belongs to a server of the engine."""
        return None if member < self._base.size else self._nodes[member - self._base.size]

    async def kill(self, member: int) -> None:
        node = self._node(member)
        if node is None:
            await self._base.kill(member)
        else:
            await node.kill()

    async def stop(self, member: int) -> None:
        node = self._node(member)
        if node is None:
            await self._base.stop(member)
        else:
            await node.stop()

    async def start(self, member: int) -> None:
        node = self._node(member)
        if node is None:
            await self._base.start(member)
        else:
            await node.start()

    async def pause(self, member: int) -> None:
        node = self._node(member)
        if node is None:
            await self._base.pause(member)
        else:
            node.pause()

    async def resume(self, member: int) -> None:
        node = self._node(member)
        if node is None:
            await self._base.resume(member)
        else:
            node.resume()

    async def cut(self, member: int, how: str) -> None:
        """Cut off a server of the engine. Nodes cannot be cut off, so for a node cut off server 0."""
        await self._base.cut(0 if self._node(member) else member, how)

    async def heal(self) -> None:
        await self._base.heal()
        for node in self._nodes:
            node.resume()
            if node.state == "stopped":
                await node.start()


class _Node(Child):
    """A process of `coterie run`, which can be started again after it ended."""

    def __init__(self, program: str, environment: Mapping[str, str]) -> None:
        super().__init__()
        self._command = (sys.executable, "-m", "coterie", "run", program, "--json")
        self._environment = environment

    async def start(self) -> None:
        """Start the process, and wait until it serves."""
        process = await asyncio.create_subprocess_exec(
            *self._command,
            env=self._environment,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.DEVNULL,
            start_new_session=True,
        )
        self._process = process
        assert process.stdout is not None  # noqa: S101 - it was asked for
        try:
            async with asyncio.timeout(_START_S):
                ready = await process.stdout.readline()
        except TimeoutError:
            ready = b""
        if not ready:
            await self.kill()
            raise Unavailable("a node did not start")
        self.state = "running"

    async def stop(self) -> None:
        """Let the process drain and end; kill it if that takes too long."""
        if self._process is not None:
            with suppress(TimeoutError, ProcessLookupError):
                self._process.terminate()
                await asyncio.wait_for(self._process.wait(), _STOP_S)
        await self.kill()
