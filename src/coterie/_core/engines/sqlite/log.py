"""The `Log` port on SQLite."""

import asyncio
import sqlite3
from collections.abc import Sequence
from typing import Any

import msgspec

from ...errors import NotFound, TooLarge
from ...ports.log import (
    Bounds,
    LogGuarantees,
    Record,
    Segment,
    Stored,
    clamp_offset,
    no_partition,
    validate_limit,
    validate_partition,
    validate_records,
)
from ..common.log import BaseLog
from .member import WriterCandidate
from .operations import Append, CreateTopic, DeleteTopic, Trim
from .schema import OpenFile, translate_error

_BOUNDS = (
    "SELECT id, partitions, first, next FROM topics"
    " LEFT JOIN bounds ON topic = id AND partition = ? WHERE name = ?"
)
_READ = (
    "SELECT offset, time, record FROM records WHERE topic = (SELECT id FROM topics WHERE name = ?)"
    " AND partition = ? AND offset >= ? ORDER BY offset LIMIT ?"
)
_decode = msgspec.msgpack.Decoder(Record).decode
_MAX_APPEND_BYTES = 128 * 1024 * 1024


class SqliteLog(BaseLog):
    """A `Log` that shares its database file and its writer with the store."""

    def __init__(
        self, member: WriterCandidate, reader: sqlite3.Connection, file: OpenFile, guarantees: LogGuarantees
    ) -> None:
        super().__init__(guarantees)
        self._member = member
        self._path = member.config.path
        self._sql = reader
        self._file = file

    async def _create(self, topic: str, partitions: int) -> int:
        return await self._member.submit(CreateTopic(topic, partitions))

    async def topics(self) -> dict[str, int]:
        self._check()
        return dict(self._rows("SELECT name, partitions FROM topics ORDER BY name", ()))

    async def append(self, topic: str, partition: int, records: Sequence[Record]) -> int:
        validate_records(records, self.guarantees)
        self._check()
        validate_partition(topic, partition)
        size = sum(len(record.value) for record in records)
        if size > _MAX_APPEND_BYTES:
            raise TooLarge(f"an append must have at most {_MAX_APPEND_BYTES} bytes, got {size}")
        return await self._member.submit(Append(topic, partition, tuple(records)))

    async def read(self, topic: str, partition: int, offset: int, *, limit: int = 1000) -> Segment:
        validate_limit(limit)
        self._check()
        offset = clamp_offset(offset)
        validate_partition(topic, partition)
        rows = self._rows(_READ, (topic, partition, offset, limit))
        records = tuple([Stored(at, _decode(blob), time) for at, time, blob in rows])
        if len(records) == limit:
            await asyncio.sleep(0)  # Let other tasks run before the next read.
        if records:
            return Segment(records, records[-1].offset + 1)
        _, bounds = self._bounds(topic, partition)
        return Segment((), max(offset, bounds.first))

    async def wait(self, topic: str, partition: int, offset: int) -> None:
        validate_partition(topic, partition)
        expected = None
        while True:
            self._check()
            # Register before reading the bounds, so that a record appended right after the read is not
            # missed.
            append = self._member.notifier.readers.add((topic, partition))
            try:
                id_, bounds = self._bounds(topic, partition)
                if expected not in {None, id_}:
                    raise NotFound(f"the topic {topic!r} was deleted and recreated")
                expected = id_
                if bounds.next > max(offset, bounds.first):
                    return
                await append
            finally:
                append.cancel()

    async def bounds(self, topic: str, partition: int) -> Bounds:
        self._check()
        return self._bounds(topic, partition)[1]

    async def trim(self, topic: str, partition: int, before: int) -> None:
        self._check()
        validate_partition(topic, partition)
        await self._member.submit(Trim(topic, partition, clamp_offset(before)))

    async def delete(self, topic: str) -> None:
        self._check()
        validate_partition(topic, 0)
        await self._member.submit(DeleteTopic(topic))

    async def close(self) -> None:
        self._closed = True
        self._member.notifier.readers.wake_all()

    def _check(self) -> None:
        super()._check()
        self._file.check_for_read()

    def _rows(self, statement: str, values: tuple[object, ...]) -> list[Any]:
        try:
            return self._sql.execute(statement, values).fetchall()
        except sqlite3.Error as error:
            raise translate_error(error, self._path) from error

    def _bounds(self, topic: str, partition: int) -> tuple[int, Bounds]:
        """Return the id of the topic, and the bounds of its partition."""
        validate_partition(topic, partition)
        rows = self._rows(_BOUNDS, (partition, topic))
        id_, partitions, first, following = rows[0] if rows else (0, 0, 0, 0)
        if partition >= partitions:
            raise no_partition(topic, partition, partitions)
        return id_, Bounds(first, following)
