"""`Routing`: chooses the partition and the path of each event, so that keys keep their order.

**Two paths.** An event goes straight to the Log, or through the outbox. Once a topic has used its outbox, a
direct publish must first check the outbox for earlier events with the same key.

**More partitions** are added by linear hashing (Litwin, 1980): a new one takes some keys of one older
partition, its *parent*. The relay records the parent's end offset at that moment, called the *split*.
Consumers handle a key in the new partition only after its events before the split.

Both facts are in the topic's `Layout`, which each process caches briefly. So a change has two steps: it is
written, and it is *settled* once all cached copies have expired. In between, readers of the layout wait.
"""

import asyncio
import math
import zlib
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from coterie._core.codec.records import record_decoder
from coterie._core.kernel.runtime import Runtime
from coterie._core.maps.fencing import mark_not_applied
from coterie._core.ports.log import Bounds, Log, LogGuarantees, Record, Segment, no_partition
from coterie._core.ports.store import Check, Commit, Put, version_of
from coterie.errors import Conflict

from ..definition import TopicDefinition
from ..events import encode
from ..storage.keys import TopicKeys

_CACHE_S = 0.1
"""How long a process may cache a topic's partition layout."""
APPEND_S = 2.0
"""An append that completes within this time of choosing its partition precedes any partition split."""


class Split(NamedTuple):
    """The origin of an added partition: the `parent` whose keys it took, and the parent's end offset then."""

    parent: int
    offset: int


