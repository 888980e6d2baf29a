"""The same services in three places: on the caller's own node, behind the memory wire, and behind TCP."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from typing import Any

from msgspec.structs import replace
from safeguards.wrapping import Altered

from coterie import App, services
from coterie._core.concurrency.background import cancel_and_wait
from coterie._core.engines.memory.engine import MemoryEngine
from coterie._core.node import Node, NodeConfig, Ports, connect
from coterie._core.ports.bindings import Bindings
from coterie._core.ports.context import CURRENT, Call, Metadata
from coterie._core.ports.wire import Handlers, Listener, Wire
from coterie._core.system import SystemClock, SystemEntropy
from coterie.peers.tcp import TcpWire
from coterie.services import Policy, service
from coterie.testing.memory.network import MemoryNetwork

__all__ = ["PLACES", "Place", "eventually", "open_place"]

PLACES = ("here", "memory", "tcp")
CALLER = "caller"


class Place:
    """A caller, and nodes that host services for it: other nodes, or `here` the caller itself.

    Each has an app of its own, so they can differ in their services and in the versions of those. No failure
    is detected within a test: a node whose listener was closed stays a member, as one that has just died.
    """

    def __init__(self, kind: str, *, timeout_s: float = 20.0) -> None:
        self.kind = kind
        self.nodes: dict[str, Node] = {}
        self.listeners: dict[str, Listener] = {}
        self._policy = Policy(timeout_s=timeout_s)
        self._apps: dict[str, App] = {}
        self._errors: list[type[Exception]] = []
        self._clients: dict[type, Any] = {}
        self._staying: tuple[asyncio.Task[None], ...] = ()
        self._clock, self._entropy = SystemClock(), SystemEntropy()
        self._engine, self._network = MemoryEngine(clock=self._clock), MemoryNetwork()
        self._resources = AsyncExitStack()
        self._resources.push_async_callback(self._engine.close)
        self._call = Call(CALLER, Bindings())
        """Of the test. It leads to the latest connection, or `here` to the latest node."""
        self.wire = self._open_wire(CALLER)
        """The caller's wire."""

    def app(self, node: str = CALLER) -> App:
        """Return the app of a node. What it is to use must be declared before the node starts."""
        name = CALLER if self.kind == "here" else node
        if name not in self._apps:
            app = self._apps[name] = App("place")
            services.set_defaults(app, policy=self._policy)
            for cls in self._errors:
                app.error(cls)
        return self._apps[name]

    def declare_errors(self, *classes: type[Exception]) -> None:
        """Declare exceptions in all apps."""
        self._errors += classes
        for app in self._apps.values():
            for cls in classes:
                app.error(cls)

    async def serve[S](self, instance: S, *, node: str = "callee") -> S:
        """Start a node that hosts a service, and return a client of it."""
        if self.kind != "here":
            await self.host(instance, node=node)
            return await self.client(type(instance))
        await self._stop_caller()
        app = self.app()
        client: S = services.client(app, service(app)(_class_that_makes(instance)))
        self._lead_to((await self._start(CALLER))._call)
        return client

    async def host(self, instance: object, *, node: str, impostor: Handlers | None = None) -> None:
        """Start another node that offers a service. An `impostor` gets its calls instead of `instance`."""
        service(self.app(node))(_class_that_makes(instance))
        await self._start(node, impostor)
        if self._clients:
            await eventually(lambda: node in self._offering(type(instance)))

    async def client[S](self, cls: type[S]) -> S:
        """Return a client of a service that other nodes host, or will."""
        if cls not in self._clients:
            await self._stop_caller()
            self._clients[cls] = services.client(self.app(), cls)
            await self._connect()
        client: S = self._clients[cls]
        return client

    async def client_for[S](self, node: str, cls: type[S]) -> S:
        """Return a client for the code of a node that `serve` will start."""
        if self.kind == "here":
            await self._stop_caller()
        return services.client(self.app(node), cls)

    async def leave(self, node: str, cls: type) -> None:
        """Let a node that offers `cls` leave the cluster. It would still answer a call."""
        await self.nodes[node].runtime.leave()
        await eventually(lambda: node not in self._offering(cls))

    @contextmanager
    def calling(self, timeout_s: float | None = None, metadata: Metadata | None = None) -> Iterator[None]:
        """Let the clients work in the caller, which has so much time."""
        call = self._call
        if timeout_s is not None:
            call = replace(call, deadline=asyncio.get_running_loop().time() + timeout_s)
        if metadata is not None:
            call = replace(call, metadata=metadata)
        token = CURRENT.set(call)
        try:
            yield
        finally:
            CURRENT.reset(token)

    async def close(self) -> None:
        await self._resources.aclose()

    async def _stop_caller(self) -> None:
        """End the caller's node or connection, since a running app takes no further declarations."""
        if CALLER in self.nodes:
            await self.nodes[CALLER].close()
        await cancel_and_wait(self._staying)

    def _offering(self, cls: type) -> list[str]:
        return [each.node for each in services.Instances(self.app(), cls).now()]

    def _lead_to(self, call: Call) -> None:
        self._call.bindings = call.bindings

    async def _start(self, name: str, impostor: Handlers | None = None) -> Node:
        wire = self.wire if name == CALLER else self._open_wire(name)

        async def listen(address: str, handlers: Handlers) -> Listener:
            self.listeners[name] = await wire.listen(address, impostor or handlers)
            return self.listeners[name]

        node = Node(self.app(name), self._config(name), ports=self._ports(Altered(wire, listen=listen)))
        self.nodes[name] = node
        self._resources.push_async_callback(node.close)
        await asyncio.create_task(node.start())  # In a task, since it makes its own node the current one.
        return node

    async def _connect(self) -> None:
        """Connect the caller with the clients that it has now."""
        connected = asyncio.Event()

        async def stay_connected() -> None:  # In a task, since a connection ends in the context it began in.
            async with connect(self.app(), config=self._config(CALLER), ports=self._ports(self.wire)):
                self._lead_to(CURRENT.get())
                connected.set()
                await asyncio.Event().wait()

        staying = asyncio.create_task(stay_connected())
        staying.add_done_callback(lambda _: connected.set())
        self._staying = (staying,)
        self._resources.push_async_callback(cancel_and_wait, (staying,))
        await connected.wait()
        if staying.done():
            staying.result()

    def _open_wire(self, name: str) -> Wire:
        wire: Wire = TcpWire(entropy=self._entropy) if self.kind == "tcp" else self._network._wire(name)
        self._resources.push_async_callback(wire.close)
        return wire

    def _config(self, name: str) -> NodeConfig:
        listen = "127.0.0.1:0" if self.kind == "tcp" else "memory:0"
        return NodeConfig(name=name, listen=listen, http="off", lease_s=3600, gossip_s=0)

    def _ports(self, wire: Any) -> Ports:
        store, log = self._engine.store, self._engine.log
        return Ports(clock=self._clock, entropy=self._entropy, store=store, log=log, wire=wire, engines=())


def _class_that_makes[S](instance: S) -> type[S]:
    """Return a service like that of `instance`, of which a node makes just this one: the test can see it."""
    cls = type(instance)
    return type(cls.__name__, (cls,), {"__new__": lambda _: instance, "__module__": cls.__module__})


@asynccontextmanager
async def open_place(kind: str, **options: float) -> AsyncIterator[Place]:
    """Open a place; at the end nothing may be left of it."""
    before = asyncio.all_tasks()
    place = Place(kind, **options)
    try:
        with place.calling():
            yield place
    finally:
        await place.close()
    await eventually(lambda: not asyncio.all_tasks() - before - {asyncio.current_task()})


async def eventually(condition: Callable[[], object]) -> None:
    """Wait until `condition()` is true."""
    async with asyncio.timeout(300):
        while not condition():
            await asyncio.sleep(0.002)
