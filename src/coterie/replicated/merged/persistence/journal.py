"""`FileJournal`: the write-ahead log of a replica, with group commit and checkpoints.

`7.checkpoint` holds all that was written before `7.journal` began. Both are sequences of frames. A frame is
the length and the CRC-32 of its body, a CRC-32 of those two, and the body: a list of records in MessagePack.
"""

import asyncio
import os
import struct
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from zlib import crc32

import msgspec

from coterie._core.codec.records import record_decoder
from coterie._core.concurrency.threads import run_in_own_thread
from coterie.errors import CorruptData, Outcome, Overloaded, Unavailable

JournalRecord = tuple[str, bytes]
"""A journal record: the name of the log or metadata entry that it belongs to, and its encoded body."""

MAX_PENDING_BYTES = 64 * 1024 * 1024
MIN_CHECKPOINT_BYTES = 4 * 1024 * 1024
_HEADER = struct.Struct("<III")
_decode = record_decoder(list[JournalRecord], "a frame of a replica's journal")


class FileJournal:
    """Appends records to the files in `directory`. Records that arrive during one sync share the next.

    If a write fails, all records that are not durable yet fail with it, and `roll_back` is called.
    """

    def __init__(self, directory: Path, roll_back: Callable[[], None]) -> None:
        self.directory: Path = directory
        self.problem: str = ""
        """Why the last write failed; empty if it succeeded."""
        self._roll_back = roll_back
        self._first = 0
        self._generation = 0
        self._end = 0
        self._checkpoint_bytes = 0
        self._descriptor = -1
        self._torn = False
        self._closed = False
        self._pending: list[tuple[JournalRecord, Callable[[], None], asyncio.Future[None]]] = []
        self._pending_bytes = 0
        self._flusher: asyncio.Task[None] | None = None
        self._writing = asyncio.Lock()
        # Not the loop's executor: slow functions of the program must not delay commits.
        self._thread = ThreadPoolExecutor(1, "coterie-journal")

    @property
    def size(self) -> int:
        """How many bytes the files take."""
        return self._checkpoint_bytes + self._end

    @property
    def checkpoint_due(self) -> bool:
        """Whether the journal has outgrown the last checkpoint."""
        return self._end > max(MIN_CHECKPOINT_BYTES, self._checkpoint_bytes)

    @property
    def vanished(self) -> bool:
        """Whether somebody has deleted a file that the next start needs."""
        needed = [self._path(each, "journal") for each in range(self._first, self._generation + 1)]
        if self._first:
            needed.append(self._path(self._first, "checkpoint"))
        return not all(path.exists() for path in needed)

    def read(self) -> Iterator[JournalRecord]:
        """Yield all records, without changing a file. It blocks. Raises `CorruptData` and `OSError`."""
        first = self._first = self._generation = max(self._generations("checkpoint"), default=0)
        journals = self._generations("journal")
        if first:
            yield from self._read(self._path(first, "checkpoint"), last=False)
            self._checkpoint_bytes = self._end
        if first or journals:
            self._generation = max([first, *journals])
            for generation in range(first, self._generation + 1):
                yield from self._read(self._path(generation, "journal"), last=generation == self._generation)

    def _read(self, path: Path, *, last: bool) -> Iterator[JournalRecord]:
        """Yield the records of a file. Only the `last` one may end with a write that a crash interrupted."""
        if not path.exists():
            raise CorruptData(f"{path.name} is missing")
        self._end = 0
        complete = path.suffix == ".journal"
        with path.open("rb") as file:
            while header := file.read(_HEADER.size):
                length, checksum, guard = _HEADER.unpack(header.ljust(_HEADER.size, b"\0"))
                body = file.read(length) if guard == crc32(header[:8]) else b""
                if not body or crc32(body) != checksum:
                    complete = last and not file.read().strip(b"\0")
                    break
                records = _decode(body)
                yield from records
                complete = complete or not records  # A checkpoint ends with an empty frame.
                self._end += len(header) + length
        if not complete:
            raise CorruptData(f"{path.name} is damaged at byte {self._end}")

    def open(self) -> None:
        """Open the journal for appending after the last valid record that `read` found. This blocks."""
        self._switch(self._generation, self._end)
        self._truncate()

    def append(self, record: JournalRecord, publish: Callable[[], None]) -> asyncio.Future[None]:
        """Queue a record. Once it is durable, `publish` is called, even if nobody waits any more."""
        if self._closed:
            raise Unavailable("the replica has stopped", outcome=Outcome.NOT_APPLIED)
        if self._pending_bytes > MAX_PENDING_BYTES:
            raise Overloaded(f"too many writes are waiting for the disk at {self.directory}")
        durable: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._pending.append((record, publish, durable))
        self._pending_bytes += len(record[1])
        if self._flusher is None or self._flusher.done():
            self._flusher = asyncio.create_task(self._flush_all(), name="coterie-journal")
        return durable

    async def _flush_all(self) -> None:
        while self._pending:
            async with self._writing:
                await self._flush()

    async def _flush(self) -> None:
        batch = self._pending
        self._pending = []
        self._pending_bytes = 0
        try:
            await self._in_thread(self._write, _frame([record for record, _, _ in batch]))
        except OSError as error:
            self.problem = f"the replica cannot write to {self.directory}: {error.strerror or error}"
            batch = batch + self._pending
            self._pending = []
            self._pending_bytes = 0
            self._roll_back()
            outcome = Outcome.UNKNOWN if self._torn else Outcome.NOT_APPLIED
            hint = "free some space or repair the disk; the node recovers without a restart"
            for _, _, durable in batch:
                if not durable.done():
                    durable.set_exception(Unavailable(self.problem, hint=hint, outcome=outcome))
            return
        self.problem = ""
        for _, publish, durable in batch:
            publish()
            if not durable.done():
                durable.set_result(None)

    def _write(self, frame: bytes) -> None:
        try:
            if self._torn:
                self._truncate()
            written = 0
            while written < len(frame):
                written += os.pwrite(self._descriptor, frame[written:], self._end + written)
            os.fsync(self._descriptor)
        except OSError:
            self._torn = True
            with suppress(OSError):
                self._truncate()
            raise
        self._end += written

    def _truncate(self) -> None:
        """Truncate the journal to its last complete frame, which removes a torn write."""
        os.ftruncate(self._descriptor, self._end)
        os.fsync(self._descriptor)
        self._torn = False

    def _switch(self, generation: int, end: int = 0) -> None:
        if self._torn:
            self._truncate()
        former = self._descriptor
        self._descriptor = os.open(self._path(generation, "journal"), os.O_RDWR | os.O_CREAT, 0o600)
        self._generation = generation
        self._end = end
        if former >= 0:
            os.close(former)
        sync_directory(self.directory)

    async def checkpoint(self, capture: Callable[[], Iterable[JournalRecord]]) -> None:
        """Replace the files by a checkpoint, while appends continue. Raises `OSError`.

        `capture` takes a snapshot of the published state, and may encode its records lazily.
        """
        async with self._writing:
            await self._in_thread(self._switch, self._generation + 1)
            records = capture()
        temporary = self.directory / "checkpoint.tmp"
        try:
            with temporary.open("wb") as file:
                for record in records:
                    await run_in_own_thread(file.write, _frame([record]))
                file.write(_frame([]))
                file.flush()
                await run_in_own_thread(os.fsync, file.fileno())
                self._checkpoint_bytes = file.tell()
            temporary.replace(self._path(self._generation, "checkpoint"))
            self._first = self._generation
        finally:
            temporary.unlink(missing_ok=True)
        await self._in_thread(self._delete_older)

    def _delete_older(self) -> None:
        sync_directory(self.directory)
        for kind in ("checkpoint", "journal"):
            for generation in self._generations(kind):
                if generation < self._generation:
                    self._path(generation, kind).unlink()

    async def close(self) -> None:
        """Finish the writes in flight, and refuse further ones. Idempotent."""
        if not self._closed:
            self._closed = True
            if self._flusher is not None:
                await asyncio.wait([self._flusher])
            await self._in_thread(self._seal)
            self._thread.shutdown()

    def _seal(self) -> None:
        if self._descriptor >= 0:
            with suppress(OSError):  # With this frame, damage to the last record cannot look like a crash.
                self._write(_frame([]))
            os.close(self._descriptor)

    def _in_thread(self, function: Callable[..., None], *arguments: object) -> asyncio.Future[None]:
        return asyncio.get_running_loop().run_in_executor(self._thread, function, *arguments)

    def _path(self, generation: int, kind: str) -> Path:
        return self.directory / f"{generation}.{kind}"

    def _generations(self, kind: str) -> list[int]:
        paths = self.directory.iterdir()
        return sorted(int(each.stem) for each in paths if each.suffix == f".{kind}" and each.stem.isdigit())


def _frame(records: list[JournalRecord]) -> bytes:
    body = msgspec.msgpack.encode(records)
    header = struct.pack("<II", len(body), crc32(body))
    return header + struct.pack("<I", crc32(header)) + body


def sync_directory(directory: Path) -> None:
    """Fsync a directory, so that files created or renamed in it survive a crash."""
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
