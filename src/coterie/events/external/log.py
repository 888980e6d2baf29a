"""`ExternalLog`: lets publishers and consumers treat a topic of other programs like one of the app's own."""

from __future__ import annotations

import asyncio
import hmac
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from coterie._core.concurrency.background import Background
from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.log import Bounds, LogGuarantees, Record, Segment, Stored
from coterie._core.ports.store import ABSENT, Check, Commit, Put
from coterie.engines.api.external import ExternalTopic
from coterie.errors import Conflict, CoterieError, InvalidConfiguration, Outcome, Unavailable, Unsupported

from ..definition import TopicDefinition
from ..events import ID, RESERVED, escaped, header, unescaped
from ..storage.keys import TopicKeys

__all__ = ["ExternalLog"]

_REFRESH_S = 30.0
"""How often the broker is polled for new partitions of an external topic."""
_SIGNED = {f"coterie-{name}": name for name in sorted(RESERVED)}
"""Coterie's control headers, by the names under which their signed form is stored on the broker."""


class ExternalLog:
    """Adapts one external topic to the `Log` interface. The `topic` argument of each method is ignored.

    Consumers skip records because of the `RESERVED` headers. Other programs may copy or forge these, and
    another app numbers its outbox independently. So on the broker they are signed, with a random secret that
    the app keeps in its Store. A header counts only for the value and the partition that it was signed for.
    """

    def __init__(
        self, runtime: Runtime, keys: TopicKeys, topic: TopicDefinition[Any], external: ExternalTopic
    ) -> None:
        self.external = external
        self._on_node = runtime.node
        self._store = runtime.ports.store
        self._entropy = runtime.ports.entropy
        self._topic = topic
        self._writer_key = keys.writer(topic.name)
        self._secret = b""
        self._found = False
        """Whether the topic's number of partitions has been fetched from the broker."""
        self._background = Background(runtime.ports.entropy.random)

    @property
    def guarantees(self) -> LogGuarantees:
        return self.external.guarantees

    async def open(self) -> None:
        """Prefetch the partition count and the schema, because a transaction cannot wait for them.

        If the broker is down, this raises on a node but not in a client, which may never use the topic.
        """
        try:
            await self.create(self._topic.name, self._topic.partitions)
        except CoterieError:
            if self._on_node:
                raise
        self._background.run(f"counting the partitions of {self._topic.name}", self._refresh)
        with suppress(CoterieError):  # The app may only read. If it publishes, it gets the error then.
            await self._topic.format.prepare()

    async def _refresh(self) -> None:
        while True:
            await asyncio.sleep(_REFRESH_S if self._found else 0)
            await self.create(self._topic.name, self._topic.partitions)

    def partition_of(self, key: str) -> int:
        """Return the partition to which other programs send `key`, or a random one if it is empty."""
        if not self._found:
            raise Unavailable(
                f"{self._topic!r} was not found on its broker yet",
                hint="is the broker up, and does the topic exist?",
                outcome=Outcome.NOT_APPLIED,
            )
        count = self._topic.partitions
        return self.external.partition_of(key, count) if key else self._entropy.randbelow(count)

    async def create(self, topic: str, partitions: int) -> None:
        """Check that the topic exists on the broker, and record its number of partitions. Creates nothing."""
        found = await self.external.partitions()
        if found < partitions:
            raise InvalidConfiguration(
                f"{self._topic!r} should have {partitions} partitions, but the broker has {found}",
                hint="leave out partitions=: the owner of an external topic decides on their number",
            )
        self._topic.partitions = found
        self._found = True

    async def topics(self) -> dict[str, int]:
        return {self._topic.name: await self.external.partitions()}

    async def append(self, topic: str, partition: int, records: Sequence[Record]) -> int:
        await self._load_secret()
        return await self.external.append(partition, [self._outgoing(partition, each) for each in records])

    async def read(self, topic: str, partition: int, offset: int, *, limit: int = 1000) -> Segment:
        await self._load_secret()
        segment = await self.external.read(partition, offset, limit=limit)
        records = []
        for each in segment.records:
            if each.record.headers:
                records.append(Stored(each.offset, self._incoming(partition, each.record), each.time))
            else:
                records.append(each)
        return Segment(tuple(records), segment.next_offset)

    async def wait(self, topic: str, partition: int, offset: int) -> None:
        await self.external.wait(partition, offset)

    async def bounds(self, topic: str, partition: int) -> Bounds:
        return await self.external.bounds(partition)

    async def trim(self, topic: str, partition: int, before: int) -> None:
        """Do nothing: the owner of an external topic controls its retention."""

    async def delete(self, topic: str) -> None:
        raise Unsupported(f"{self._topic!r} belongs to other programs, so Coterie does not delete it")

    async def close(self) -> None:
        await self._background.stop()

    async def _load_secret(self) -> None:
        key = self._writer_key
        while not self._secret:
            entry = await self._store.get(key)
            if entry is not None:
                self._secret = entry.value
                return
            with suppress(Conflict):  # Another node was first.
                put = Put(key, self._entropy.secret(32))
                await self._store.commit(Commit((put,), (), (Check(key, ABSENT),)))

    def _signed(self, partition: int, record: Record, name: str, text: str) -> str:
        """Return the text of a reserved header, followed by its signature."""
        content = f"{partition} {name} {text!r} ".encode() + record.value
        return f"{text}.{hmac.digest(self._secret, content, 'sha256')[:12].hex()}"

    def _outgoing(self, partition: int, record: Record) -> Record:
        """Convert a record for the broker: sign Coterie's headers, and add an id if the format needs one."""
        headers = []
        for name, text in record.headers:
            if name in RESERVED:
                headers.append((f"coterie-{name}", self._signed(partition, record, name, text)))
            else:
                headers.append((unescaped(name), text))
        name = self._topic.format.id_header
        if name and not header(record, name):
            headers.append((name, header(record, ID) or self._entropy.identifier()))
        return Record(record.value, record.key, tuple(headers))

    def _incoming(self, partition: int, record: Record) -> Record:
        """Convert a record from the broker, keeping Coterie's headers only if their signatures are valid."""
        headers = [(escaped(name), text) for name, text in record.headers if name not in _SIGNED]
        for outer, name in _SIGNED.items():
            signed = header(record, outer)
            if signed:
                text = signed.partition(".")[0]
                if hmac.compare_digest(signed.encode(), self._signed(partition, record, name, text).encode()):
                    headers.append((name, text))
        if not header(record, ID):
            id_ = self._topic.format.id_of(record)
            if id_:
                headers.append((ID, id_))
        return Record(record.value, record.key, tuple(headers))
