"""Coterie's own nodes as processes of simulated hosts.

    engine = StandIn(world)
    await engine.start()
    for name in ("a", "b", "c"):
        await world.start(name, run_node, engine, app)
    async with connected(engine, app):
        await shop.buy(order)

The app is given as an `App`, which all hosts then share, or as `module:attribute`, of which each
host executes its own copy, except in a Django project. `module:attribute#NAME` is one of the other apps
in that app's `Simulation`.
"""

import asyncio
import signal
import socket
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from importlib import import_module
from importlib.util import find_spec
from typing import cast

from coterie._core.engines.memory.engine import MemoryEngine
from coterie._core.kernel.operations import Observer
from coterie._core.kernel.runtime import Block
from coterie._core.node import App, Node, NodeConfig, Ports, connect
from coterie._core.ports import Entropy, Wire
from coterie._core.ports.wire import NoWire
from coterie._core.system import SystemClock, SystemEntropy
from coterie.errors import CoterieError, InvalidArgument, Unsupported

from ..declarations import SimulationDeclarations
from ..extensions import settings_for
from .host.process import Process
from .network.loop import SimulationLoop
from .standin import StandIn

__all__ = [
    "SHORT_LEASE_S",
    "WIRE_PORT",
    "HostWatcher",
    "connected",
    "load_app",
    "open_ports",
    "run_edge",
    "run_node",
]

SHORT_LEASE_S = 3.0
"""A lease that faults of a few seconds outlast, so that a short simulation sees work move between nodes."""
WIRE_PORT = 7400
DATA = "/simulated"
"""The data folder of simulated nodes. In the default folder they could read the files of real nodes."""


@dataclass(frozen=True, slots=True)
class HostWatcher:
    """The hooks through which a simulation observes the app on one host, and handles its startup errors."""

    ports: Callable[[Ports], Ports] = lambda ports: ports
    """Wraps the node's ports, for example to record calls or to inject faults."""
    observers: Sequence[Observer] = ()
    blocks: Sequence[type[Block]] = ()
    forgives: Callable[[Exception], bool] = lambda _: False
    """Returns whether the node restarts after a lifespan's exception, instead of failing its process."""
    fatal: tuple[type[CoterieError], ...] = (Unsupported,)
    """The startup errors that are not retried, because another attempt would fail too."""

    def is_fatal(self, error: CoterieError) -> bool:
        """Return whether `error` is one of `fatal`, and not caused by the name server or the disk."""
        return isinstance(error, self.fatal) and not isinstance(error.__cause__, OSError)


# A node imports these when it starts. Load them once, and not in each universe.
import_module("coterie._core.node.opening")
import_module("coterie._core.worker.block")
import_module("coterie._ops.node")

# The simulator works without any extension.
_tcp = import_module("coterie.peers.tcp") if find_spec("coterie.peers") else None

_CLUSTER_KEY = "the hosts of one universe"
_EDGE_PORT = 8000
_EDGE_TOKEN = "the-edges-of-one-universe"  # noqa: S105 - only simulated hosts accept it
_RESTART_S = 0.5
"""How long a service manager waits before it restarts a node that could not start."""


def load_app(engine: StandIn, app: App | str) -> App:
    """Return the copy of the app that belongs to the calling host."""
    if not isinstance(app, str):
        return app
    process = engine.world.loop.environment
    if not isinstance(process, Process):
        raise InvalidArgument("an app must be loaded by code that runs on a host")
    target, _, other = app.partition("#")
    found: App = engine.world.modules.find(process.host, target if ":" in target else f"{target}:app")
    if other:
        found = found.state(SimulationDeclarations).other_apps[other]
    return found


def _open_wire(entropy: Entropy) -> Wire:
    if _tcp is None:
        return NoWire()
    # Without TLS: it would slow every universe down, and change nothing that a program can see.
    config = _tcp.WireConfig(cluster_key=_CLUSTER_KEY, mesh=True)
    return cast("Wire", _tcp.TcpWire(entropy=entropy, config=config))