class Layout(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A topic's current number of `partitions`, and the number that it was created with (`base`).

    Only the base partitions have outboxes and relays.
    """

    base: int
    partitions: int
    has_outbox: bool = False
    is_settled: bool = True

    def partition_of_hash(self, hashed: int) -> int:
        """Return the partition for a hash."""
        size = self._round_down(self.partitions)
        partition = hashed % (2 * size)
        if partition < self.partitions:
            return partition
        return partition - size

    def partition_of(self, key: str) -> int:
        """Return the partition of a key."""
        return self.partition_of_hash(zlib.crc32(key.encode()))

    def parent_of(self, partition: int) -> int | None:
        """Return the partition that `partition` was split from, or None for an original partition."""
        return None if partition < self.base else partition - self._round_down(partition)

    def _round_down(self, partitions: int) -> int:
        """Round a partition count down to `base` times a power of two, as linear hashing requires."""
        return self.base << ((partitions // self.base).bit_length() - 1)


_read_layout: Callable[[bytes], Layout] = record_decoder(Layout, "the layout of a topic")
_read_split: Callable[[bytes], int] = record_decoder(int, "the split of a partition")


class Routing:
    """Reads, caches and changes a topic's partition layout. `name` is the topic's name in the Log.

    The number of partitions of an external topic comes from its broker instead.
    """

    def __init__(
        self, runtime: Runtime, topic: TopicDefinition[Any], log: Log, name: str, *, is_external: bool
    ) -> None:
        self.is_external: bool = is_external
        self._layout = Layout(topic._declared_partitions, topic._declared_partitions)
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
        """The cached partition layout, which may be stale."""
        if self.is_external:
            count = self._topic.partitions
            return replace(self._layout, base=count, partitions=count)
        return self._layout

    async def current(self) -> Layout:
        """Return the partition layout, rereading it if the cache has expired. Creates a new topic."""
        if self._monotonic() - self.read_at > _CACHE_S:
            await mark_not_applied(self._change(lambda layout: layout))
        return self.layout

    async def with_outbox(self) -> Layout:
        """Mark the topic as using its outbox, unless it already is, and return its partition layout."""
        if not self._layout.has_outbox:
            await mark_not_applied(self._change(lambda layout: replace(layout, has_outbox=True)))
        return self.layout

    async def create(self, *, grow: bool = False) -> None:
        """Create the topic's missing partitions in the Log. With `grow`, add newly declared ones too."""
        layout = await self.current()
        wanted = max(layout.partitions, self._topic._declared_partitions if grow else 0)
        await self._log.create(self._name, layout.base)
        for partition in range(layout.base, wanted):
            await self._log.create(_added_topic(self._name, partition), 1)
        if wanted > layout.partitions:
            await self._change(lambda layout: replace(layout, partitions=max(layout.partitions, wanted)))

    async def split(self, partition: int) -> int | None:
        """Return the parent's offset at which `partition` was split off, or None if not yet recorded."""
        entry = await self._store.get(self._keys.split(self._topic.name, partition))
        return None if entry is None else _read_split(entry.value)

    async def _change(self, changed: Callable[[Layout], Layout]) -> None:
        """Apply `changed` to the stored layout, wait until all older caches expire, and cache the result."""
        key = self._keys.layout(self._topic.name)
        while True:
            began = self._monotonic()
            entry = await self._store.get(key)
            if entry is None:  # No process can have cached a layout, so there is no need to wait.
                layout = changed(await self._initial_layout())
            else:
                stored = _read_layout(entry.value)
                layout = changed(stored)
                if layout != stored:
                    layout = replace(layout, is_settled=False)
                elif layout.is_settled:
                    break
                else:
                    await asyncio.sleep(1.25 * _CACHE_S)  # Clocks do not run at exactly the same rate.
                    layout = replace(layout, is_settled=True)
            with suppress(Conflict):
                await self._store.commit(
                    Commit((Put(key, encode(layout)),), (), (Check(key, version_of(entry)),))
                )
        if began >= self.read_at:
            if not self.is_external and (layout != self._layout or self.read_at == -math.inf):
                self._topic.partitions = layout.partitions
            self._layout = layout
            self.read_at = began

    async def _initial_layout(self) -> Layout:
        """Return the layout for a topic that has none in the Store: as found in the Log, or as declared."""
        base = partitions = self._topic._declared_partitions
        try:
            if not self.is_external:
                await self._log.create(self._name, base)
        except Conflict:
            topics = await self._log.topics()
            base = partitions = topics[self._name]
            while _added_topic(self._name, partitions) in topics:
                partitions += 1
        return Layout(base, partitions)


def _added_topic(topic: str, partition: int) -> str:
    return f"{topic}+{partition}"


class GrowableLog:
    """A `Log` wrapper that lets a topic gain partitions, by storing each added one as a separate topic."""

    def __init__(self, inner: Log, routing: Routing, topic: TopicDefinition[Any]) -> None:
        self._topic = topic
        self._inner = inner
        self._routing = routing
        self.guarantees: LogGuarantees = inner.guarantees
        self.create: Callable[[str, int], Coroutine[Any, Any, None]] = inner.create
        self.topics: Callable[[], Coroutine[Any, Any, dict[str, int]]] = inner.topics
        self.delete: Callable[[str], Coroutine[Any, Any, None]] = inner.delete
        self.close: Callable[[], Coroutine[Any, Any, None]] = inner.close

    def _locate(self, topic: str, partition: int) -> tuple[str, int]:
        layout = self._routing.layout
        count = max(layout.partitions, self._topic.partitions)
        if partition >= count:
            raise no_partition(topic, partition, count)
        if partition < layout.base:
            return topic, partition
        return _added_topic(topic, partition), 0

    async def append(self, topic: str, partition: int, records: Sequence[Record]) -> int:
        return await self._inner.append(*self._locate(topic, partition), records)

    async def read(self, topic: str, partition: int, offset: int, *, limit: int = 1000) -> Segment:
        return await self._inner.read(*self._locate(topic, partition), offset, limit=limit)

    async def wait(self, topic: str, partition: int, offset: int) -> None:
        await self._inner.wait(*self._locate(topic, partition), offset)

    async def bounds(self, topic: str, partition: int) -> Bounds:
        return await self._inner.bounds(*self._locate(topic, partition))

    async def trim(self, topic: str, partition: int, before: int) -> None:
        await self._inner.trim(*self._locate(topic, partition), before)
