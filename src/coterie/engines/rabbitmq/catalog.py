"""`Catalog`: which topics there are. The stream protocol cannot list streams, so one more stream does."""

from __future__ import annotations

import re
from collections.abc import Callable

import msgspec

from ...errors import NotFound, Outcome, Unavailable
from ...ports.codec import record_decoder
from ...ports.entropy import Entropy
from ...ports.log import Record
from .brokers import Brokers
from .protocol import message
from .stream import Stream

__all__ = ["Catalog", "TopicEntry"]


class TopicEntry(msgspec.Struct, frozen=True, omit_defaults=True):
    """The creation of a topic, or its deletion."""

    name: str
    stem: str
    """The start of the names of its streams. A topic that is created again gets a new one."""
    partitions: int
    retention_s: int | None = None
    deleted: bool = False

    def stream(self, partition: int) -> str:
        """Return the name of the stream of a partition."""
        return f"{self.stem}-{partition}"


_read_entry: Callable[[bytes], TopicEntry] = record_decoder(TopicEntry, "an entry in the list of topics")


class Catalog:
    """A stream of creations and deletions. Of several creations of one topic, the first one counts."""

    def __init__(self, brokers: Brokers, prefix: str, entropy: Entropy) -> None:
        self.known: dict[str, TopicEntry] = {}
        """The result of the last `read`."""
        self._brokers = brokers
        self._prefix = prefix
        self._entropy = entropy

    async def read(self) -> dict[str, TopicEntry]:
        """Return the topics by name."""
        stream, offset = await self._stream(), 0
        topics: dict[str, TopicEntry] = {}
        deleted: set[str] = set()
        while records := await stream.read(offset, 10_000):
            offset = records[-1].offset + 1
            for entry in (_read_entry(stored.record.value) for stored in records):
                if entry.deleted:
                    deleted.add(entry.stem)
                elif entry.name not in topics or topics[entry.name].stem in deleted:
                    topics[entry.name] = entry
        self.known = {name: entry for name, entry in topics.items() if entry.stem not in deleted}
        return self.known

    async def add(self, name: str, partitions: int, retention_s: int | None) -> TopicEntry:
        """Add a topic unless there is one with this name, and return the entry that counts."""
        while (entry := (await self.read()).get(name)) is None:
            readable = re.sub(r"[^A-Za-z0-9._-]", "_", name)[:100]
            stem = f"{self._prefix}.{readable}.{self._entropy.randbelow(2**32):08x}"
            await self._append(TopicEntry(name, stem, partitions, retention_s))
        return entry

    async def remove(self, entry: TopicEntry) -> None:
        """Record that a topic was deleted."""
        await self._append(msgspec.structs.replace(entry, deleted=True))
        self.known.pop(entry.name, None)

    async def _append(self, entry: TopicEntry) -> None:
        record = Record(msgspec.msgpack.encode(entry))
        await (await self._stream()).append([message(record)], self._entropy.identifier().encode())

    async def _stream(self) -> Stream:
        name = f"{self._prefix}.topics"
        try:
            return await self._brokers.stream(name)
        except NotFound:
            await self._brokers.create(name, {})
        try:
            return await self._brokers.stream(name)
        except NotFound as error:  # A broker has not heard of it yet.
            raise Unavailable(f"{name!r} is still being created", outcome=Outcome.NOT_APPLIED) from error
