"""Opens engines by URL, and checks an app's declarations against what they guarantee.

This is the only place that turns a URL into an engine. `coterie.engines` says which there are.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Iterable, Sequence
from contextlib import AsyncExitStack
from typing import NamedTuple

from ..engines import engines_that_outlive, find_engine, find_storage, load
from ..engines.tcp import TcpWire, WireConfig
from ..errors import InvalidConfiguration, Unsupported
from coterie.events.topic import Topic
from ..kernel import Block, Declarations, NodeConfig
from ..kernel.versions import check_format
from ..ports import (
    Clock,
    Engine,
    Entropy,
    Log,
    OpenEngine,
    OpenParticipant,
    OpenTopic,
    Participant,
    Store,
    Wire,
    mask_url,
)
from ..ports.external import ExternalTopic
from ..ports.queue import Queue
from ..ports.rows import OpenRows, Rows
from ..ports.tls import Credentials
from ..security.pki.credentials import FileCredentials, KeyCredentials
from ..state.strong import Database
from .blocks import blocks_of
from .moved import serve_moved
from .moved_log import serve_moved_log

__all__ = [
    "Opened",
    "check_guarantees",
    "find_storage",
    "open_credentials",
    "open_databases",
    "open_engine",
    "open_engines",
    "open_rows",
    "open_served",
    "open_topics",
    "open_wire",
]


async def open_engine(url: str, *, clock: Clock, entropy: Entropy) -> Engine:
    """Open the engine at `url`. Raises `InvalidConfiguration` when there is none for its scheme."""
    engine = find_storage(url)
    opener: OpenEngine = load(engine, engine.open)
    return await opener(url, clock=clock, entropy=entropy)


def open_credentials(app: str, config: NodeConfig, *, clock: Clock, entropy: Entropy) -> Credentials | None:
    """Return what the wire needs for mutual TLS: the host's certificate, or else one from the cluster key."""
    if config.tls == "mesh":
        return None
    directory = config.certificate_directory(app)
    peers, members = (each.replace(",", " ").split() for each in (config.tls_peers, config.tls_members))
    if config.certificates or peers or members or (directory / "tls.crt").exists():
        return FileCredentials(directory.absolute(), peers, members=members, clock=clock)
    if config.cluster_key:
        name = config.name or socket.gethostname()
        return KeyCredentials(config.cluster_key, app, name, clock=clock, entropy=entropy)
    if config.tls == "always":
        raise InvalidConfiguration(
            "tls=always needs a cluster key or certificates",
            hint="run `coterie security cluster-key`, or set certificates; see docs/tls.md",
        )
    return None


def open_wire(config: NodeConfig, *, entropy: Entropy, credentials: Credentials | None = None) -> Wire:
    """Return what carries the calls between nodes."""
    only_tls = credentials is not None and (config.tls == "always" or not credentials.from_key)
    wire_config = WireConfig(
        cluster_key="" if only_tls else config.cluster_key,
        credentials=credentials,
        mesh=config.tls == "mesh",
    )
    return TcpWire(entropy=entropy, config=wire_config)


async def open_served(
    app: str, config: NodeConfig, stack: AsyncExitStack, *, clock: Clock, entropy: Entropy
) -> Opened:
    """Like `open_engines`, but check the format of the data, and continue its versions after a move."""
    opened = await open_engines(app, config, stack, clock=clock, entropy=entropy)
    await check_format(opened.store, app)
    store = await serve_moved(opened.store, app)
    return Opened(store, await serve_moved_log(opened.log, store, app), opened.engines)


class Opened(NamedTuple):
    """The Store and the Log that a configuration names, and their engines."""

    store: Store
    log: Log | None
    engines: Sequence[Engine]


async def open_engines(
    app: str, config: NodeConfig, stack: AsyncExitStack, *, clock: Clock, entropy: Entropy
) -> Opened:
    """Open the engines that `config` names, to be closed with `stack`: each URL once."""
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
    return Opened(store, log, tuple(opened.values()))


def open_databases(app: Declarations, *, node: bool, entropy: Entropy) -> dict[str, Participant]:
    """Return a `Participant` for each of the app's other databases. Each connects when it is first used.

    Raises `InvalidConfiguration` if there is no URL for one. Mere callers may do without.
    """
    opened: dict[str, Participant] = {}
    for database in app.declared(Database).values():
        url = database.url or os.environ.get(database.variable, "")
        if not url and node:
            raise InvalidConfiguration(
                f"the database {database.name!r} has no URL",
                hint=f"set {database.variable}, or give the URL to app.database",
            )
        if url:
            engine = find_engine(url)
            if not engine.open_participant:
                raise Unsupported(
                    f"the database {database.name!r}: {engine.name} cannot prepare transactions for others",
                    hint="name one that can, or use a workflow with an undo",
                )
            opener: OpenParticipant = load(engine, engine.open_participant)
            opened[database.name] = opener(url, entropy=entropy)
    return opened


def open_rows(url: str) -> Rows:
    """Return the engine of large maps. It connects when it is first used."""
    engine = find_engine(url)
    if not engine.open_rows:
        raise Unsupported(
            f"{engine.name} is no engine for rows", hint="leave out --rows, and large maps are in the store"
        )
    opener: OpenRows = load(engine, engine.open_rows)
    return opener(url)


def open_topics(app: Declarations, *, entropy: Entropy) -> dict[str, ExternalTopic | Queue]:
    """Return the topics that belong to other programs. They connect when they are first used."""
    opened: dict[str, ExternalTopic | Queue] = {}
    for topic in app.declared(Topic).values():
        if topic.at:
            engine = find_engine(topic.at)
            if not engine.open_topic:
                raise Unsupported(f"{topic!r}: topics of others on {engine.name} cannot be read")
            topic.format.adapt(engine)
            opener: OpenTopic = load(engine, engine.open_topic)
            opened[topic.name] = opener(topic.at, entropy=entropy)
    return opened


def check_guarantees(app: Declarations, store: Store, blocks: Iterable[type[Block]] = ()) -> None:
    """Raise `Unsupported` when the app declares more than the store guarantees."""
    for requirement in (each for block in blocks or blocks_of(app) for each in block.requires(app)):
        try:
            requirement.check(store.guarantees)
        except Unsupported as error:
            if store.guarantees.durability < requirement.durability:
                known = engines_that_outlive(requirement.durability)
                error.hint = f"engines that give it: {', '.join(known)}"
            raise
