"""`Routing`: chooses the partition and the path of each event, so that keys keep their order.

**Two paths.** An event goes straight to the Log, or through the outbox. Once a topic has used its outbox,
whoever goes straight has to look there first.

**More partitions** are added by linear hashing (Litwin, 1980): a new one takes some keys of one older
partition, its *parent*. The relay notes where the parent ended then. That is the *split*, and nobody handles
the new partition before its parent is handled up to there.

Both facts are in the topic's `Layout`, of which a process may use a copy for a moment. So a change has two
steps: it is written, and it is *settled* when all older copies have expired. In between, everybody waits.
"""

from __future__ import annotations

import asyncio
import math
import zlib
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from typing import Any

import msgspec
from msgspec.structs import replace

from coterie._core.codec.records import record_decoder
from coterie._core.kernel.runtime import Runtime
from coterie._core.maps.fencing import mark_not_applied
from coterie._core.ports.log import Bounds, Log, LogGuarantees, Record, Segment, no_partition
from coterie._core.ports.store import Check, Commit, Put, version_of
from coterie.errors import Conflict

from .definition import TopicDefinition
from .events import encode
from .keys import TopicKeys

__all__ = ["APPEND_S", "GrownLog", "Layout", "Routing"]

_COPY_S = 0.1
"""For how long a copy of the layout may be used."""
APPEND_S = 2.0
"""An append that ends within this time after it was routed comes before any split."""


