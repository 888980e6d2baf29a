"""`TopicRelay`: moves the events of one partition from the outbox to the Log, and enforces retention.

It also serves the partitions that were split from its own: see `routing`.

Each event gets a rising number in a commit before it is appended. If the relay dies after that, the
next one appends the same events again under the same numbers, and readers skip what is not above the last
number that they have seen. So they also skip an append that comes late, from a relay that was replaced.

A number is never below the time in microseconds. So numbers keep rising even if the Store is restored from a
backup, or replaced, while the Log stays. Otherwise readers would take new events for duplicates.
"""

import asyncio
import logging
import math
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NoReturn, cast

import msgspec
from msgspec.structs import replace

from coterie._core.cluster.clock import ClusterClock
from coterie._core.cluster.timers import Timers
from coterie._core.codec.records import record_decoder
from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.log import Record, Stored
from coterie._core.ports.store import Commit, Entry, Put
from coterie._core.storage.commits import in_parts, items_per_commit
from coterie.errors import InvalidArgument

from ..events import NUMBER, PARTITION, TIME, encode, header, number_of, read_outgoing, time_of, with_header
from ..partitions.groups import Ownership
from ..storage.bodies import LogWithBodies
from ..storage.dead_letter_format import Origin, build_dead_letter
from ..storage.keys import RELAY, SENDING, TopicKeys
from ..storage.retention import LogClock, trim
from ..topic import BaseTopic
from .appending import MAX_APPEND_BYTES, chunks
from .outbox import staged_at
from .publisher import Publisher
from .routing import APPEND_S, Layout

_log = logging.getLogger("coterie.topics")

_TRIM_S = 60.0
"""How often a relay checks, by its local clock, whether events may have outlived their retention."""


