"""`Storage`: the logs of one replica, in memory and in a directory that only this process writes to."""

from __future__ import annotations

import asyncio
import fcntl
import itertools
import logging
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path

from ...errors import AlreadyExists, CorruptData, CoterieError, InvalidConfiguration, Unavailable
from ...ports import Entropy
from ...ports.codec import ENCODER
from ...ports.codec.encryption import EncryptionKeys, MissingKey, key_id
from ...ports.forks import keep_from_children, return_to_children
from .journal import Journal, JournalRecord, sync_directory
from .log import ReplicaLog
from .receipts import Receipts
from .roster import Roster, describe_log

__all__ = ["Storage", "family_of", "is_in_use"]

_log = logging.getLogger("coterie.replication")

MAX_HISTORY_BYTES = 64 * 1024 * 1024
_RECEIPTS = "=receipts"
_META = "="
"""Records whose name starts with this hold an entry of `meta`."""


def family_of(log: str) -> str:
    """Return the name of a log without the number of its partition."""
    return log.partition("#")[0]


class Storage:
    """Holds the logs of the `families`, each of which has the keys that encrypt its records, or None.

    The records of other families stay on the disk unread, for the version of the program that declares them.
    """

    def __init__(
        self,
        directory: Path,
        families: Mapping[str, EncryptionKeys | None],
        *,
        entropy: Entropy,
        now: Callable[[], float],
    ) -> None:
        self.directory: Path = directory
        self.families: Mapping[str, EncryptionKeys | None] = families
        self.now: Callable[[], float] = now
        """Returns the time for a write, in seconds since 1970."""
        self.on_write: Callable[[], None] = lambda: None
        """Is called when a write of this node has become durable."""
        self.logs: dict[str, ReplicaLog] = {}
        self.meta: dict[str, bytes] = {}
        """Small values that belong to this replica alone."""
        self.receipts: Receipts = Receipts()
        self.bulk: asyncio.Lock = asyncio.Lock()
        """Joins and checkpoints run one at a time."""
        self.journal: Journal = Journal(directory, self._roll_back)
        self._entropy = entropy
        self._undeclared: list[JournalRecord] = []
        self.key_ids: set[tuple[str, bytes]] = set()
        """The encryption keys that the files need, each with its family."""
        self._lock = -1
        self._saved_roster = -1  # Its revision.

    def new_writer(self) -> int:
        """Return a writer id that nobody has used. Those from 2**62 up belong to edge nodes."""
        return 1 + int.from_bytes(self._entropy.secret(8)) % (2**62 - 1)

    def log(self, name: str) -> ReplicaLog:
        """Return the log of this name, which is empty at first."""
        log = self.logs.get(name)
        if log is None:
            log = self.logs[name] = ReplicaLog(name, self)
        return log

    async def open(self) -> None:
        """Lock the directory and load it. Raises `AlreadyExists`, `CorruptData` or `InvalidConfiguration`."""
        try:
            await self._claim()
            await self.load()
            self.journal.open()
        except BlockingIOError:
            raise AlreadyExists(
                f"another node is using the replica in {self.directory}",
                hint="stop the other node, or give this one another name: --name",
            ) from None
        except OSError as error:
            raise InvalidConfiguration(
                f"eventual and causal maps cannot be kept in {self.directory}: {error.strerror or error}",
                hint="set --data to a writable directory that outlives the process",
            ) from error

    async def _claim(self) -> None:
        self._unlock()
        self.directory.mkdir(0o700, parents=True, exist_ok=True)
        try:
            self._lock = _lock(self.directory)
        except BlockingIOError:  # Perhaps a neighbour is only checking whether it is in use.
            await asyncio.sleep(0.05)
            self._lock = _lock(self.directory)
        keep_from_children(self._lock)
        for parent in self.directory.parents[:2]:
            sync_directory(parent)

    async def load(self) -> None:
        """Read the directory without changing it. Raises `CorruptData` and `OSError`."""
        work = 0
        try:
            for name, record in self.journal.read():
                if name == _RECEIPTS:
                    self.receipts.load(record)
                elif name.startswith(_META):
                    self.meta[name.removeprefix(_META)] = record
                elif family_of(name) in self.families:
                    await self.log(name).replay(self._decrypted(name, record))
                else:
                    self._undeclared.append((name, record))
                work += len(record)
                if work > 32 * 1024:
                    work = 0
                    await asyncio.sleep(0)
        except CorruptData as error:
            hint = (
                "move the directory away, or restore it from a backup: the node gets the rest from its peers"
            )
            raise type(error)(
                f"the replica in {self.directory} cannot be read: {error.message}", hint=error.hint or hint
            ) from error
        self._roll_back()

    def append(self, name: str, record: bytes, publish: Callable[[], None]) -> asyncio.Future[None]:
        """Write a record of the log `name`; see `Journal.append`."""
        return self.journal.append(self._encrypted(name, record), publish)

    async def put_meta(self, key: str, value: bytes) -> None:
        """Set an entry of `meta` durably."""
        if self.meta.get(key) != value:
            await self.journal.append((_META + key, value), partial(self.meta.__setitem__, key, value))

    async def save_roster(self, roster: Roster) -> None:
        """Return once the latest `roster` is on disk, or the disk has failed: the node still serves reads."""
        with suppress(CoterieError):
            while self._saved_roster != (revision := roster.revision) and roster.me in roster.records:
                saved = ENCODER.encode((roster.me, list(roster.records.values())))
                await self.put_meta("roster", saved)
                self._saved_roster = revision

    def limit_history(self) -> None:
        """Drop the oldest changes if they take too much memory. A peer that lacks them gets the state."""
        total = sum(log.history.size for log in self.logs.values())
        if total > MAX_HISTORY_BYTES:
            for log in self.logs.values():
                log.history.shrink(log.history.size * MAX_HISTORY_BYTES // total)

    @property
    def needs_old_keys(self) -> bool:
        """Whether the files hold records that the current encryption key has not encrypted."""
        return any((keys := self.families[family]) and keys.current() != id_ for family, id_ in self.key_ids)

    async def maintain(self) -> None:
        """Keep the files complete and within their bounds. Call it every second or so."""
        if self.journal.vanished:
            _log.error("files in %s were deleted: writing them again from memory", self.directory)
            await self._claim()
            await self.checkpoint()
        if self.journal.problem:  # Find out whether the disk works again.
            await self.flush()
        if self.journal.checkpoint_due or self.needs_old_keys:
            await self.checkpoint()

    async def flush(self) -> None:
        """Return once all that was appended is durable."""
        await self.journal.append((_META, b""), lambda: None)

    async def checkpoint(self) -> None:
        """Rewrite the files, so that they hold only the current state. Raises `Unavailable`."""
        async with self.bulk:
            current = {(family, keys.current() if keys else b"") for family, keys in self.families.items()}
            replaced = self.key_ids - current
            await self.flush()  # The last record of a cancelled join must not part from its rows.
            try:
                await self.journal.checkpoint(self.capture)
            except OSError as error:
                raise Unavailable(f"no checkpoint can be written to {self.directory}: {error}") from error
            self.key_ids -= replaced

    def capture(self) -> Iterator[JournalRecord]:
        """Return records that restore the state of this moment."""
        meta = [(_META + key, value) for key, value in self.meta.items()]
        meta.append((_RECEIPTS, b"".join(self.receipts)))
        logs = [(name, log.checkpoint()) for name, log in self.logs.items() if log.seen]
        records = (self._encrypted(name, record) for name, records in logs for record in records)
        return itertools.chain(meta, self._undeclared, records)

    def _encrypted(self, name: str, record: bytes) -> JournalRecord:
        if keys := self.families[family := family_of(name)]:
            record = keys.encrypt(record, f"replica/{family}", name, self._entropy.secret)
        self.key_ids.add((family, key_id(record)))
        return name, record

    def _decrypted(self, name: str, record: bytes) -> bytes:
        family = family_of(name)
        self.key_ids.add((family, key_id(record)))
        if keys := self.families[family]:
            return keys.decrypt(record, f"replica/{family}", name)
        if key_id(record):
            raise MissingKey(
                f"the data of {describe_log(family)} is encrypted", hint="declare the map with encrypt="
            )
        return record

    def _roll_back(self) -> None:
        for log in self.logs.values():
            log.roll_back()

    async def close(self) -> None:
        """Finish the writes that are under way, and unlock the directory. Idempotent."""
        await self.journal.close()
        self._unlock()

    def _unlock(self) -> None:
        if self._lock >= 0:
            return_to_children(self._lock)
            os.close(self._lock)
            self._lock = -1


def _lock(directory: Path) -> int:
    descriptor = os.open(directory / "lock", os.O_RDWR | os.O_CREAT, 0o600)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        os.close(descriptor)
        raise
    return descriptor


def is_in_use(directory: Path) -> bool:
    """Return whether a running node has locked the replica in `directory`."""
    try:
        os.close(_lock(directory))
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False
