"""Nodes with eventual maps on simulated hosts, and a way to run code on each of them."""

import asyncio
import contextvars
import inspect
import signal
import socket
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any

from replicated_kit import changed

from coterie import App, CoterieError
from coterie._core.node import Node, NodeConfig
from coterie._core.ports.store import Commit, Put
from coterie.replicated import AddWinsSet, EventualMap, MergedMap, PNCounter
from coterie.replicated.merged.block import ReplicationBlock
from coterie.replicated.merged.persistence.storage import Storage
from coterie.replicated.merged.state.replica import Replica
from coterie.testing.simulation import World, run
from coterie.testing.simulation.nodes import DATA, SHORT_LEASE_S, connected, open_ports
from coterie.testing.simulation.standin import StandIn

app = App("shop")
carts = EventualMap(app, "carts", AddWinsSet[str])
stock = app.map("stock", int)
spread = App("shop")
likes = EventualMap(spread, "likes", PNCounter)


class Site:
    """Hosts with one node each. A node that cannot start leaves its error in `errors`."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.engine = StandIn(world)
        self.nodes: dict[str, Node] = {}
        self.errors: dict[str, CoterieError] = {}
        self._contexts: dict[str, contextvars.Context] = {}

    async def start(
        self, hosts: Sequence[str], program: App = app, *, settle_s: float = 1.5, **config: Any
    ) -> None:
        """Start or restart the hosts. Most tests name each by a letter."""
        for host in hosts:
            if host in self.world.hosts:
                self.world.kill(host)
                self.world.forget(host)
            self._contexts.pop(host, None)
            await self.world.start(host, self._node, program, config)
        await until(lambda: all(host in self._contexts or host in self.errors for host in hosts))
        if self.errors:
            raise self.errors.popitem()[1]
        await asyncio.sleep(settle_s)

    async def _node(self, program: App, settings: dict[str, Any]) -> None:
        host, stopping = socket.gethostname(), asyncio.Event()
        self._contexts.pop(host, None)
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopping.set)
        config = NodeConfig(name=host, listen=f"{host}:7400", http="off", data=DATA, lease_s=SHORT_LEASE_S)
        async with open_ports(None if "edge" in settings else self.engine) as ports:
            node = self.nodes[host] = Node(program, changed(config, **settings), ports=ports)
            try:
                await node.start()
            except CoterieError as error:
                self.errors[host] = error
                return
            self._contexts[host] = contextvars.copy_context()
            await stopping.wait()
            await node.drain()
            del self._contexts[host]
            await node.close()

    async def connect(self, host: str, program: App = app) -> None:
        """Start a mere caller."""

        async def caller() -> None:
            async with connected(self.engine, program):
                self._contexts[host] = contextvars.copy_context()
                await asyncio.Event().wait()

        await self.world.start(host, caller)
        await until(lambda: host in self._contexts)

    async def stop(self, hosts: str) -> None:
        for host in hosts:
            self.world.signal(host)
        await until(lambda: not any(self.world.host(host).running for host in hosts))

    def up(self, host: str) -> bool:
        return host in self._contexts and bool(self.world.host(host).running)

    def on[T](self, host: str, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        with self.world.loop.within(self.world.host(host).running[0].scope):
            return asyncio.create_task(work, context=self._contexts[host].copy())

    def block(self, host: str) -> ReplicationBlock:
        return self.nodes[host].runtime.block(ReplicationBlock)

    def storage(self, host: str) -> Storage[Replica]:
        storage = self.block(host).storage
        assert storage is not None
        return storage

    def files(self, host: str) -> dict[str, bytes]:
        return {path: bytes(file.data) for path, file in self.world.host(host).disk.files.items()}

    def restore(self, host: str, files: dict[str, bytes]) -> None:
        """Kill a host, and replace all that is on its disk."""
        disk = self.world.add_host(host).disk
        self.world.kill(host)
        disk.files.clear()
        for path, data in files.items():
            disk.write(disk.create(path), 0, data)

    def back_up(self) -> tuple[Callable[[], Awaitable[None]], Callable[[], None]]:
        """Return what restores the maps' part of the Store to this moment, and what restores the Log."""
        store, topics = self.engine.memory.store, self.engine.memory.log._topics
        entries = {each.key: each.value for each in store.snapshot("shop/copies/").changes if each.value}
        logs = {name: (each.first, list(each.records)) for name, [each, *_] in topics.items()}

        async def restore_store() -> None:
            for key in sorted({each.key for each in store.snapshot("shop/copies/").changes} | entries.keys()):
                await store.commit(
                    Commit((Put(key, entries[key]),)) if key in entries else Commit((), (key,))
                )

        def restore_log() -> None:
            for name, (first, records) in logs.items():
                topics[name][0].first, topics[name][0].records = first, list(records)
                topics[name][0].wake()

        return restore_store, restore_log

    async def contents(self, host: str, mapping: MergedMap[Any] = carts) -> dict[str, Any]:
        async def scan() -> dict[str, Any]:
            return {item.key: item.value async for item in mapping.scan()}

        return await self.on(host, scan())

    async def agree(self, hosts: str, expected: dict[str, Any], mapping: MergedMap[Any] = carts) -> None:
        """Give the hosts time to converge, and check that each has `expected`."""
        await asyncio.sleep(8)
        for host in hosts:
            found = await self.contents(host, mapping)
            assert found == expected, f"{host} has {found!r:.500}"


async def until(condition: Callable[[], object], within_s: float = 60) -> None:
    for _ in range(int(within_s * 10)):
        if condition():
            return
        await asyncio.sleep(0.1)
    raise AssertionError(f"not within {within_s} virtual seconds")


def simulated(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    """Run `test(site, **fixtures)` in a universe."""

    def in_world(**fixtures: Any) -> None:
        async def main(world: World) -> None:
            site = Site(world)
            await site.engine.start()
            await test(site, **fixtures)

        run(main, seed=fixtures.get("seed", 0))

    parameters = list(inspect.signature(test).parameters.values())
    vars(in_world)["__signature__"] = inspect.Signature(parameters[1:])
    in_world.__name__ = test.__name__
    return in_world


async def add(key: str, *elements: str, durable: bool = False) -> None:
    await carts.update(key, lambda cart: cart.add(*elements), durable=durable)


async def like(*keys: str, durable: bool = False) -> None:
    await asyncio.gather(*(likes.update(key, PNCounter.add, durable=durable) for key in keys))
