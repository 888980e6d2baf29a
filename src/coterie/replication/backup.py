"""Backups of eventual and causal maps. A backup is one more replica, so to restore it is to merge it."""

from __future__ import annotations

import shutil
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from ..crdt import VersionVector
from ..errors import Conflict
from ..ports import Entropy
from ..runtime import Declarations
from .block import ReplicationBlock, families_of, read_roster
from .directories import IMPORTED
from .history import Numbers
from .journal import Journal, Record, sync_directory
from .maps import MergedMap
from .roster import Roster
from .schema import check_stored, check_types, incompatible
from .storage import Storage, family_of, is_in_use
from .table import Table, add_rows

__all__ = ["Backup", "install", "new_backup", "replicas_in", "roster_in"]

_TIMEOUT_S = 20.0


def replicas_in(root: Path) -> list[Path]:
    """Return the directories of the replicas in `root`."""
    return sorted(lock.parent for lock in root.glob("*/lock"))


def roster_in(root: Path) -> tuple[Roster, set[str]]:
    """Return the nodes that the replicas in `root` know of, and the names of those that they belong to."""
    roster, names = Roster(), set[str]()
    for directory in replicas_in(root):
        for name, record in Journal(directory, lambda: None).read():
            if name == "=roster":
                owner, records = read_roster(record)
                roster.merge(records)
                names.add(owner)
    return roster, names


class Backup:
    """A temporary replica into which others are merged. Encrypted maps stay encrypted in its files."""

    def __init__(self, storage: Storage, entropy: Entropy) -> None:
        self._storage = storage
        self._entropy = entropy

    def __len__(self) -> int:
        return sum(len(log.table) for log in self._storage.logs.values())

    def lacks(self, log: str, seen: Numbers) -> bool:
        """Return whether the app declares `log`, and `seen` covers changes that are not here."""
        return family_of(log) in self._storage.families and not self._storage.log(log).seen.dominates(seen)

    async def add_directories(self, root: Path) -> None:
        """Merge the replicas in `root`. Raises `Conflict` if a node uses one, and `CorruptData`."""
        own = self._storage
        for directory in replicas_in(root):
            if is_in_use(directory):
                hint = "stop it; `coterie maps backup` saves these maps while nodes run"
                raise Conflict(f"a node is using {directory}", hint=hint)
            other = Storage(directory, own.families, entropy=self._entropy, now=own.now)
            try:
                await other.load()
                check_stored(own, other)
            finally:
                await other.close()
            for name, log in other.logs.items():
                if self.lacks(name, log.seen):
                    await own.log(name).join(log.table, log.seen)

    async def add_node(self, block: ReplicationBlock, name: str, log: str) -> None:
        """Merge a snapshot of one log of a running node. Raises `Unavailable`."""
        node = block.roster.records[name]
        if mapping := block.roster.mismatched(node, log):
            raise incompatible(mapping, f"the node {name}", block.roster.mismatches[name, mapping])
        table, token, begin = Table(), self._entropy.identifier(), log
        while True:
            chunk, seen = await block.messenger.ask(
                node, "snapshot", (token, begin), tuple[bytes, Numbers], _TIMEOUT_S
            )
            if not chunk:
                return await self._storage.log(log).join(table, VersionVector(seen))
            add_rows(table, chunk)
            begin = ""

    def records(self) -> Iterator[Record]:
        """Yield what `install` takes."""
        return self._storage.capture()

    def difference(self, other: Backup) -> tuple[int, int]:
        """Return how many of these keys `other` lacks or has otherwise, and how many only it has."""
        differing = extra = 0
        for name in self._storage.logs.keys() | other._storage.logs.keys():
            ours, theirs = self._storage.log(name).table, other._storage.log(name).table
            differing += sum(theirs.get(key) != packed for key, packed in ours.items())
            extra += sum(ours.get(key) is None for key, _ in theirs.items())
        return differing, extra


@asynccontextmanager
async def new_backup(
    app: Declarations, entropy: Entropy, records: Iterable[Record] = ()
) -> AsyncIterator[Backup]:
    """Open a backup of the maps that `app` declares, which holds `records` at first."""
    with TemporaryDirectory(prefix="coterie-") as folder:
        directory = await install(Path(folder), "backup", records)
        storage = Storage(
            directory, families_of(app.declared(MergedMap).values()), entropy=entropy, now=float
        )
        try:
            await storage.open()
            await check_types(app.declared(MergedMap), storage, Roster(), ())
            yield Backup(storage, entropy)
        finally:
            await storage.close()


async def install(root: Path, name: str, records: Iterable[Record]) -> Path:
    """Write a replica into `root`, where nodes find and merge it, and return its directory. Idempotent."""
    directory = root / f"{IMPORTED}{name}"
    if directory not in replicas_in(root):
        shutil.rmtree(directory, ignore_errors=True)  # What an interrupted import has left.
        directory.mkdir(0o700, parents=True)
        journal = Journal(directory, lambda: None)
        try:
            await journal.checkpoint(lambda: records)
        finally:
            await journal.close()
        (directory / "lock").touch(0o600)  # Nodes ignore the directory until it has this file.
        for each in (directory, root, root.parent):
            sync_directory(each)
    return directory
