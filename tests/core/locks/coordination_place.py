"""Nodes of one app on any Store. Each has a clock and a link to the Store that a test can tamper with."""

import asyncio
import inspect
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import wraps
from typing import Any

from virtual import virtual

from coterie import App
from coterie._core.node import Node, NodeConfig, Ports
from coterie._core.node.engines import open_engine
from coterie._core.ports.store import Entry, Store
from coterie._core.system import SystemClock, SystemEntropy
from coterie._ops.admin.locks import Locks, locks
from coterie.errors import Outcome, Unavailable
from coterie.testing import Cluster
from coterie.testing.memory.network import MemoryNetwork

app = App("app")
numbers = app.map("numbers", int)

LEASE_S = 1.0


class SkewedClock(SystemClock):
    """A clock of its own, that can be moved."""

    __slots__ = ("ahead_s",)

    def __init__(self) -> None:
        super().__init__()
        self.ahead_s = 0.0

    def boottime(self) -> float:
        return super().boottime() + self.ahead_s


class Flaky:
    """A store whose calls can be counted, refused, and left without an answer."""

    def __init__(self, store: Any) -> None:
        self.store = store
        self.guarantees = store.guarantees
        self.calls: list[str] = []
        """The names of the methods that were called, but for the renewals of leases."""
        self.written: set[str] = set()
        self.stalled: set[str] = set()
        """Calls of these methods wait until they are taken out again."""
        self.cut = False
        self.mute = False
        """Commits are applied, and nobody is told."""
        self.late: list[Any] = []
        """Commits that were put off, while `delay` is true."""
        self.delay = False

    def __getattr__(self, name: str) -> Any:
        async def call(*args: Any, **kwargs: Any) -> Any:
            if name != "renew":
                self.calls.append(name)
            if name == "commit":
                self.written.update(put.key for put in args[0].puts)
            await until(lambda: name not in self.stalled)
            if self.cut:
                raise Unavailable("cut off", outcome=Outcome.NOT_APPLIED)
            if name == "commit" and self.delay:
                self.late.append(args[0])
                raise Unavailable("no answer")
            result = await getattr(self.store, name)(*args, **kwargs)
            if name == "commit" and self.mute:
                raise Unavailable("no answer")
            return result

        return call

    def watch(self, prefix: str) -> Any:
        self.calls.append("watch")
        if self.cut:
            raise Unavailable("cut off", outcome=Outcome.NOT_APPLIED)
        return self.store.watch(prefix)


class Place:
    """Some nodes and one store."""

    def __init__(self, store: Store) -> None:
        self.store = store
        self.clocks: dict[str, SkewedClock] = {}
        self.flaky: dict[str, Flaky] = {}
        self._nodes: dict[str, Node] = {}
        self._network = MemoryNetwork()

    async def node(self, name: str = "a", *, lease_s: float = LEASE_S) -> Node:
        """Return the node with this name; start it if there is none."""
        if name not in self._nodes:
            clock, flaky = self.clocks[name], self.flaky[name] = SkewedClock(), Flaky(self.store)
            store: Any = flaky
            wire = self._network._wire(name)
            ports = Ports(clock=clock, entropy=SystemEntropy(), store=store, log=None, wire=wire, engines=())
            config = NodeConfig(name=name, listen="memory:0", http="off", lease_s=lease_s)
            node = self._nodes[name] = Node(app, config, ports=ports)
            await asyncio.create_task(node.start())  # In a task, since it makes its own node the current one.
            flaky.calls.clear()
            flaky.written.clear()
        return self._nodes[name]

    async def operator(self) -> Any:
        """Return what an operator's command takes as its first argument."""
        return (await self.node("operator", lease_s=60.0)).runtime

    async def locks(self) -> Locks:
        """Return what `coterie locks` shows."""
        return await locks(await self.operator())

    async def until_queued(self, count: int) -> None:
        """Return when so many requests hold locks or wait for them."""

        async def queued() -> bool:
            return sum(len(each.holders + each.waiters) for each in (await self.locks()).locks) == count

        await until(queued)

    async def left_behind(self) -> list[Entry]:
        """Return the entries that the nodes have written since their start, and that are still there."""
        written = {key for flaky in self.flaky.values() for key in flaky.written}
        return [entry for entry in (await self.store.scan("app/")).entries if entry.key in written]

    async def close(self) -> None:
        for flaky in self.flaky.values():
            flaky.cut = False
        for node in self._nodes.values():
            await node.close()


def in_memory(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    """Run a test in virtual time, and give it a `place` on the memory engine. `inspect.unwrap` undoes it."""

    @wraps(test)
    async def placed(**fixtures: Any) -> None:
        engine = await open_engine("memory:", clock=SystemClock(), entropy=SystemEntropy())
        place = Place(engine.store)
        try:
            await test(place, **fixtures)
        finally:
            await place.close()
            await engine.close()

    _, *others = inspect.signature(test).parameters.values()
    placed.__signature__ = inspect.Signature(others)  # type: ignore[attr-defined]
    return virtual(placed)


@asynccontextmanager
async def on(node: Node) -> AsyncIterator[Node]:
    """Run the body as code of that node."""
    with Cluster.on(node):
        yield node


def start(node: Node, main: Callable[[], Awaitable[Any]], name: str | None = None) -> asyncio.Task[Any]:
    """Run `main` as a task of that node."""

    async def run() -> Any:
        with Cluster.on(node):
            return await main()

    return asyncio.create_task(run(), name=name)


async def until(condition: Callable[[], Any]) -> None:
    """Return when `condition`, which may be a coroutine function, holds."""
    async with asyncio.timeout(300):
        while True:
            found = condition()
            if await found if asyncio.iscoroutine(found) else found:
                return
            await asyncio.sleep(0.005)
