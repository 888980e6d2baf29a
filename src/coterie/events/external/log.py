"""`ExternalLog`: lets publishers and consumers treat a topic of other programs like one of the app's own."""

import hmac
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from coterie._core.effects.stalls import waiting_on
from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.log import Bounds, LogGuarantees, Record, Segment, Stored
from coterie._core.ports.store import ABSENT, Check, Commit, Put
from coterie.engines.api.external import CommittedOffset, ConsumerGroup, ExternalTopic, TopicDescription
from coterie.errors import (
    Conflict,
    InvalidConfiguration,
    Outcome,
    PermissionDenied,
    Unavailable,
    Unsupported,
)

from ..definition import TopicDefinition
from ..events import ID, RESERVED, escaped, header, unescaped
from ..storage.keys import TopicKeys

_SIGNED = {f"coterie-{name}": name for name in sorted(RESERVED)}
"""Coterie's control headers, by the names under which their signed form is stored on the broker."""


def broker_of(topic: str) -> str:
    """Name the broker of a topic as the cause of a wait."""
    return f"the broker of the topic {topic}"


class GroupOffset(NamedTuple):
    """The offset of a consumer group on the broker."""

    offset: int
    is_foreign: bool
    """Whether another client or a tool has committed it. Otherwise it is only a copy of the app's cursor."""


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
        self.groups: dict[str, ConsumerGroup] = {}
        """The broker's consumer groups, by the name of their subscription. Views have none."""
        self._store = runtime.ports.store
        self._entropy = runtime.ports.entropy
        self._topic = topic
        self._broker = broker_of(topic.name)
        self._writer_key = keys.writer(topic.name)
        self._secret = b""
        self._count_key = keys.broker(topic.name)
        self._description: TopicDescription | None = None
        self._on_node = runtime.node

    @property
    def guarantees(self) -> LogGuarantees:
        return self.external.guarantees

    async def describe(self) -> TopicDescription:
        """Ask the broker about the topic, and remember the answer."""
        with waiting_on(self._broker):
            found = await self.external.describe()
        declared = self._topic._declared_partitions
        if found.partitions < declared:
            raise InvalidConfiguration(
                f"{self._topic!r} should have {declared} partitions, but the broker has {found.partitions}",
                hint="leave out partitions=: the owner of an external topic decides on their number",
            )
        is_new = found != self._description
        self._remember(found)
        if is_new and self._on_node:
            await self._store.commit(Commit((Put(self._count_key, b"%d" % found.partitions),)))
        return found

    async def recall(self) -> None:
        """Use the last known number of partitions, so that the outbox accepts events during an outage."""
        entry = await self._store.get(self._count_key)
        if entry is not None and self._description is None:
            self._remember(TopicDescription(int(entry.value)))

    def _remember(self, description: TopicDescription) -> None:
        self._description = description
        self._topic.partitions = description.partitions

    async def locate(self) -> None:
        """Make sure that the number of partitions is known."""
        if self._description is None:
            await self.describe()

    def check_writable(self) -> None:
        """Raise unless the topic is known to exist, and the client had the right to write when last asked."""
        if self._description is None:
            raise Unavailable(
                f"{self._topic!r} has not been found on its broker yet",
                hint="check that the broker is running, and that the topic exists",
                outcome=Outcome.NOT_APPLIED,
            )
        if not self._description.may_write:
            raise self.missing_right("Write")

    def missing_right(self, right: str) -> PermissionDenied:
        """Return the error that says that the client lacks a right on the topic."""
        text = f"the broker does not grant the {right} permission on the topic {self.external.name!r}"
        return PermissionDenied(text, hint="ask the topic's owner for an ACL")

    def partition_of(self, key: str) -> int:
        """Return the partition to which other programs send `key`, or a random one if it is empty."""
        self.check_writable()
        count = self._topic.partitions
        return self.external.partition_of(key, count) if key else self._entropy.randbelow(count)

    async def group_offset(self, unit: str, partition: int) -> GroupOffset | None:
        """Return the offset that the broker has for a subscription, if any."""
        if unit not in self.groups:
            return None
        found = await self.groups[unit].committed((self.external.name, partition))
        if found is None:
            return None
        return GroupOffset(found.offset, is_foreign=found != await self.marked(found.offset))

    async def marked(self, offset: int) -> CommittedOffset:
        """Return an offset with metadata that marks it as a copy of a cursor in this Store.

        The mark covers the offset, because some tools keep the metadata when they reset a group.
        """
        await self._load_secret()
        signature = hmac.digest(self._secret, b"offset %d" % offset, "sha256")
        return CommittedOffset(offset, f"coterie {signature[:8].hex()}")

    # The `Log` interface.

    async def create(self, topic: str, partitions: int) -> None:
        """Check that the topic exists on the broker. Creates nothing."""
        await self.describe()

    async def topics(self) -> dict[str, int]:
        return {self._topic.name: (await self.describe()).partitions}

    async def append(self, topic: str, partition: int, records: Sequence[Record]) -> int:
        await self._load_secret()
        with waiting_on(self._broker):
            return await self.external.append(
                partition, [self._outgoing(partition, each) for each in records]
            )

    async def read(self, topic: str, partition: int, offset: int, *, limit: int = 1000) -> Segment:
        await self._load_secret()
        with waiting_on(self._broker):
            segment = await self.external.read(partition, offset, limit=limit)
        records = []
        for each in segment.records:
            if each.record.headers:
                records.append(Stored(each.offset, self._incoming(partition, each.record), each.time))
            else:
                records.append(each)
        return Segment(tuple(records), segment.next_offset)

    async def wait(self, topic: str, partition: int, offset: int) -> None:
        with waiting_on(self._broker):
            await self.external.wait(partition, offset)

    async def bounds(self, topic: str, partition: int) -> Bounds:
        with waiting_on(self._broker):
            return await self.external.bounds(partition)

    async def trim(self, topic: str, partition: int, before: int) -> None:
        """Do nothing: the owner of an external topic controls its retention."""

    async def delete(self, topic: str) -> None:
        raise Unsupported(f"{self._topic!r} belongs to other programs, so Coterie does not delete it")

    async def close(self) -> None:
        """Do nothing: `Brokers` owns the clients, and closes them."""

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
