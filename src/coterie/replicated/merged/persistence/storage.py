"""`Storage`: a node's replicas in memory, and the locked directory that persists them."""

import asyncio
import fcntl
import itertools
import logging
import os
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from pathlib import Path

from coterie._core.codec.hooks import ENCODER
from coterie._core.codec.payloads import PayloadHook
from coterie._core.concurrency.forks import keep_from_children, return_to_children
from coterie._core.concurrency.threads import run_in_own_thread
from coterie._core.ports.entropy import Entropy
from coterie._core.system.paths import make_folder
from coterie.errors import AlreadyExists, CorruptData, InvalidConfiguration, Outcome, Unavailable

from ..state.durable import Durable, SharedDirectory
from .journal import FileJournal, JournalRecord, sync_directory

_log = logging.getLogger("coterie.replication")

META = "="
"""The name prefix of the journal records that hold entries of `Storage.meta`."""


class Storage[D: Durable]:
    """Persists a node's replicas, one for each of `logs`, in a directory with a shared journal.

    The records of other logs stay on disk unread, for the version of the program that declares them.
    """

    def __init__(
        self,
        directory: Path,
        logs: Iterable[str],
        payload_hook: PayloadHook,
        entropy: Entropy,
        make: Callable[[str, SharedDirectory], D],
    ) -> None:
        self.directory: Path = directory
        self.payload_hook: PayloadHook = payload_hook
        self.meta: dict[str, bytes] = {}
        """Small metadata values, such as peer addresses, which are saved on disk but not replicated."""
        self.journal: FileJournal = FileJournal(directory, self._roll_back)
        self._entropy = entropy
        self._undeclared: list[JournalRecord] = []
        self._lock = -1
        self._saving = asyncio.Lock()
        self.logs: Mapping[str, D] = {name: make(name, self) for name in logs}

    def new_writer(self) -> int:
        """Return a writer id that nobody has used. Those from 2**62 up belong to edge nodes."""
        return 2 + int.from_bytes(self._entropy.secret(8)) % (2**62 - 4)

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
                hint="set --data to a writable directory",
            ) from error

    async def _claim(self) -> None:
        self._unlock()
        make_folder(self.directory)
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
                if name == META + "roster":
                    raise CorruptData(
                        "it is from a version that kept eventual and causal maps only on the nodes' disks",
                        hint="save the values with that version (coterie maps scan), move the directory "
                        "away, and put them again",
                    )
                if name.startswith(META):
                    self.meta[name.removeprefix(META)] = record
                elif name in self.logs:
                    self.logs[name].replay(self.payload_hook.decode(record))
                else:
                    self._undeclared.append((name, record))
                work += len(record)
                if work > 32 * 1024:
                    work = 0
                    await asyncio.sleep(0)
        except CorruptData as error:
            hint = "move the directory away. That loses only the changes that it had yet to deliver"
            raise type(error)(
                f"the replica in {self.directory} cannot be read: {error.message}", hint=error.hint or hint
            ) from error
        self._roll_back()

    def append(self, name: str, record: object, publish: Callable[[], None]) -> asyncio.Future[None]:
        """Write a record of the log `name`; see `FileJournal.append`."""
        return self.journal.append(self._encoded(name, record), publish)

    async def put_meta(self, key: str, value: bytes) -> None:
        """Set an entry of `meta` durably."""
        if self.meta.get(key) != value:
            await self.journal.append((META + key, value), partial(self.meta.__setitem__, key, value))

    async def maintain(self) -> None:
        """Rewrite deleted files, probe a failed disk, and checkpoint if due. Call this every few seconds."""
        if self.journal.vanished:
            _log.error("files in %s were deleted: writing them again from memory", self.directory)
            await self._claim()
            await self.save(always=True)
        if self.journal.problem:  # Find out whether the disk works again.
            await self.flush()
        await self.save(always=self.journal.checkpoint_due)

    async def flush(self) -> None:
        """Wait until every record appended so far is on disk."""
        await self.journal.append((META, b""), lambda: None)

    async def save(self, *, always: bool = False) -> None:
        """Write a checkpoint if the journal has missed a change, or if `always`. Raises `Unavailable`."""
        async with self._saving:
            if not always and not any(log.gaps for log in self.logs.values()):
                return
            await self.flush()
            gaps = dict[D, int]()

            def capture() -> Iterator[JournalRecord]:
                gaps.update((log, log.gaps) for log in self.logs.values())
                meta = [(META + key, value) for key, value in self.meta.items()]
                logs = [(name, log.checkpoint()) for name, log in self.logs.items()]
                records = (self._encoded(name, record) for name, records in logs for record in records)
                return itertools.chain(meta, self._undeclared, records)

            try:
                await self.journal.checkpoint(capture)
            except OSError as error:
                message = f"the replica cannot write to {self.directory}: {error.strerror or error}"
                raise Unavailable(message, outcome=Outcome.NOT_APPLIED) from error
            for log, count in gaps.items():
                log.gaps -= count

    async def back_up(self, name: str) -> str:
        """Back up the files to `before-restore`, and return a sentence for the log that says where they are.

        An earlier backup is kept if it has all data of the log `name`, since the current files may already
        lack what other logs lost in the same restore.
        """
        target = self.directory / "before-restore"
        async with self._saving:
            if not self.logs[name].is_backed_up:
                try:
                    await run_in_own_thread(_copy_files, self.directory, target)
                except OSError as error:
                    return f"Its former files could not be kept: {error}"
                for log in self.logs.values():
                    log.is_backed_up = True
        return f"Its former files are in {target}"

    def _encoded(self, name: str, record: object) -> JournalRecord:
        return name, self.payload_hook.encode(ENCODER.encode(record))

    def _roll_back(self) -> None:
        for log in self.logs.values():
            log.roll_back()

    async def close(self) -> None:
        """Finish the writes in flight, and unlock the directory. Idempotent."""
        await self.journal.close()
        self._unlock()

    def _unlock(self) -> None:
        if self._lock >= 0:
            return_to_children(self._lock)
            os.close(self._lock)
            self._lock = -1


def _copy_files(source: Path, target: Path) -> None:
    target.mkdir(0o700, exist_ok=True)
    for file in target.iterdir():
        file.unlink()
    for file in source.iterdir():
        if file.suffix in {".journal", ".checkpoint"}:
            (target / file.name).write_bytes(file.read_bytes())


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