@asynccontextmanager
async def open_ports(engine: StandIn | None) -> AsyncGenerator[Ports]:
    """Open this host's clock, entropy, wire and engine client. Without `engine`, use a memory engine."""
    clock = SystemClock()
    entropy = SystemEntropy()
    wire = _open_wire(entropy)
    here = cast("SimulationLoop", asyncio.get_running_loop()).environment
    client = MemoryEngine(clock=here.clock.without_jumps()) if engine is None else engine.open()
    try:
        rows = None if isinstance(client, MemoryEngine) else client.rows
        yield Ports(
            clock=clock,
            entropy=entropy,
            store=client.store,
            log=client.log,
            rows=rows,
            wire=wire,
            engines=(client,),
            is_for_tests=True,
            uses_brokers=False,
        )
    finally:
        await wire.close()
        await client.close()


async def run_node(
    engine: StandIn,
    app: App | str,
    *,
    lease_s: float = SHORT_LEASE_S,
    watch: HostWatcher | None = None,
    edge_maps: str = "",
) -> None:
    """Run one node until SIGTERM, as `coterie run` does. Retry if the node fails to start.

    With `edge_maps`, it serves those maps to the hosts of `run_edge`.
    """
    name = socket.gethostname()
    loaded = load_app(engine, app)
    config = NodeConfig(
        name=name,
        listen=f"{name}:{WIRE_PORT}",
        http=f"{name}:{_EDGE_PORT}" if edge_maps else "off",
        http_token=_EDGE_TOKEN if edge_maps else "",
        extensions=settings_for(loaded, edge_maps=edge_maps),
        processes=0,
        lease_s=lease_s,
        data=DATA,
        cluster_key=_CLUSTER_KEY,
    )
    await _run(engine, loaded, config, watch or HostWatcher())


async def run_edge(
    engine: StandIn,
    app: App | str,
    centre: Sequence[str],
    sync: str,
    *,
    every_s: float = 0,
    watch: HostWatcher | None = None,
) -> None:
    """Run an edge node that syncs with the hosts `centre`, as `coterie run --edge` does.

    Its maps are on the host's disk. Its engine is in memory, so its schedules start over with each process.
    """
    name = socket.gethostname()
    urls = ",".join(f"ws://{host}:{_EDGE_PORT}" for host in centre)
    config = NodeConfig(name=name, listen=f"localhost:{WIRE_PORT}", http="off", tls="mesh", gossip_s=0)
    loaded = load_app(engine, app)
    extensions = settings_for(loaded, edge=urls, edge_token=_EDGE_TOKEN, sync=sync, sync_every_s=every_s)
    await _run(None, loaded, replace(config, data=DATA, extensions=extensions), watch or HostWatcher())


async def _run(engine: StandIn | None, app: App, config: NodeConfig, watch: HostWatcher) -> None:
    stopping = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopping.set)
    while not stopping.is_set():
        async with _forgiving(watch), open_ports(engine) as ports:
            node = Node(
                app,
                config,
                ports=watch.ports(ports),
                observers=watch.observers,
                blocks=watch.blocks,
            )
            try:
                await node.start()
            except CoterieError as error:
                if watch.is_fatal(error):
                    raise
                await asyncio.sleep(_RESTART_S)
                continue
            try:
                await stopping.wait()
                await node.drain()
            finally:
                await node.close()


@asynccontextmanager
async def _forgiving(watch: HostWatcher) -> AsyncGenerator[None]:
    try:
        yield
    except Exception as error:
        if isinstance(error, CoterieError) or not watch.forgives(error):
            raise
        await asyncio.sleep(_RESTART_S)


@asynccontextmanager
async def connected(
    engine: StandIn, app: App | str, *, lease_s: float = SHORT_LEASE_S, watch: HostWatcher | None = None
) -> AsyncGenerator[App]:
    """Connect the app as a client, so that its handles work in the `async with` block."""
    loaded = load_app(engine, app)
    watch = watch or HostWatcher()
    async with open_ports(engine) as ports:
        config = NodeConfig(name=socket.gethostname(), http="off", lease_s=lease_s, cluster_key=_CLUSTER_KEY)
        while True:
            caller = connect(
                loaded,
                config=config,
                ports=watch.ports(ports),
                observers=watch.observers,
                blocks=watch.blocks,
            )
            try:
                await caller.__aenter__()
            except CoterieError as error:  # Mostly the engine has not started yet, or is down.
                if watch.is_fatal(error):
                    raise
                await asyncio.sleep(_RESTART_S)
                continue
            try:
                yield loaded
            finally:
                await caller.__aexit__(None, None, None)
            return
