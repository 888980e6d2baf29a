"""The bodies of queue messages that are too large for a record. They are kept in the Store, in parts.

The record has the body's digest in the header `BODY`. Its value is empty in the Log and in the outbox, and is
filled in by each read. A body is deleted once it was last appended before every record that remains.
"""

import hashlib
import math
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from msgspec.structs import replace

from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.log import Log, Record, Segment
from coterie._core.ports.store import Check, Commit, Put
from coterie._core.ranges import DAY_S
from coterie._core.storage.commits import erase, piece_bytes
from coterie._core.storage.reading import pages, read_all
from coterie.errors import Conflict

from ..definition import TopicDefinition
from ..events import BODY, WITHOUT_REGISTRY, header, read_outgoing, with_header, without_body
from ..publishing.routing import GrowableLog, Routing
from .keys import TopicKeys

_MAX_READ_BYTES = 8 * 1024 * 1024
"""A read of the Log ends with the body that takes it past this size."""
_PARTS_PER_PAGE = 16
_CLOCK_ERROR_S = DAY_S


class Bodies:
    """The large bodies of one topic and of its dead letters."""

    def __init__(self, runtime: Runtime, topic: TopicDefinition[Any]) -> None:
        self._store = runtime.ports.store
        self._clock = runtime.ports.clock
        self._keys = TopicKeys(runtime.app.name)
        self._topic = topic._permission_name

    async def keep(self, record: Record) -> Record:
        """Store the value of a record, and return the record that refers to it."""
        digest = hashlib.blake2b(record.value, digest_size=16).hexdigest()
        await self.mark_as_used(digest)
        size = piece_bytes(self._store)
        for number, first in enumerate(range(0, len(record.value), size)):
            key = f"{self._keys.body_parts(self._topic, digest)}{number:06}"
            await self._store.commit(Commit((Put(key, record.value[first : first + size]),)))
        return without_body(with_header(record, BODY, digest))

    async def mark_as_used(self, digest: str) -> None:
        """Record the time at which a record with this body is written."""
        put = Put(self._keys.bodies(self._topic) + digest, str(round(self._clock.time())).encode())
        await self._store.commit(Commit((put,)))

    async def restore(self, record: Record) -> Record:
        """Return a record with its body. If that is missing, the record stays one that nobody can decode."""
        digest = header(record, BODY)
        prefix = self._keys.body_parts(self._topic, digest)
        value = b"".join(
            [part.value async for page in pages(self._store, prefix, size=_PARTS_PER_PAGE) for part in page]
        )
        if hashlib.blake2b(value, digest_size=16).hexdigest() != digest:
            return record
        return Record(value, record.key, tuple(each for each in record.headers if each != WITHOUT_REGISTRY))

    async def sweep(self, logs: Sequence[LogWithBodies]) -> None:
        """Delete the bodies that no record refers to, in the `logs` of the topic and of its dead letters."""
        marks = await read_all(self._store, self._keys.bodies(self._topic))
        if not marks:
            return
        # A record moves from an outbox to a Log, which changes its mark.
        waiting = {digest for log in logs for digest in await log.bodies_in_outbox()}
        oldest = min([self._clock.time(), *[await log.oldest_time() for log in logs]])
        for mark in marks:
            digest = mark.key.rpartition("/")[2]
            if int(mark.value) + _CLOCK_ERROR_S < oldest and digest not in waiting:
                prefix = self._keys.body_parts(self._topic, digest)
                parts = [
                    part.key
                    async for page in pages(self._store, prefix, size=_PARTS_PER_PAGE)
                    for part in page
                ]
                with suppress(Conflict):  # The same body has arrived again.
                    await erase(self._store, [*parts, mark.key], (Check(mark.key, mark.version),))


class LogWithBodies(GrowableLog):
    """The Log of a topic whose records may have their bodies in the Store."""

    def __init__(self, runtime: Runtime, inner: Log, routing: Routing, topic: TopicDefinition[Any]) -> None:
        super().__init__(inner, routing, topic)
        self.bodies: Bodies = Bodies(runtime, topic)
        self._runtime = runtime

    async def append(self, topic: str, partition: int, records: Sequence[Record]) -> int:
        for record in records:
            if not record.value and (digest := header(record, BODY)):
                await self.bodies.mark_as_used(digest)
        return await super().append(topic, partition, records)

    async def read(self, topic: str, partition: int, offset: int, *, limit: int = 1000) -> Segment:
        segment = await super().read(topic, partition, offset, limit=limit)
        events = list(segment.records)
        size = 0
        for index, event in enumerate(events):
            if size > _MAX_READ_BYTES:
                return Segment(tuple(events[:index]), event.offset)
            if not event.record.value and header(event.record, BODY):
                events[index] = replace(event, record=await self.bodies.restore(event.record))
                size += len(events[index].record.value)
        return Segment(tuple(events), segment.next_offset)

    async def bodies_in_outbox(self) -> set[str]:
        """Return the digests of the bodies whose records have not reached the Log yet."""
        prefix = f"{TopicKeys(self._runtime.app.name).outboxes}{self._topic.name}/"
        store = self._runtime.ports.store
        return {
            header(read_outgoing(each.value), BODY) async for page in pages(store, prefix) for each in page
        }

    async def oldest_time(self) -> float:
        """Return when the oldest record was appended, or infinity if there is none."""
        name = f"{self._runtime.app.name}.{self._topic.name}"
        times = [math.inf]
        for partition in range((await self._routing.current()).partitions):
            first = (await self.bounds(name, partition)).first
            times += [each.time for each in (await super().read(name, partition, first, limit=1)).records]
        return min(times)
