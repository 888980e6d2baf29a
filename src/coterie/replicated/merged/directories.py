"""Where a node keeps its replica, and what becomes of the replicas that stopped nodes have left beside it."""

from __future__ import annotations

import itertools
import logging
from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import Path

from coterie import NodeConfig
from coterie._core.kernel.runtime import Runtime
from coterie.errors import AlreadyExists, CorruptData

from .changes import batch_of
from .gossip import PEERS, read_contacts
from .journal import FileJournal
from .messenger import Contact
from .replica import Replica
from .storage import META, Storage, is_in_use

__all__ = ["Orphans", "open_storage", "remembered_nodes", "replicas_directory"]

_log = logging.getLogger("coterie.replication")


def replicas_directory(app: str, config: NodeConfig) -> Path:
    """Return the directory that holds one directory for each node on this machine."""
    return Path(config.data, f"{app}.replicas").absolute()


def remembered_nodes(root: Path) -> list[Contact]:
    """Return the nodes that the replicas in `root` know of."""
    nodes: dict[str, Contact] = {}
    for lock in sorted(root.glob("*/lock")):
        with suppress(CorruptData, OSError):  # Its node may be rewriting the files.
            for name, record in FileJournal(lock.parent, lambda: None).read():
                nodes |= {each.name: each for each in read_contacts(record)} if name == META + PEERS else {}
    return list(nodes.values())


async def open_storage(runtime: Runtime, logs: Collection[str]) -> Storage[Replica]:
    """Open the directory of the node's name. A node without a name takes the first free `unnamed-N`."""
    root, name = replicas_directory(runtime.app.name, runtime.config), runtime.config.name
    numbers = itertools.count(1)
    while True:
        folder = f"_{name}" if name.startswith(".") else name or f"unnamed-{next(numbers)}"
        storage = Storage(root / folder, logs, runtime.app.payload_hook, runtime.ports.entropy, Replica)
        try:
            await storage.open()
        except BaseException as error:
            await storage.close()
            if name or not isinstance(error, AlreadyExists):
                raise
        else:
            return storage


class Orphans:
    """Delivers the tails of the replicas beside this one that no node uses.

    They are left when a node gets another name, or when fewer nodes start than were killed. Their files stay
    as they are.
    """

    def __init__(self, runtime: Runtime, storage: Storage[Replica]) -> None:
        self._entropy = runtime.ports.entropy
        self._storage = storage
        self._unused: dict[Path, bytes] = {}

    async def adopt(self) -> None:
        """Take the tail of each replica that has been unused since the last call, unless that was done."""
        storage, before = self._storage, self._unused
        self._unused = dict(self._find())
        for directory, files in self._unused.items():
            key = f"adopted/{directory.name}"
            if before.get(directory) == files != storage.meta.get(key) and await self._take(directory):
                await storage.put_meta(key, files)

    def _find(self) -> Iterator[tuple[Path, bytes]]:
        own = self._storage.directory
        for directory in sorted(own.parent.iterdir()):
            if directory != own and (directory / "lock").exists() and not is_in_use(directory):
                files = sorted((each.name, each.stat().st_size) for each in directory.iterdir())
                yield directory, repr(files).encode()

    async def _take(self, directory: Path) -> bool:
        """Return False if it has to be tried again."""
        storage = self._storage
        orphan = Storage(directory, storage.logs, storage.payload_hook, self._entropy, Replica)
        try:
            await orphan.load()
        except (CorruptData, OSError) as error:
            _log.warning("the unused replica in %s cannot be read: %s", directory, error)
            return True
        finally:
            await orphan.close()
        for name, theirs in orphan.logs.items():
            ours, tail = storage.logs[name], iter(theirs.view.changes.values())
            generation = theirs.logged.generation or ours.logged.generation
            is_behind = (
                generation == ours.logged.generation and ours.logged.head.count < theirs.logged.head.count
            )
            if is_in_use(directory) or is_behind:
                return False
            while batch := batch_of(tail):
                if not await ours.adopt(generation, batch, as_own=True):
                    text = "%s has changes of %s from before a restore: start a node on it to deliver them"
                    _log.warning(text, directory, ours)
                    break
        return True
