"""Backups of eventual and causal maps. A backup is one more replica, so to restore it is to merge it."""

from __future__ import annotations

import shutil
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from ...errors import Conflict, CorruptData
from ...kernel import Declarations
from ...ports import Entropy
from ...ports.codec.encryption import key_id
from ..crdt import VersionVector
from .block import ReplicationBlock, families_of
from .directories import IMPORTED
from .history import Numbers
from .journal import Journal, JournalRecord, sync_directory
from .maps import MergedMap
from .roster import CAUSAL, ReplicaState, Roster, read_roster
from .schema import check_layout, check_stored, check_types, incompatible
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

    def __init__(self, storage: Storage, maps: Mapping[str, MergedMap[Any]], entropy: Entropy) -> None:
        self._maps = maps
        self._storage = storage
        self._entropy = entropy

    def __len__(self) -> int:
        tables = (
            (name, self._storage.log(log).table) for name, each in self._maps.items() for log in each.logs
        )
        return sum(1 for name, table in tables for _ in table.items(f"{name}/"))

    def lacks(self, log: str, seen: Numbers) -> bool:
        """Return whether the app declares `log`, and `seen` covers changes that are not here."""
        declared = any(log in each.logs for each in self._maps.values())
        return declared and not self._storage.log(log).seen.dominates(seen)

    def check_layouts(self, roster: Roster) -> None:
        """Raise `InvalidConfiguration` if a node keeps a map in other logs, which the backup would miss."""
        for node in roster.records.values():
            if node.state < ReplicaState.STOPPED:
                check_layout(self._maps, node, f"the node {node.name}")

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
                if "roster" in other.meta:
                    owner, nodes = read_roster(other.meta["roster"])
                    check_layout(
                        self._maps, next(each for each in nodes if each.name == owner), str(directory)
                    )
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

    def records(self) -> Iterator[JournalRecord]:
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
    app: Declarations, entropy: Entropy, records: Iterable[JournalRecord] = ()
) -> AsyncIterator[Backup]:
    """Open a backup of the maps that `app` declares, which holds `records` at first.

    A map that had another consistency or partitioning in `records` is converted to the declared one.
    """
    maps = app.declared(MergedMap)
    families = families_of(maps.values())

    def noted(record: JournalRecord) -> JournalRecord:
        """Also load the logs that the maps had before."""
        family = family_of(record[0])
        if family not in families:
            candidates = [each for name, each in maps.items() if family in {name, CAUSAL}]
            keys = next((each.encrypt for each in candidates if each.encrypt), None)
            if candidates and (keys or not key_id(record[1])):
                families[family] = keys if key_id(record[1]) else None
        return record

    with TemporaryDirectory(prefix="coterie-") as folder:
        directory = await install(Path(folder), "backup", map(noted, records))
        storage = Storage(directory, families, entropy=entropy, now=float)
        try:
            await storage.open()
            for each in maps.values():
                _convert(storage, each)
            for name in storage.logs.keys() - {log for each in maps.values() for log in each.logs}:
                del storage.logs[name]
            await check_types(maps, storage, Roster(), ())
            yield Backup(storage, maps, entropy)
        finally:
            await storage.close()


def _convert(storage: Storage, mapping: MergedMap[Any]) -> None:
    """Copy the keys of a map to the logs that it declares, with their dots and the version vectors.

    A map that leaves the causal log keeps an unused copy there. Without it, a node of the old version that
    merged this backup would conclude that the keys were deleted.
    """
    prefix = f"{mapping.name}/"
    sources = [log for name, log in storage.logs.items() if family_of(name) == mapping.name]
    if not sources and any(storage.log(CAUSAL).table.items(prefix)):
        sources = [storage.log(CAUSAL)]
    if not sources or any(log.name in mapping.logs for log in sources):
        return
    if (
        (keys := mapping.encrypt)
        and not keys.accept_plaintext
        and not storage.families[family_of(sources[0].name)]
    ):
        raise CorruptData(
            f"the map {mapping.name!r} is not encrypted in the backup",
            hint="it may be forged; to read older data, use EncryptionKeys(..., accept_plaintext=True)",
        )
    for target in map(storage.log, mapping.logs):
        for key, _ in target.table.items(prefix):  # The unused copy from an earlier conversion.
            target.table.set_packed(key, None)
        for source in sources:
            target.seen.join(source.seen)
    for source in sources:
        for key, packed in source.table.items(prefix):
            storage.log(mapping.log_name(key)).table.set_packed(key, packed)


async def install(root: Path, name: str, records: Iterable[JournalRecord]) -> Path:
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
