"""Where a node keeps its replica, and what becomes of the replicas that stopped nodes have left beside it."""

from __future__ import annotations

import itertools
import logging
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

from ...errors import AlreadyExists, CorruptData, InvalidConfiguration
from ...kernel import NodeConfig, Runtime
from ...ports.codec import EncryptionKeys
from .roster import ReplicaState, Roster, describe_log, read_roster
from .schema import check_stored
from .storage import Storage, is_in_use

__all__ = ["IMPORTED", "Orphans", "has_import", "open_storage", "replicas_directory"]

IMPORTED = "imported+"
"""What the directory of a restored backup starts with. No node has such a name."""
_log = logging.getLogger("coterie.replication")


def replicas_directory(app: str, config: NodeConfig) -> Path:
    """Return the directory that holds one directory for each node on this machine."""
    return Path(config.data, f"{app}.replicas").absolute()


async def open_storage(
    runtime: Runtime, families: Mapping[str, EncryptionKeys | None], now: Callable[[], float]
) -> Storage:
    """Open the directory of the node's name. A node without a name takes the first free `unnamed-N`."""
    root, name = replicas_directory(runtime.app.name, runtime.config), runtime.config.name
    numbers = itertools.count(1)
    while True:
        folder = f"_{name}" if name.startswith(".") else name or f"unnamed-{next(numbers)}"
        storage = Storage(root / folder, families, entropy=runtime.ports.entropy, now=now)
        try:
            await storage.open()
        except BaseException as error:
            await storage.close()
            if name or not isinstance(error, AlreadyExists):
                raise
        else:
            return storage


def has_import(storage: Storage) -> bool:
    """Return whether a replica has merged a backup."""
    return any(key.startswith(f"adopted/{IMPORTED}") for key in storage.meta)


class Orphans:
    """Merges the replicas beside this one that no node uses, so that their writes are not stranded.

    They are left when a node gets another name, or when fewer nodes start than were killed. Their files stay
    as they are.
    """

    def __init__(self, runtime: Runtime, storage: Storage, roster: Roster) -> None:
        self._entropy = runtime.ports.entropy
        self._storage = storage
        self._unused: dict[Path, bytes] = {}
        self._roster = roster
        self._unused_at_start = dict(self._find())

    async def adopt(self) -> None:
        """Merge each replica that has been unused since the last call, unless it was merged before."""
        storage, before = self._storage, self._unused
        self._unused = dict(self._find())
        for directory, files in self._unused.items():
            key = f"adopted/{directory.name}"
            settled = before.get(directory) == files or directory.name.startswith(IMPORTED)
            if settled and storage.meta.get(key) != files:
                await self._merge(directory)
                await storage.put_meta(key, files)
            if settled:
                self._retire(directory, files)

    def _retire(self, directory: Path, files: bytes) -> None:
        """Count the node of a merged directory as stopped, so that nobody waits for its partitions."""
        id_ = self._storage.meta.get(f"adopted-id/{directory.name}", b"").decode()
        for record in [each for each in self._roster.records.values() if id_ and each.id == id_]:
            # A node that has died beside running ones is probably about to restart.
            gone = record.state is ReplicaState.AWAY or self._unused_at_start.get(directory) == files
            if gone and record.claims and record.name != self._roster.me:
                self._roster.mark(record.name, ReplicaState.STOPPED)

    def _find(self) -> Iterator[tuple[Path, bytes]]:
        own = self._storage.directory
        for directory in sorted(own.parent.iterdir()):
            if directory != own and (directory / "lock").exists() and not is_in_use(directory):
                files = sorted((each.name, each.stat().st_size) for each in directory.iterdir())
                yield directory, repr(files).encode()

    async def _merge(self, directory: Path) -> None:
        storage = self._storage
        orphan = Storage(directory, storage.families, entropy=self._entropy, now=storage.now)
        try:
            await orphan.load()
            check_stored(storage, orphan)
        except (CorruptData, InvalidConfiguration, OSError) as error:
            _log.warning("the unused replica in %s was not merged: %s", directory, error)
            return
        finally:
            await orphan.close()
        if is_in_use(directory):  # Its node has started meanwhile.
            return
        owner = read_roster(orphan.meta["roster"])[0] if "roster" in orphan.meta else ""
        if any(self._roster.quarantined(owner, name) for name in orphan.logs):
            _log.warning("the replica in %s is quarantined, so it was not merged: start its node", directory)
            return
        for name, log in orphan.logs.items():
            if name in storage.logs and not storage.log(name).seen.dominates(log.seen):
                _log.info("merging %s from the unused replica in %s", describe_log(name), directory)
                await storage.log(name).join(log.table, log.seen)
        storage.receipts.merge(orphan.receipts)
        if "roster" in orphan.meta and not directory.name.startswith(IMPORTED):
            name, records = read_roster(orphan.meta["roster"])
            node = next(each for each in records if each.name == name)
            if node.maps.keys() <= self._roster.shapes.keys():
                await storage.put_meta(f"adopted-id/{directory.name}", node.id.encode())