class _Batch(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The outbox events that are being appended to the Log: their `keys`, numbered from `first`."""

    first: int = 1
    keys: tuple[str, ...] = ()
    partitions: int = 0
    """The topic's partition count when the batch was formed, so that a retry routes events the same way."""

    @property
    def next(self) -> int:
        """The first sequence number after this batch."""
        return self.first + len(self.keys)


_read_batch: Callable[[bytes], _Batch] = record_decoder(_Batch, "events on their way")


class TopicRelay:
    """Moves one partition's events from the outbox to the Log, and deletes expired events."""

    def __init__(
        self,
        runtime: Runtime,
        owner: Ownership,
        topic: BaseTopic[Any],
        publisher: Publisher,
        log_clock: LogClock,
    ) -> None:
        keys = TopicKeys(runtime.app.name)
        self._runtime = runtime
        self._topic = topic
        self._publisher = publisher
        self._store = runtime.ports.store
        self._clock = runtime.ports.clock
        self._cluster_clock = runtime.bindings[ClusterClock]
        self._log_clock = log_clock
        self._owner = owner
        self._keys = keys
        self._outbox = keys.outbox(topic.name, owner.partition)
        self._delayed = Timers(self._store, self._cluster_clock, keys.later(topic.name, owner.partition))
        self._relay = keys.relay(topic.name, owner.partition)
        self._most = items_per_commit(self._store, reserve=2)
        """The maximum batch size. One commit must delete a whole batch, and needs two more keys."""
        self._woken = asyncio.Event()
        self._split_below = 0
        """This relay has recorded the split offsets of its added partitions below this number."""
        self._trim_at = math.inf if publisher.routing.is_external else -math.inf
        """When to check retention next, by the monotonic clock."""
        self._unexpired = 0.0, 0.0
        """A wall-clock interval in which no event expires. It has a start, as the clock may be set back."""

    async def finish(self, within_s: float) -> None:
        """Do nothing: the next relay continues wherever this one stops."""

    async def run(self) -> None:
        """Relay events until cancelled."""
        relays = self._publisher.outbox.relays
        relays[self._owner.partition] = self._woken.set
        try:
            await self._run()
        finally:
            del relays[self._owner.partition]

    async def _run(self) -> NoReturn:
        await self._owner.settle()
        await self._publisher.routing.current()
        entry = await self._store.get(self._relay)
        batch = _Batch() if entry is None else _read_batch(entry.value)
        last_relayed_at = batch.first / 1e6  # Sequence numbers are based on the time in microseconds.
        if batch.keys:  # The last relay may have died before it had appended them.
            found = await asyncio.gather(*map(self._store.get, batch.keys))
            await self._append(batch, [each for each in found if each is not None])
            for deleting in in_parts(self._store, Commit((), batch.keys), reserve=1):
                await self._owner.commit(deleting)  # The batch may come from an engine with larger commits.
            batch = _Batch(batch.next)
        is_first = not self._publisher.routing.is_external
        while True:
            self._woken.clear()
            waiting, (due, next_due) = await asyncio.gather(self._waiting(), self._delayed.due(self._most))
            # Read the layout after the events, because it must be at least as new as they are.
            layout = await self._publisher.routing.current()
            if is_first:
                waiting = [self._with_publish_time(each, last_relayed_at) for each in waiting]
                is_first = False
            for part in chunks(waiting + due, lambda each: len(each.value), MAX_APPEND_BYTES, self._most):
                batch = await self._next_batch(batch, part)
                await self._append(batch, part)
            if batch.keys:
                batch = await self._next_batch(batch, ())
            await self._record_splits(layout)
            await self._wait(next_due)

    async def _wait(self, next_due: float) -> None:
        """Sleep until there may be events to relay, and meanwhile delete expired events periodically."""
        while True:
            now = self._clock.monotonic()
            if now >= self._trim_at:
                self._trim_at = now + min(_TRIM_S, self._topic.retention_s)
                await self._trim()
            due_in_s = next_due - self._cluster_clock.time()
            wait_s = min(_TRIM_S, max(0.0, due_in_s), self._trim_at - now)
            await self._clock.wait(self._woken, wait_s, due_at=next_due)
            if self._woken.is_set() or (next_due < math.inf and next_due <= await self._cluster_clock.now()):
                return

    async def _trim(self) -> None:
        since, until = self._unexpired
        now = self._clock.time()
        if not since <= now < until:
            partitions = self._partitions(self._publisher.routing.layout)
            expiries = [await trim(self._runtime, self._topic, each, self._log_clock) for each in partitions]
            self._unexpired = now, min([now + self._topic.retention_s, *expiries])
            log = self._publisher.log
            if isinstance(log, LogWithBodies) and not (
                self._owner.partition or self._topic._holds_dead_letters
            ):
                letters = self._runtime.bindings[Publisher, self._topic.dead_letters].log
                await log.bodies.sweep([log, cast("LogWithBodies", letters)])

    def _with_publish_time(self, entry: Entry, last_relayed_at: float) -> Entry:
        """Add the publish time as a header to an event that waited in the outbox while no relay ran.

        The publisher's clock may be wrong, so the time is clamped between `last_relayed_at` and now.
        """
        record = read_outgoing(entry.value)
        if header(record, TIME):
            return entry
        time = min(max(staged_at(entry.key), last_relayed_at), self._clock.time())
        return replace(entry, value=encode(with_header(record, TIME, str(round(time * 1e6)))))

    async def _next_batch(self, appended: _Batch, entries: Sequence[Entry]) -> _Batch:
        """Assign sequence numbers to `entries`, and delete the previous batch from the outbox, atomically."""
        first = max(appended.next, int(self._clock.time() * 1e6))
        batch = _Batch(
            first, tuple(entry.key for entry in entries), self._publisher.routing.layout.partitions
        )
        await self._owner.commit(Commit((Put(self._relay, encode(batch)),), appended.keys))
        return batch

    async def _waiting(self) -> list[Entry]:
        """Return the events in the outbox, in the order of their commits."""
        page = await self._store.scan(self._outbox)
        entries = list(page.entries)
        # Later pages are read later. An event committed meanwhile may follow one that an earlier page lacks.
        newest = max((page.revision, *(each.version for each in entries)))
        while page.more:
            page = await self._store.scan(self._outbox, after=page.entries[-1].key)
            entries += [each for each in page.entries if each.version <= newest]
            self._woken.set()
        return sorted(entries, key=_order)

    async def _append(self, batch: _Batch, entries: Sequence[Entry]) -> None:
        numbers = {key: batch.first + index for index, key in enumerate(batch.keys)}
        parts: defaultdict[int, list[tuple[str, Record]]] = defaultdict(list)
        for entry in entries:
            record = with_header(read_outgoing(entry.value), NUMBER, str(numbers[entry.key]))
            parts[self._partition_of(record, batch)].append((entry.key, record))
        # External topics take one record at a time. That is safe, since each comes after the last one.
        together = self._publisher.log.guarantees.max_append_records
        for partition, records in parts.items():
            for first in range(0, len(records), together):
                await self._append_or_give_up(partition, dict(records[first : first + together]))

    def _partition_of(self, record: Record, batch: _Batch) -> int:
        own = self._owner.partition
        layout = self._publisher.routing.layout
        if self._publisher.routing.is_external or batch.partitions <= layout.base:
            return own
        given = header(record, PARTITION)
        if given:
            return int(given)
        layout = replace(layout, partitions=batch.partitions)
        if record.key:
            return layout.partition_of(record.key)
        return layout.partition_of_hash(own + layout.base * number_of(record))

    async def _append_or_give_up(self, partition: int, records: Mapping[str, Record]) -> None:
        """Append records, given by outbox key. A record that the Log rejects becomes a dead letter."""
        try:
            await self._publisher.append(partition, [*records.values()])
        except InvalidArgument as error:
            if self._topic._holds_dead_letters:
                raise
            for key, record in records.items():
                if len(records) == 1:
                    await self._give_up(key, record, error)
                else:
                    await self._append_or_give_up(partition, {key: record})

    async def _give_up(self, key: str, record: Record, error: InvalidArgument) -> None:
        letters = self._runtime.bindings[Publisher, self._topic.dead_letters]
        topic = self._topic.name.removesuffix(SENDING)
        origin = Origin(topic, RELAY, self._owner.partition, number_of(record))
        published = time_of(Stored(0, record, self._clock.time()))
        put, outbox = await letters.stage(
            build_dead_letter(
                record, published, origin, 1, error, store=self._store, hook=self._topic._payload_hook
            )
        )
        await self._owner.commit(Commit((put,), (key,)))
        letters.wake(outbox)
        _log.error(
            "the broker rejected an event of %r, so it went to the dead letters: %s", self._topic, error
        )

    def _partitions(self, layout: Layout) -> range:
        """Return this relay's partition, and the partitions split from it."""
        return range(self._owner.partition, layout.partitions, layout.base)

    async def _record_splits(self, layout: Layout) -> None:
        """Record the parent's end offset for each new partition, once appends routed earlier have ended."""
        added = [each for each in self._partitions(layout)[1:] if each >= self._split_below]
        new = [each for each in added if await self._publisher.routing.split(each) is None]
        if new:
            await asyncio.sleep(1.25 * APPEND_S)
        for partition in new:
            bounds = await self._publisher.log.bounds(self._publisher.name, layout.parent_of(partition) or 0)
            put = Put(self._keys.split(self._topic.name, partition), encode(bounds.next))
            await self._owner.commit(Commit((put,)))
        self._split_below = layout.partitions


def _order(entry: Entry) -> tuple[int, str]:
    return entry.version, entry.key
