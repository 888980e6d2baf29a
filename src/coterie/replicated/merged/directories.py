"""Chooses a node's replica directory, and recovers changes from the directories of stopped nodes."""

import itertools
import logging
from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import Path

from coterie import NodeConfig
from coterie._core.kernel.runtime import Runtime
from coterie.errors import AlreadyExists, CorruptData

from .peers.gossip import PEERS, read_contacts
from .peers.messenger import Contact
from .persistence.journal import FileJournal
from .persistence.storage import META, Storage, is_in_use
from .state.changes import batch_of
from .state.replica import Replica

_log = logging.getLogger("coterie.replication")


def replicas_directory(app: str, config: NodeConfig) -> Path:
    """Return the directory that holds one directory for each node on this machine."""
    return Path(config.data, f"{app}.replicas").absolute()


def remembered_nodes(root: Path) -> list[Contact]:
    """Return the node addresses that are saved in the replica directories under `root`."""
    nodes: dict[str, Contact] = {}
    for lock in sorted(root.glob("*/lock")):
        with suppress(CorruptData, OSError):  # Its node may be rewriting the files.
            for name, record in FileJournal(lock.parent, lambda: None).read():
                if name == META + PEERS:
                    nodes |= {each.name: each for each in read_contacts(record)}
    return list(nodes.values())


async def open_storage(runtime: Runtime, logs: Collection[str]) -> Storage[Replica]:
    """Open the replica directory named after this node. An unnamed node takes a free `unnamed-N`."""
    root = replicas_directory(runtime.app.name, runtime.config)
    name = runtime.config.name
    numbers = itertools.count(1)
    while True:
        if not name:
            folder = f"unnamed-{next(numbers)}"
        elif name.startswith("."):
            folder = f"_{name}"
        else:
            folder = name
        storage = Storage(root / folder, logs, runtime.app._payload_hook, runtime.ports.entropy, Replica)
        try:
            await storage.open()
        except BaseException as error:
            await storage.close()
            if name or not isinstance(error, AlreadyExists):
                raise
        else:
            return storage


class Orphans:
    """Recovers undelivered changes from sibling replica directories that no running node uses.

    Such directories are left when a node is renamed, or when fewer nodes start than were killed. Their files
    are only read.
    """

    def __init__(self, runtime: Runtime, storage: Storage[Replica]) -> None:
        self._entropy = runtime.ports.entropy
        self._storage = storage
        self._unused: dict[Path, bytes] = {}

    async def adopt(self) -> None:
        """Import the undelivered changes of each directory that has stayed unused since the last call."""
        storage = self._storage
        before = self._unused
        self._unused = dict(self._find())
        for directory, files in self._unused.items():
            key = f"adopted/{directory.name}"
            is_unchanged = before.get(directory) == files
            is_adopted = storage.meta.get(key) == files
            if is_unchanged and not is_adopted and await self._import_changes(directory):
                await storage.put_meta(key, files)

    def _find(self) -> Iterator[tuple[Path, bytes]]:
        own = self._storage.directory
        for directory in sorted(own.parent.iterdir()):
            if directory != own and (directory / "lock").exists() and not is_in_use(directory):
                files = sorted((each.name, each.stat().st_size) for each in directory.iterdir())
                yield directory, repr(files).encode()

    async def _import_changes(self, directory: Path) -> bool:
        """Import the undelivered changes in an unused directory. Return False if this must be retried."""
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
            ours = storage.logs[name]
            undelivered = iter(theirs.view.changes.values())
            generation = theirs.logged.generation or ours.logged.generation
            is_behind = (
                generation == ours.logged.generation and ours.logged.head.count < theirs.logged.head.count
            )
            if is_in_use(directory) or is_behind:
                return False
            while batch := batch_of(undelivered):
                if not await ours.adopt(generation, batch, as_own=True):
                    text = "%s has changes of %s from before a restore: start a node on it to deliver them"
                    _log.warning(text, directory, ours)
                    break
        return True
