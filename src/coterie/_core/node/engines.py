"""Opens engines by URL, and checks an app's declarations against the engines' guarantees.

This is the only place that turns a URL into an engine. `coterie.engines` lists the available engines.
"""

from __future__ import annotations

import socket
from collections.abc import Iterable
from contextlib import AsyncExitStack

from ..engines import engines_that_outlive, find_storage, load_reference
from coterie.peers.tcp import TcpWire, WireConfig
from ..errors import InvalidConfiguration, Unsupported
from ..gateway.extension import OpenedEngines
from ..kernel import Block, NodeConfig
from ..kernel.versions import check_format
from ..ports import (
    Clock,
    Engine,
    Entropy,
    OpenEngine,
    Store,
    Wire,
    mask_url,
)
from ..ports.tls import Credentials
from coterie.peers.tls.credentials import FileCredentials, KeyCredentials
from .blocks import blocks_of
from .extensions import Extensible
from .moved import serve_moved
from .moved_log import serve_moved_log

__all__ = [
    "check_guarantees",
    "find_storage",
    "open_checked_engines",
    "open_credentials",
    "open_engine",
    "open_engines",
    "open_wire",
]


async def open_engine(url: str, *, clock: Clock, entropy: Entropy) -> Engine:
    """Open the engine at `url`. Raises `InvalidConfiguration` if no engine handles the URL's scheme."""
    engine = find_storage(url)
    opener: OpenEngine = load_reference(engine, engine.open)
    return await opener(url, clock=clock, entropy=entropy)


def open_credentials(app: str, config: NodeConfig, *, clock: Clock, entropy: Entropy) -> Credentials | None:
    """Return the Wire's mutual TLS credentials, from certificate files or else from the cluster key."""
    if config.tls == "mesh":
        return None
    directory = config.certificate_directory(app)
    members = config.tls_members.replace(",", " ").split()
    if config.certificates or members or (directory / "tls.crt").exists():
        return FileCredentials(directory.absolute(), members=members, clock=clock)
    if config.cluster_key:
        name = config.name or socket.gethostname()
        return KeyCredentials(config.cluster_key, app, name, clock=clock, entropy=entropy)
    if config.tls == "always":
        raise InvalidConfiguration(
            "tls=always needs a cluster key or certificates",
            hint="run `coterie security cluster-key`, or set certificates; see docs/security.md",
        )
    return None


def open_wire(config: NodeConfig, *, entropy: Entropy, credentials: Credentials | None = None) -> Wire:
    """Return the Wire that carries calls between nodes."""
    only_tls = credentials is not None and (config.tls == "always" or not credentials.from_key)
    wire_config = WireConfig(
        cluster_key="" if only_tls else config.cluster_key,
        credentials=credentials,
        mesh=config.tls == "mesh",
    )
    return TcpWire(entropy=entropy, config=wire_config)


async def open_checked_engines(
    app: str, config: NodeConfig, stack: AsyncExitStack, *, clock: Clock, entropy: Entropy
) -> OpenedEngines:
    """Like `open_engines`, but check the data format, and continue versions and offsets after a move."""
    opened = await open_engines(app, config, stack, clock=clock, entropy=entropy)
    await check_format(opened.store, app)
    store = await serve_moved(opened.store, app)
    return OpenedEngines(store, await serve_moved_log(opened.log, store, app), opened.engines)


async def open_engines(
    app: str, config: NodeConfig, stack: AsyncExitStack, *, clock: Clock, entropy: Entropy
) -> OpenedEngines:
    """Open the engines that `config` names, once per URL, and register their cleanup on `stack`."""
    opened: dict[str, Engine] = {}

    async def engine(url: str) -> Engine:
        if url not in opened:
            opened[url] = await open_engine(url, clock=clock, entropy=entropy)
            stack.push_async_callback(opened[url].close)
        return opened[url]

    main = config.engine_url(app)
    store = (await engine(config.store or main)).store
    log = (await engine(config.events or main)).log
    if store is None:
        raise Unsupported(
            f"the engine {mask_url(config.store or main)!r} keeps no state",
            hint="name one that does with --store URL",
        )
    return OpenedEngines(store, log, tuple(opened.values()))


def check_guarantees(app: Extensible, store: Store, blocks: Iterable[type[Block]] = ()) -> None:
    """Raise `Unsupported` if the app's declarations need more than the Store guarantees."""
    for requirement in (each for block in blocks or blocks_of(app) for each in block.requires(app)):
        try:
            requirement.check(store.guarantees)
        except Unsupported as error:
            if store.guarantees.durability < requirement.durability:
                known = engines_that_outlive(requirement.durability)
                error.hint = f"engines that give it: {', '.join(known)}"
            raise
