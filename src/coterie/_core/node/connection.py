"""Connects to a cluster as a client that makes calls and reads data, but runs no work."""

from __future__ import annotations

import asyncio
import dataclasses
import os
from collections.abc import AsyncIterator, Iterable
from contextlib import AsyncExitStack, asynccontextmanager
from typing import cast

import msgspec
from msgspec.structs import replace

from ..errors import NotRunning
from ..gateway.admin.facts import NodeStatus
from ..gateway.admin.nodes import node_statuses
from ..kernel import Block, NodeConfig, Observer, Ports, Runtime
from ..ports.context import CURRENT
from ..ports.store import Commit, Put, Store
from ..ports.system import SystemClock, SystemEntropy
from .contacts import find_members
from .engines import open_credentials, open_engine, open_wire
from .extensions import Extensible
from .opening import open_runtime
from .settings import resolve

__all__ = ["Connection", "connect", "connect_without_engine"]


class Connection:
    """A client's view of the cluster."""

    def __init__(self, runtime: Runtime) -> None:
        self.runtime = runtime

    async def status(self, *, timeout_s: float = 1.0) -> list[NodeStatus]:
        """Return every member's status, including members that do not respond within `timeout_s`."""
        return await node_statuses(self.runtime, timeout_s=timeout_s)


@asynccontextmanager
async def connect(
    app: Extensible,
    *,
    engine: str | None = None,
    config: NodeConfig | None = None,
    ports: Ports | None = None,
    timeout_s: float | None = None,
    blocks: Iterable[type[Block]] = (),
    observers: Iterable[Observer] = (),
) -> AsyncIterator[Connection]:
    """Make the handles of `app` work within the `async with`, as a caller that is not a member.

    The engine is `engine`, else the engine in `config`, else the engine that `coterie run` would use here.
    `timeout_s` is one deadline for everything inside the `async with`. `blocks` and `observers` are as for
    `Node`.
    """
    if config is None:
        config, _ = resolve({"engine": engine}, os.environ, extensions=app.extensions)
    elif engine is not None:
        config = dataclasses.replace(config, engine=engine)
    if app.presence.tested and ports is None and _is_configured(app, config):
        raise NotRunning(
            "a test has a cluster of this app, so nothing may connect to the configured engine",
            hint="leave out app.connect(): handles lead to the cluster, in synchronous code through .sync",
        )
    async with open_runtime(
        app, config, ports, blocks, name="caller", node=False, observers=observers, timeout_s=timeout_s
    ) as runtime:
        call = runtime.call
        if timeout_s is not None:
            call = replace(call, deadline=asyncio.get_running_loop().time() + timeout_s)
        token = CURRENT.set(call)
        try:
            yield Connection(runtime)
        finally:
            CURRENT.reset(token)
            await runtime.leave()


@asynccontextmanager
async def connect_without_engine(app: Extensible, config: NodeConfig, via: str) -> AsyncIterator[Connection]:
    """Connect without the engine, only to send requests to the nodes.

    `app` must declare nothing, because the connection's in-memory Store holds only the member list. That list
    comes from the node at `via`; see `find_members`. Raises `Unavailable` if no node responds.
    """
    clock, entropy = SystemClock(), SystemEntropy()
    credentials = open_credentials(app.name, config, clock=clock, entropy=entropy)
    async with AsyncExitStack() as stack:
        wire = open_wire(config, entropy=entropy, credentials=credentials)
        stack.push_async_callback(wire.close)
        engine = await open_engine("memory:", clock=clock, entropy=entropy)
        stack.push_async_callback(engine.close)
        store = cast("Store", engine.store)
        for member in await find_members(app.name, config, wire, via):
            await store.commit(
                Commit((Put(f"{app.name}/member/{member.id}", msgspec.msgpack.encode(member)),))
            )
        ports = Ports(
            clock=clock,
            entropy=entropy,
            store=store,
            log=None,
            wire=wire,
            engines=(),
            credentials=credentials,
        )
        yield await stack.enter_async_context(
            connect(app, config=dataclasses.replace(config, extensions=()), ports=ports)
        )


def _is_configured(app: Extensible, config: NodeConfig) -> bool:
    """Return whether `config` names the engine that `coterie run` would use here."""
    return config.engine_url(app.name) == resolve({}, os.environ, extensions=app.extensions)[0].engine_url(
        app.name
    )
