"""Opens an app: the engines that its configuration names, and the blocks on top of them."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Iterable
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial

import msgspec

from ..engines.tcp.links import TcpLinks
from ..errors import CoterieError
from ..kernel import Block, Declarations, NodeConfig, Observer, Ports, Runtime
from ..kernel.synchronous import Presence
from ..ports import Clock, Entropy
from ..ports.system import SystemClock, SystemEntropy
from .blocks import blocks_of_process
from .engines import (
    Opened,
    check_guarantees,
    open_credentials,
    open_databases,
    open_rows,
    open_served,
    open_topics,
    open_wire,
)
from coterie.replicated.merged.offline import OfflineStart

__all__ = ["open_runtime"]


@asynccontextmanager
async def open_runtime(
    app: Declarations,
    config: NodeConfig,
    ports: Ports | None,
    blocks: Iterable[type[Block]],
    *,
    name: str,
    node: bool,
    serves: bool = False,
    observers: Iterable[Observer] = (),
    timeout_s: float | None = None,
    fail: Callable[[CoterieError], None] = lambda _error: None,
) -> AsyncGenerator[Runtime, None]:
    """Make the handles of `app` work, and close at the end what was opened.

    A process that `serves` answers HTTP, even if it is not a `node`. Given `ports` stay open. Raises
    `InvalidConfiguration`, `Unsupported`, `CorruptData` or `Unavailable`, each of which says what to do.
    """
    if Presence.barred is not None:
        raise Presence.barred()
    if ports is None:
        app.presence.check_engine()
    async with AsyncExitStack() as stack:
        ports = await _open_ports(app, config, ports, stack, node=node)
        blocks = tuple(blocks_of_process(app, config, ports, blocks, node=node, serves=node or serves))
        check_guarantees(app, ports.store, blocks)
        databases = open_databases(app, node=node or serves, entropy=ports.entropy)
        for participant in databases.values():
            stack.push_async_callback(participant.close)
        external = open_topics(app, entropy=ports.entropy)
        for topic in external.values():
            stack.push_async_callback(topic.close)
        rows, links = ports.rows, TcpLinks(ports.entropy) if config.edge or config.edge_maps else None
        if config.rows and "large maps" in app.features:
            rows = open_rows(config.rows)
            stack.push_async_callback(rows.close)
        ports = msgspec.structs.replace(ports, databases=databases, external=external, rows=rows, links=links)
        runtime = Runtime(
            app,
            config,
            ports,
            blocks,
            name=name,
            node=node,
            serves=serves,
            observers=observers,
            timeout_s=timeout_s,
            fail=fail,
        )
        stack.push_async_callback(runtime.close)
        await runtime.open()
        yield runtime


async def _open_ports(
    app: Declarations, config: NodeConfig, given: Ports | None, stack: AsyncExitStack, *, node: bool
) -> Ports:
    has_replica = node and not config.edge and "replication" in app.features
    if given is None:
        clock: Clock = SystemClock()
        entropy: Entropy = SystemEntropy()
        credentials = open_credentials(app.name, config, clock=clock, entropy=entropy)
        wire = open_wire(config, entropy=entropy, credentials=credentials)
        stack.push_async_callback(wire.close)
        build = partial(Ports, clock=clock, entropy=entropy, wire=wire, credentials=credentials)
    else:
        clock, entropy, build = given.clock, given.entropy, partial(msgspec.structs.replace, given)

    async def connect(stack: AsyncExitStack) -> Opened:
        if given is not None:
            return Opened(given.store, given.log, given.engines)
        return await open_served(app.name, config, stack, clock=clock, entropy=entropy)

    if not has_replica:
        return build(**(await connect(stack))._asdict())
    start = OfflineStart(app, config, entropy, connect)
    stack.push_async_callback(start.close)
    return build(**(await start.open())._asdict(), connected=None if start.opened else start.connected)
