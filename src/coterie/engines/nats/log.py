"""`Log` on NATS: one stream a partition.

The store has the topics, and the offset up to which each partition was trimmed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import NamedTuple

import msgspec

from ...errors import Conflict, NotFound
from ...ports.entropy import Entropy
from ...ports.log import (
    Bounds,
    LogGuarantees,
    Record,
    Segment,
    clamp_offset,
    no_partition,
    validate_limit,
    validate_partition,
    validate_records,
)
from ...ports.store import ABSENT, Check, Commit, Put
from ...ports.usage import Usage, queues_of
from ..common.log import BaseLog
from .jetstream import NO_STREAM, ApiError, JetStream
from .notifications import Notifications, republish
from .partition import SPAN, PartitionStream
from .store import NatsStore

__all__ = ["NatsLog"]

_TOPICS = "\0topic/"
_TRIMS = "\0trim/"

_encode = msgspec.msgpack.Encoder().encode
_decode_topic = msgspec.msgpack.Decoder(tuple[str, int]).decode
_decode_trim = msgspec.msgpack.Decoder(int).decode


class _Topic(NamedTuple):
    uid: str
    partitions: int
    version: int


class NatsLog(BaseLog):
    """Topics, each with one stream a partition."""

    def __init__(
        self,
        jetstream: JetStream,
        store: NatsStore,
        guarantees: LogGuarantees,
        *,
        replicas: int,
        entropy: Entropy,
    ) -> None:
        super().__init__(guarantees)
        self._jetstream = jetstream
        self._store = store
        self._replicas = replicas
        self._entropy = entropy
        self._topics: dict[str, _Topic] = {}
        """Topics that this client has seen. Some may have been deleted since."""
        self._streams: dict[str, PartitionStream] = {}
        self._notifications = Notifications(jetstream)

    def queues(self) -> Iterable[Usage]:
        """Return how full its queues and pools are."""
        return queues_of(*self._streams.values())

    async def _create(self, topic: str, partitions: int) -> int:
        while True:
            known = await self._find(topic)
            if known is not None:
                return known.partitions
            # The streams come first, so that a client can append as soon as it sees the topic.
            uid = self._entropy.identifier()
            try:
                await asyncio.gather(*(self._create_stream(uid, number) for number in range(partitions)))
                put = Put(_TOPICS + topic, _encode((uid, partitions)))
                version = await self._store.apply(Commit((put,), (), (Check(put.key, ABSENT),)))
            except Conflict:
                await self._delete_streams(uid, partitions)
            else:
                self._topics[topic] = _Topic(uid, partitions, version)
                return partitions

    async def topics(self) -> dict[str, int]:
        self._check()
        found: dict[str, int] = {}
        after, more = "", True
        while more:
            page = await self._store.page(_TOPICS, after, 1000)
            for entry in page.entries:
                found[entry.key.removeprefix(_TOPICS)] = _decode_topic(entry.value)[1]
                after = entry.key
            more = page.more
        return found

    async def append(self, topic: str, partition: int, records: Sequence[Record]) -> int:
        validate_records(records, self.guarantees)
        stream = await self._open(topic, partition)
        return await stream.append(records)

    async def read(self, topic: str, partition: int, offset: int, *, limit: int = 1000) -> Segment:
        validate_limit(limit)
        offset = clamp_offset(offset)
        while True:
            stream = await self._open(topic, partition)
            try:
                segment, trimmed = await self._read(stream, offset, limit)
            except ApiError as error:
                await self._check_deleted(error, topic)
                continue
            if not segment.records or segment.records[0].offset >= trimmed:
                return segment
            offset = trimmed

    async def _read(self, stream: PartitionStream, offset: int, limit: int) -> tuple[Segment, int]:
        """Return a segment, and the offset below which its records are trimmed.

        The oldest message may be trimmed in part, which only the store knows. A message with one record is
        purged instead. So a reader that keeps up with a quiet partition need not ask the store.
        """
        if offset % SPAN:
            segment, (trimmed, _) = await asyncio.gather(
                stream.read(offset, limit), self._trimmed(stream.name)
            )
            return segment, trimmed
        segment = await stream.read(offset, limit)
        return segment, 0 if len(segment.records) <= 1 < limit else (await self._trimmed(stream.name))[0]

    async def wait(self, topic: str, partition: int, offset: int) -> Segment | None:
        offset = clamp_offset(offset)
        stream = await self._open(topic, partition)
        while True:
            try:
                feed = await self._notifications.feed(stream.name)
                with feed.next_message() as pushed:
                    at_end = feed.newest is not None and offset == (feed.newest + 1) * SPAN
                    if not at_end and await stream.reaches(offset):
                        return None
                    message = await pushed
                if message is not None and message.sequence * SPAN == offset:
                    return stream.segment_of(message)
            except ApiError as error:
                await self._check_deleted(error, topic)
            if await self._open(topic, partition) is not stream:
                raise NotFound(f"the topic {topic!r} was deleted and created again")

    async def bounds(self, topic: str, partition: int) -> Bounds:
        while True:
            stream = await self._open(topic, partition)
            try:
                state = await stream.state()
            except ApiError as error:
                await self._check_deleted(error, topic)
                continue
            end = (int(state["last_seq"]) + 1) * SPAN
            if not state["messages"]:
                return Bounds(end, end)
            return Bounds(max(int(state["first_seq"]) * SPAN, (await self._trimmed(stream.name))[0]), end)

    async def trim(self, topic: str, partition: int, before: int) -> None:
        before = clamp_offset(before)
        while True:
            stream = await self._open(topic, partition)
            try:
                await self._trim(stream, before)
            except ApiError as error:
                await self._check_deleted(error, topic)
            except Conflict:
                pass  # Another client has trimmed meanwhile.
            else:
                return

    async def _trim(self, stream: PartitionStream, before: int) -> None:
        # No further than the end, so that records that are appended later are kept.
        state = await stream.state()
        before = await stream.first_kept(min(before, (int(state["last_seq"]) + 1) * SPAN))
        trimmed, version = await self._trimmed(stream.name)
        if before > trimmed:
            put = Put(_TRIMS + stream.name, _encode(before))
            await self._store.apply(Commit((put,), (), (Check(put.key, version),)))
        # Also if another client has trimmed further: it may have died before its purge.
        oldest = max(before, trimmed) // SPAN
        if oldest > int(state["first_seq"]):
            await self._jetstream.api(f"STREAM.PURGE.{stream.name}", {"seq": oldest})

    async def delete(self, topic: str) -> None:
        known = await self._find(topic, fresh=True)
        if known is None:
            return
        check = Check(_TOPICS + topic, known.version)
        with suppress(Conflict):
            await self._store.apply(Commit((), (check.key,), (check,)))
            await self._delete_streams(known.uid, known.partitions)

    async def close(self) -> None:
        self._closed = True
        self._notifications.close()
        for stream in list(self._streams.values()):
            await stream.close()
        self._streams.clear()

    # Topics and their streams

    async def _find(self, topic: str, *, fresh: bool = False) -> _Topic | None:
        """Return a topic, or None if there is none.

        Without `fresh`, it may be one that this client has seen and that has been deleted since.
        """
        self._check()
        validate_partition(topic, 0)
        if fresh or topic not in self._topics:
            self._topics.pop(topic, None)
            entry = await self._store.entry(_TOPICS + topic)
            if entry is not None:
                self._topics[topic] = _Topic(*_decode_topic(entry.value), entry.version)
        return self._topics.get(topic)

    async def _open(self, topic: str, partition: int) -> PartitionStream:
        validate_partition(topic, partition)
        known = await self._find(topic)
        if known is None or partition >= known.partitions:
            raise no_partition(topic, partition, 0 if known is None else known.partitions)
        name = self._stream_name(known.uid, partition)
        stream = self._streams.get(name)
        if stream is None:

            async def check_topic() -> None:
                if await self._find(topic, fresh=True) is None:
                    raise no_partition(topic, partition, 0)

            stream = self._streams[name] = PartitionStream(
                self._jetstream,
                name,
                replicas=self._replicas,
                entropy=self._entropy,
                check_topic=check_topic,
            )
        return stream

    async def _trimmed(self, stream: str) -> tuple[int, int]:
        """Return the offset below which all records are trimmed, and the version of its entry."""
        entry = await self._store.entry(_TRIMS + stream)
        return (0, ABSENT) if entry is None else (_decode_trim(entry.value), entry.version)

    def _stream_name(self, uid: str, partition: int) -> str:
        return f"{self._jetstream.config.prefix}-log-{uid}-{partition}"

    async def _create_stream(self, uid: str, partition: int) -> None:
        name = self._stream_name(uid, partition)
        await self._jetstream.ensure_stream(name, [f"{name}.records"], self._replicas, **republish(name))

    async def _delete_streams(self, uid: str, partitions: int) -> None:
        names = [self._stream_name(uid, partition) for partition in range(partitions)]
        for name in names:
            self._streams.pop(name, None)
            try:
                await self._jetstream.api(f"STREAM.DELETE.{name}")
            except ApiError as error:
                if not error.not_found:
                    raise self._jetstream.refusal(error) from error
            await self._notifications.deleted(name)
        await self._store.apply(Commit((), tuple(_TRIMS + name for name in names)))

    async def _check_deleted(self, error: ApiError, topic: str) -> None:
        """Return if the topic's stream was deleted but there is such a topic again. Otherwise raise."""
        if error.code != NO_STREAM:
            raise self._jetstream.refusal(error) from error
        if await self._find(topic, fresh=True) is None:
            raise no_partition(topic, 0, 0) from error
        await asyncio.sleep(0.01)
