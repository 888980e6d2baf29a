"""`Log` on Redis and Valkey. Each partition is a stream, whose entry ids hold the offsets."""

from collections.abc import Sequence
from typing import Any

import msgspec

from coterie._core.engines.common.log import BaseLog
from coterie.engines.api import (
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
from coterie.errors import NotFound, TooLarge

from . import scripts
from .client import RedisClient, Word
from .follower import RedisFollower

_MAX_APPEND_BYTES = 64 * 1024 * 1024
_KEPT_APPENDS = 1024
"""How many of the last appends the server remembers for clients that wait for records."""

_encode = msgspec.msgpack.Encoder().encode


class _Row(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A record as the server sends it; the time is in microseconds."""

    offset: int
    time_us: int
    record: Record


_decode = msgspec.msgpack.Decoder(list[_Row]).decode


class RedisLog(BaseLog):
    """A Log on Redis. Each operation runs as an atomic Lua script."""

    def __init__(self, client: RedisClient, follower: RedisFollower, guarantees: LogGuarantees) -> None:
        super().__init__(guarantees)
        self._client = client
        self._follower = follower
        self._uids: dict[str, bytes] = {}
        """The last known unique id of each topic, which saves `wait` a round trip."""

    async def _create(self, topic: str, partitions: int) -> int:
        return int(await self._client.run(scripts.CREATE, topic, partitions))

    async def topics(self) -> dict[str, int]:
        self._check()
        words: list[bytes] = await self._client.run(scripts.TOPICS)
        pairs = zip(words[::2], words[1::2], strict=True)
        return {name.decode(): int(known.split()[0]) for name, known in pairs}

    async def append(self, topic: str, partition: int, records: Sequence[Record]) -> int:
        validate_records(records, self.guarantees)
        blobs = [_encode(record) for record in records]
        size = sum(map(len, blobs))
        if size > _MAX_APPEND_BYTES:
            raise TooLarge(f"an append must have at most {_MAX_APPEND_BYTES} bytes, got {size}")
        answer = await self._run(scripts.APPEND, topic, partition, _KEPT_APPENDS, *blobs)
        return int(answer[1]) - 1

    async def read(self, topic: str, partition: int, offset: int, *, limit: int = 1000) -> Segment:
        validate_limit(limit)
        offset = clamp_offset(offset)
        answer = await self._run(scripts.READ, topic, partition, offset, limit)
        rows = _decode(answer[1])
        records = tuple([Stored(row.offset, row.record, row.time_us / 1e6) for row in rows])
        if records:
            return Segment(records, records[-1].offset + 1)
        return Segment((), max(offset, int(answer[2])))

    async def wait(self, topic: str, partition: int, offset: int) -> None:
        offset = clamp_offset(offset)
        uid = b""
        validate_partition(topic, partition)
        while True:
            self._check()
            await self._follower.follow()
            # Register the waiter before reading the bounds, so that no later append is missed.
            expected = self._uids.get(topic, b"")
            appended = self._follower.readers.add(expected + b"/%d" % partition)
            try:
                _, first, end, found = await self._run(scripts.BOUNDS, topic, partition)
                if uid and found != uid:
                    raise NotFound(f"the topic {topic!r} was deleted and recreated")
                uid = self._uids[topic] = found
                if int(end) > max(offset, int(first)):
                    return
                if uid == expected:
                    await appended
            finally:
                appended.cancel()

    async def bounds(self, topic: str, partition: int) -> Bounds:
        answer = await self._run(scripts.BOUNDS, topic, partition)
        return Bounds(int(answer[1]), int(answer[2]))

    async def trim(self, topic: str, partition: int, before: int) -> None:
        await self._run(scripts.TRIM, topic, partition, clamp_offset(before))

    async def delete(self, topic: str) -> None:
        self._check()
        validate_partition(topic, 0)
        await self._client.run(scripts.DELETE, topic, _KEPT_APPENDS)

    async def close(self) -> None:
        self._closed = True
        self._follower.readers.wake_all()

    async def _run(self, script: scripts.Script, topic: str, partition: int, *arguments: Word) -> list[Any]:
        """Run a script on a partition. Raises `NotFound` if the partition does not exist."""
        self._check()
        validate_partition(topic, partition)
        answer: list[Any] = await self._client.run(script, topic, partition, *arguments)
        if answer[0] in {b"no topic", b"no partition"}:
            raise no_partition(topic, partition, int(answer[1]) if len(answer) > 1 else 0)
        return answer
