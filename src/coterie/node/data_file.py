"""The file that an app's data is exported to: a JSON object a line.

The first line says whose data it is, the last one how much there is, with a checksum of all lines before.
Between are the entries in the order of their keys, then the partitions of topics, each with its records.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import BinaryIO, TypeAlias

import msgspec

from ..errors import AlreadyExists, CorruptData, NotFound
from ..ports.log import Stored

__all__ = ["DataFile", "End", "Item", "Partition", "Writer", "check_new", "differences"]

_FORMAT = 1


class _Head(msgspec.Struct, frozen=True, tag_field="is", tag="data"):
    format: int
    app: str


class Item(msgspec.Struct, frozen=True, omit_defaults=True, tag_field="is", tag="entry"):
    """An entry of the Store. If `kept_s` is not 0, it vanishes this many seconds after it was imported."""

    key: str
    value: bytes
    kept_s: int = 0


class Partition(msgspec.Struct, frozen=True, tag_field="is", tag="partition"):
    """A partition of a topic that has `partitions` of them. Its records follow."""

    topic: str
    partition: int
    partitions: int
    next: int
    """The smallest offset that a further record could get."""

    @property
    def name(self) -> tuple[str, int]:
        """What a `Log` calls it."""
        return self.topic, self.partition


class _RecordLine(msgspec.Struct, frozen=True, tag_field="is", tag="record"):
    record: Stored


class End(msgspec.Struct, frozen=True, tag_field="is", tag="end"):
    """The last line. `version` is the last one that the engine had given out."""

    entries: int
    records: int
    version: int
    checksum: str = ""


_Line: TypeAlias = _Head | Item | Partition | _RecordLine | End
_encode = msgspec.json.Encoder().encode
_decode = msgspec.json.Decoder(_Line).decode


def _end(entries: int, records: int, version: int, digest: hashlib.blake2b) -> End:
    """Return the last line of a file whose other lines have this digest."""
    digest = digest.copy()
    digest.update(_encode((entries, records, version)))
    return End(entries, records, version, digest.hexdigest())


class DataFile:
    """A file that was exported. Raises `CorruptData` if it is damaged, and `NotFound` if there is none."""

    def __init__(self, path: Path, app: str) -> None:
        self._path = path
        if not path.is_file():
            raise NotFound(f"there is no file {path}")
        self.end: End = self._check(app)

    def _check(self, app: str) -> End:
        """Read everything once, so that nothing of a damaged file is used."""
        digest, entries, records = hashlib.blake2b(digest_size=16), 0, 0
        with self._path.open("rb") as file:
            for number, text in enumerate(file, 1):
                line = self._line(number, text)
                if isinstance(line, _Head):
                    if line.format != _FORMAT:
                        raise self._damaged(f"it has format {line.format}; this Coterie reads {_FORMAT}")
                    if line.app != app:
                        raise CorruptData(
                            f"{self._path} has the data of the app {line.app!r}, not of {app!r}"
                        )
                elif number == 1:
                    raise self._damaged("it does not begin as an export does")
                elif isinstance(line, End):
                    if line != _end(entries, records, line.version, digest):
                        raise self._damaged(f"its checksum does not match its {number - 1} lines")
                    if file.read(1):
                        raise self._damaged(f"something follows its last line, number {number}")
                    return line
                entries += isinstance(line, Item)
                records += isinstance(line, _RecordLine)
                digest.update(text)
        raise self._damaged("its end is missing")

    def _line(self, number: int, text: bytes) -> _Line:
        try:
            line: _Line = _decode(text)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise self._damaged(f"line {number} cannot be read: {error}") from error
        return line

    def _damaged(self, why: str) -> CorruptData:
        return CorruptData(f"{self._path} is damaged: {why}", hint="nothing was changed; take another copy")

    def _lines(self) -> Iterator[_Line]:
        with self._path.open("rb") as file:
            for number, text in enumerate(file, 1):
                yield self._line(number, text)

    async def entries(self) -> AsyncIterator[Item]:
        """Yield all entries, in the order of their keys."""
        for line in self._lines():
            if isinstance(line, Item):
                yield line

    async def records(self) -> AsyncIterator[Partition | Stored]:
        """Yield each partition, followed by its records."""
        for line in self._lines():
            if isinstance(line, Partition):
                yield line
            elif isinstance(line, _RecordLine):
                yield line.record

    async def is_used(self) -> bool:
        """Return whether nodes may change the data."""
        return False

    async def version(self) -> int:
        """Return a version that no entry exceeds."""
        return self.end.version


class Writer:
    """Writes a file at `path`. If there is an unfinished one, it continues after the last of its entries."""

    def __init__(self, path: Path, app: str) -> None:
        self.last_key: str = ""
        """The last key that the file has already."""
        self.entries: int = 0
        self.records: int = 0
        self._digest = hashlib.blake2b(digest_size=16)
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
        os.fchmod(descriptor, 0o600)  # Another user may have made the file. Then this raises an error.
        self._file: BinaryIO = os.fdopen(descriptor, "r+b")
        if not self._resume(app):
            self._file.seek(0)
            self._write(_Head(_FORMAT, app))
        self._file.truncate()

    def _resume(self, app: str) -> bool:
        """Read the entries that the file has, and stop behind them; return whether it is of this app."""
        if self._file.readline() != (head := _encode(_Head(_FORMAT, app)) + b"\n"):
            return False
        self._digest.update(head)
        while True:
            at = self._file.tell()
            text = self._file.readline()
            try:
                line = _decode(text) if text.endswith(b"\n") else None
            except (msgspec.DecodeError, UnicodeDecodeError):
                line = None
            if not isinstance(line, Item):
                self._file.seek(at)
                return True
            self.last_key = line.key
            self.entries += 1
            self._digest.update(text)

    def _write(self, line: _Line) -> None:
        text = _encode(line) + b"\n"
        self._digest.update(text)
        self._file.write(text)

    def add(self, line: Item | Partition | Stored) -> None:
        """Write an entry, a partition or one of its records."""
        self.entries += isinstance(line, Item)
        if isinstance(line, Stored):
            self.records += 1
            self._write(_RecordLine(line))
        else:
            self._write(line)

    def finish(self, version: int) -> None:
        """Write the last line, and return when the file is on the disk."""
        self._write(_end(self.entries, self.records, version, self._digest))
        self._file.flush()
        os.fsync(self._file.fileno())

    def close(self) -> None:
        """Close the file, finished or not. Idempotent."""
        self._file.close()


def check_new(path: Path) -> None:
    """Raise `AlreadyExists` if there is a file at `path`."""
    if path.exists():
        raise AlreadyExists(f"there is a file {path} already", hint="name another one, or delete it")


async def differences(
    wanted: AsyncIterator[Item], there: AsyncIterator[Item]
) -> AsyncIterator[tuple[Item | None, Item | None]]:
    """Yield what is wanted and not there, or there with another value, and what is there and not wanted."""
    one, other = await anext(wanted, None), await anext(there, None)
    while one is not None or other is not None:
        if other is None or (one is not None and one.key < other.key):
            yield one, None
            one = await anext(wanted, None)
        elif one is None or other.key < one.key:
            yield None, other
            other = await anext(there, None)
        else:
            if (one.value, one.kept_s > 0) != (other.value, other.kept_s > 0):
                yield one, other
            one, other = await anext(wanted, None), await anext(there, None)