class Layout(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """How many `partitions` a topic has, and how many it began with. Only those have outboxes and relays."""

    base: int
    partitions: int
    has_outbox: bool = False
    is_settled: bool = True

    def place(self, hashed: int) -> int:
        """Return the partition for a hash."""
        size = self._round(self.partitions)
        return place if (place := hashed % (2 * size)) < self.partitions else place - size

    def partition_of(self, key: str) -> int:
        """Return the partition of a key."""
        return self.place(zlib.crc32(key.encode()))

    def parent_of(self, partition: int) -> int | None:
        """Return the partition from which an added one has taken its keys."""
        return None if partition < self.base else partition - self._round(partition)

    def _round(self, partitions: int) -> int:
        """Return how many partitions there were after the last doubling."""
        return self.base << ((partitions // self.base).bit_length() - 1)


_read_layout: Callable[[bytes], Layout] = record_decoder(Layout, "the layout of a topic")
_read_split: Callable[[bytes], int] = record_decoder(int, "the split of a partition")


class Routing:
    """The layout of `topic`, which `log` calls `name`. The partitions of an external one are not ours."""

    def __init__(
        self, runtime: Runtime, topic: TopicDefinition[Any], log: Log, name: str, *, is_external: bool
    ) -> None:
        self.is_external: bool = is_external
        self._layout = Layout(topic.declared_partitions, topic.declared_partitions)
        self.read_at: float = -math.inf
        """When the last read of the layout began, by the monotonic clock."""
        self._store = runtime.ports.store
        self._monotonic = runtime.ports.clock.monotonic
        self._keys = TopicKeys(runtime.app.name)
        self._topic = topic
        self._log = log
        self._name = name

    @property
    def layout(self) -> Layout:
        """The layout as it was last read."""
        count = self._topic.partitions
        return replace(self._layout, base=count, partitions=count) if self.is_external else self._layout

    async def current(self) -> Layout:
        """Return the layout by which to route now. It creates the topic, if that is new."""
        if self._monotonic() - self.read_at > _COPY_S:
            await mark_not_applied(self._change(lambda layout: layout))
        return self.layout

    async def with_outbox(self) -> Layout:
        """Return a layout that lets events go through the outbox. For that, any copy of it will do."""
        if not self._layout.has_outbox:
            await mark_not_applied(self._change(lambda layout: replace(layout, has_outbox=True)))
        return self.layout

    async def create(self, *, grow: bool = False) -> None:
        """Create what the Log lacks of the topic. With `grow`, add the partitions that it declares."""
        layout = await self.current()
        wanted = max(layout.partitions, self._topic.declared_partitions if grow else 0)
        await self._log.create(self._name, layout.base)
        for partition in range(layout.base, wanted):
            await self._log.create(_added(self._name, partition), 1)
        if wanted > layout.partitions:
            await self._change(lambda layout: replace(layout, partitions=max(layout.partitions, wanted)))

    async def split(self, partition: int) -> int | None:
        """Return the offset at which the parent of a partition was split, or None if that is under way."""
        entry = await self._store.get(self._keys.split(self._topic.name, partition))
        return None if entry is None else _read_split(entry.value)

    async def _change(self, changed: Callable[[Layout], Layout]) -> None:
        """Read the layout, until it is settled and `changed` leaves it as it is."""
        key = self._keys.layout(self._topic.name)
        while True:
            began, entry = self._monotonic(), await self._store.get(key)
            if entry is None:  # So nobody has a copy.
                layout = changed(await self._found())
            elif (layout := changed(stored := _read_layout(entry.value))) != stored:
                layout = replace(layout, is_settled=False)
            elif layout.is_settled:
                break
            else:
                await asyncio.sleep(1.25 * _COPY_S)  # Clocks do not run at exactly the same rate.
                layout = replace(layout, is_settled=True)
            with suppress(Conflict):
                await self._store.commit(
                    Commit((Put(key, encode(layout)),), (), (Check(key, version_of(entry)),))
                )
        if began >= self.read_at:
            if not self.is_external and (layout != self._layout or self.read_at == -math.inf):
                self._topic.partitions = layout.partitions
            self._layout, self.read_at = layout, began

    async def _found(self) -> Layout:
        """Return the layout of a topic that the Store does not know. The Log may know it."""
        base = partitions = self._topic.declared_partitions
        try:
            if not self.is_external:
                await self._log.create(self._name, base)
        except Conflict:
            topics = await self._log.topics()
            base = partitions = topics[self._name]
            while _added(self._name, partitions) in topics:
                partitions += 1
        return Layout(base, partitions)


def _added(topic: str, partition: int) -> str:
    return f"{topic}+{partition}"


class GrownLog:
    """A `Log` that shows the added partitions of one topic. Each is a topic of its own in the engine."""

    def __init__(self, inner: Log, routing: Routing, topic: TopicDefinition[Any]) -> None:
        self._topic = topic
        self._inner = inner
        self._routing = routing
        self.guarantees: LogGuarantees = inner.guarantees
        self.create: Callable[[str, int], Coroutine[Any, Any, None]] = inner.create
        self.topics: Callable[[], Coroutine[Any, Any, dict[str, int]]] = inner.topics
        self.delete: Callable[[str], Coroutine[Any, Any, None]] = inner.delete
        self.close: Callable[[], Coroutine[Any, Any, None]] = inner.close

    def _place(self, topic: str, partition: int) -> tuple[str, int]:
        layout = self._routing.layout
        if partition >= (count := max(layout.partitions, self._topic.partitions)):
            raise no_partition(topic, partition, count)
        return (topic, partition) if partition < layout.base else (_added(topic, partition), 0)

    async def append(self, topic: str, partition: int, records: Sequence[Record]) -> int:
        return await self._inner.append(*self._place(topic, partition), records)

    async def read(self, topic: str, partition: int, offset: int, *, limit: int = 1000) -> Segment:
        return await self._inner.read(*self._place(topic, partition), offset, limit=limit)

    async def wait(self, topic: str, partition: int, offset: int) -> None:
        await self._inner.wait(*self._place(topic, partition), offset)

    async def bounds(self, topic: str, partition: int) -> Bounds:
        return await self._inner.bounds(*self._place(topic, partition))

    async def trim(self, topic: str, partition: int, before: int) -> None:
        await self._inner.trim(*self._place(topic, partition), before)
