"""The outbox of a topic: events published by a Store commit wait here for their partition's relay."""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Container
from functools import partial

from coterie._core.cluster.clock import ClusterClock
from coterie._core.cluster.timers import timer_key
from coterie._core.concurrency.background import Background, backoff_s
from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.log import Record
from coterie._core.ports.store import Put
from coterie._core.ranges import checked_delay
from coterie._core.storage.names import quoted
from coterie._core.storage.reading import read_all
from coterie.errors import InvalidArgument, Overloaded

from ..events import ID, encode, read_outgoing, with_header
from ..storage.keys import TopicKeys

_MAX_EVENTS = 10_000
_MAX_BYTES = 64 * 1024 * 1024
"""The limits of the outbox of one partition."""
_MEASURE_AFTER = 0.1
"""A process checks an outbox's size each time it has added this fraction of the size limit."""
_FULL_S = 0.5
"""How often a full outbox is checked for free space."""
_PAGE = 250
_MAX_POLLS = 9
_MAX_DELAY_S = 10 * 366 * 86400.0


def staged_at(key: str) -> float:
    """Return the time in an outbox key: when the event was published or, if delayed, when it is due."""
    return float(key.split("/")[-2])


def event_delay(after_s: float) -> float:
    """Return the delay of an event, or 0 if it is negative. Raises `InvalidArgument` if it is too long."""
    after_s = checked_delay(after_s)
    if after_s > _MAX_DELAY_S:
        raise InvalidArgument(f"after_s must be a number of seconds up to 10 years, got {after_s!r}")
    return float(after_s)


class TopicOutbox:
    """The outboxes of the partitions of `topic`."""

    def __init__(self, runtime: Runtime, keys: TopicKeys, topic: str) -> None:
        self.relays: dict[int, Callable[[], None]] = {}
        """Callbacks that wake the outbox relays running on this node, by partition."""
        self._runtime = runtime
        self._store = runtime.ports.store
        self._keys = keys
        self._topic = topic
        self._background = Background(runtime.ports.entropy.random)
        self._stamp_us = 0
        self._added: defaultdict[int, float] = defaultdict(float)
        self._measuring: set[int] = set()
        self._full: set[int] = set()
        self._stalled: dict[int, str] = {}
        """By partition, the outbox's first key when a wait for the relay timed out. Avoids a second wait."""
        self._hint_kind = f"relay of {quoted(topic)}"
        runtime.inbox.on_hint(self._hint_kind, self._on_hint)

    @property
    def full(self) -> bool:
        """Whether the outbox of any partition refuses events."""
        return bool(self._full)

    async def close(self) -> None:
        """Stop the background checks of the outbox sizes."""
        await self._background.stop()

    def put(self, partition: int, record: Record, id_: str, due: float | None) -> Put:
        """Return the write that publishes a record, now or at `due`. A full outbox raises `Overloaded`."""
        ports = self._runtime.ports
        unique = ports.entropy.identifier()
        value = encode(with_header(record, ID, id_ or unique))
        # The events of one commit are ordered by their keys, so these must rise even if the clock does not.
        stamp_us = self._stamp_us = max(self._stamp_us + 1, int(ports.clock.time() * 1e6))
        if due is not None:
            later = self._keys.later(self._topic, partition)
            return Put(timer_key(later, due, f"{stamp_us:016}-{unique}"), value)
        self._admit(partition, len(value))
        return Put(f"{self._keys.outbox(self._topic, partition)}{stamp_us / 1e6:017.6f}/{unique}", value)

    async def due(self, after_s: float) -> float | None:
        """Return when an event with this delay is due, or None if it has no delay."""
        if not event_delay(after_s):
            return None
        return await self._runtime.bindings[ClusterClock].after(after_s)

    async def stuck(self, partition: int, keys: Container[str]) -> set[str]:
        """Wait briefly for events with these keys to leave the outbox. Return the keys that remain in it."""
        prefix = self._keys.outbox(self._topic, partition)
        entries = await read_all(self._store, prefix)
        waiting: dict[str, str] = {}  # Event keys, by Store key.
        for entry in entries:
            key = read_outgoing(entry.value).key
            if key in keys:
                waiting[entry.key] = key
        if waiting and self._stalled.get(partition) != entries[0].key:
            for polls in range(_MAX_POLLS):
                self.wake(partition)
                await asyncio.sleep(backoff_s(polls, first_s=0.001, longest_s=0.256))
                entries = await read_all(self._store, prefix)
                waiting = {each.key: waiting[each.key] for each in entries if each.key in waiting}
                if not waiting:
                    return set()
            self._stalled[partition] = entries[0].key
        return {*waiting.values()}

    def _admit(self, partition: int, size: int) -> None:
        if partition in self._full:
            raise Overloaded(
                f"the outbox of partition {partition} of the topic {self._topic!r} is full",
                hint="check that a node of the app is running, and can write to the log",
            )
        self._added[partition] += max(1 / _MAX_EVENTS, size / _MAX_BYTES)
        if self._added[partition] >= _MEASURE_AFTER and partition not in self._measuring:
            self._added[partition] = 0.0
            self._measuring.add(partition)
            self._background.run(f"measuring the outbox of {self._topic}", partial(self._measure, partition))

    async def _measure(self, partition: int) -> None:
        while await self._is_full(partition):
            self._full.add(partition)
            await asyncio.sleep(_FULL_S)
        self._full.discard(partition)
        self._measuring.discard(partition)

    async def _is_full(self, partition: int) -> bool:
        prefix = self._keys.outbox(self._topic, partition)
        after = ""
        events = 0
        size = 0
        while True:
            page = await self._store.scan(prefix, after=after, limit=_PAGE)
            events += len(page.entries)
            size += sum(len(entry.value) for entry in page.entries)
            full = events >= _MAX_EVENTS or size >= _MAX_BYTES
            if full or not page.more:
                return full
            after = page.entries[-1].key

    def wake(self, partition: int) -> None:
        """Notify a partition's relay of new outbox events. The `Sweeper` makes up for lost notifications."""
        if partition in self.relays:
            self.relays[partition]()
        else:
            self._runtime.inbox.send_hint(self._hint_kind, str(partition))

    def _on_hint(self, partition: str, _text: str) -> None:
        if int(partition) in self.relays:
            self.relays[int(partition)]()
