"""Connects to a cluster as a client that makes calls and reads data, but runs no work."""

import asyncio
import dataclasses
import logging
import os
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from datetime import timedelta

from msgspec.structs import replace

from ..errors import InvalidConfiguration, NotRunning
from ..kernel.operations import Observer
from ..kernel.runtime import Block, Ports, Runtime
from ..kernel.settings.config import NodeConfig
from ..ports.context import CURRENT
from ..ports.engine import mask_url
from ..ranges import in_seconds
from .default_engine import with_default_engine
from .extensions import Extensible
from .settings import resolve
from .status import NodeStatus, node_statuses
lazy from .opening import open_runtime

_log = logging.getLogger("coterie.node")


class Connection:
    """A client's view of the cluster."""

    def __init__(self, runtime: Runtime) -> None:
        """Only Coterie calls this constructor."""
        self.runtime = runtime
        """The connection's engine and bindings, for extensions."""

    async def status(self, *, timeout_s: float | timedelta = 1.0) -> list[NodeStatus]:
        """Return every member's status, including members that do not respond within `timeout_s`."""
        timeout_s = in_seconds(timeout_s)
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
        config, _ = resolve({"engine": engine}, os.environ, app=app)
    elif engine is not None:
        config = dataclasses.replace(config, engine=engine)
    if app._presence.tested and ports is None and _is_configured(app, config):
        raise NotRunning(
            "cannot connect to the configured engine "
            f"while a test Cluster of the app {app.name!r} is running",
            hint="leave out app.connect(): handles already use the test's cluster",
        )
    _refuse_namesake(app, config)
    async with open_runtime(
        app, config, ports, blocks, name="caller", node=False, observers=observers, timeout_s=timeout_s
    ) as runtime:
        call = runtime.call
        if timeout_s is not None:
            call = replace(call, deadline=asyncio.get_running_loop().time() + timeout_s)
        connection = Connection(runtime)
        runtime.bindings[Connection] = connection
        token = CURRENT.set(call)
        try:
            yield connection
        finally:
            CURRENT.reset(token)
            await runtime.leave()


@asynccontextmanager
async def connect_implicitly(app: Extensible) -> AsyncIterator[None]:
    """Like `connect`, but log the engine, which the application has not chosen in its code."""
    async with connect(app) as connection:
        config = connection.runtime.config
        url = mask_url(config.store or config.engine_url(app.name))
        _log.info("the app %s has connected to the engine %s; this process runs no work", app.name, url)
        yield


def _refuse_namesake(app: Extensible, config: NodeConfig) -> None:
    """Refuse to connect inside the connection of another app that has this name, but another engine.

    Handles find their connection by the name, so the runs of both apps would go to one engine.
    """
    here = CURRENT.get(None)
    outer = None if here is None else here.bindings.get(Connection)
    if outer is None or outer.runtime.app is app or outer.runtime.app.name != app.name:
        return
    urls = outer.runtime.config.engine_url(app.name), with_default_engine(app, config).engine_url(app.name)
    if urls[0] != urls[1]:
        raise InvalidConfiguration(
            f"two apps named {app.name!r} have different engines: {' and '.join(map(mask_url, urls))}",
            hint="give each cell its own name",
        )


def _is_configured(app: Extensible, config: NodeConfig) -> bool:
    """Return whether `config` names the engine that `coterie run` would use here."""
    usual, _ = resolve({}, os.environ, app=app)
    usual_url = with_default_engine(app, usual).engine_url(app.name)
    return with_default_engine(app, config).engine_url(app.name) == usual_url
