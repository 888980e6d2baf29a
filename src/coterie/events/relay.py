"""`TopicRelay`: moves the events of one partition from the outbox to the Log, and enforces retention.

It also serves the partitions that were split from its own: see `routing`.

Each event gets a rising number in a commit before it is appended. If the relay dies after that, the
next one appends the same events again under the same numbers, and readers skip what is not above the last
number that they have seen. So they also skip an append that comes late, from a relay that was replaced.

A number is never below the time in microseconds. So numbers keep rising even if the Store is restored from a
backup, or replaced, while the Log stays. Otherwise readers would take new events for duplicates.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NoReturn

import msgspec
from msgspec.structs import replace

from coterie._core.cluster.clock import ClusterClock
from coterie._core.cluster.timers import Timers
from coterie._core.codec.records import record_decoder
from coterie._core.concurrency.background import wait_at_most
from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.log import Record, Stored
from coterie._core.ports.store import Commit, Entry, Put
from coterie._core.storage.commits import in_parts, items_per_commit
from coterie.errors import InvalidArgument

from .appending import MAX_APPEND_BYTES, chunks
from .dead_letter_format import letter_of
from .events import NUMBER, PARTITION, TIME, encode, header, number_of, read_outgoing, time_of, with_header
from .keys import RELAY, SENDING, TopicKeys
from .log_clock import LogClock
from .outbox import staged_at
from .partitions.groups import Ownership
from .publishing import Publisher
from .retention import trim
from .routing import APPEND_S, Layout
from .topic import BaseTopic

__all__ = ["TopicRelay"]

_log = logging.getLogger("coterie.topics")

_TRIM_S = 60.0
"""How often a relay asks its clock whether events may have expired. Only then does it ask the Log."""


class _Plan(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Which events are being written to the Log: `keys`, the first of them with the number `first`."""

    first: int = 1
    keys: tuple[str, ...] = ()
    partitions: int = 0
    """How many the topic had then. Each copy of an event has to go to the same one."""

    @property
    def next(self) -> int:
        """The number of the event after these."""
        return self.first + len(self.keys)


_read_plan: Callable[[bytes], _Plan] = record_decoder(_Plan, "events on their way")


class TopicRelay:
    """Relays for the partition that `owner` owns."""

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
        self._later = Timers(self._store, self._cluster_clock, keys.later(topic.name, owner.partition))
        self._relay = keys.relay(topic.name, owner.partition)
        self._most = items_per_commit(self._store, reserve=2)
        """How many events are moved at once. The next commit deletes them, beside its plan and its check."""
        self._told = asyncio.Event()
        self._split_below = 0
        """It has noted the splits of the partitions below this one."""
        self._trim_at = math.inf if publisher.routing.is_external else -math.inf
        """By the monotonic clock."""
        self._unexpired = 0.0, 0.0
        """From when to when no event expires, by the wall clock. That may be set back."""

    async def finish(self, within_s: float) -> None:
        """Do nothing: the next relay continues wherever this one stops."""

    async def run(self) -> None:
        """Relay events until cancelled."""
        relays = self._publisher.outbox.relays
        relays[self._owner.partition] = self._told.set
        try:
            await self._run()
        finally:
            del relays[self._owner.partition]

    async def _run(self) -> NoReturn:
        await self._owner.settle()
        await self._publisher.routing.current()
        entry = await self._store.get(self._relay)
        plan = _Plan() if entry is None else _read_plan(entry.value)
        away_since = plan.first / 1e6  # No number is below the time at which it was given.
        if plan.keys:  # The last relay may have died before it had appended them.
            found = await asyncio.gather(*map(self._store.get, plan.keys))
            await self._append(plan, [each for each in found if each is not None])
            for deleting in in_parts(self._store, Commit((), plan.keys), reserve=1):
                await self._owner.commit(deleting)  # The plan may come from an engine with larger commits.
            plan = _Plan(plan.next)
        is_first = not self._publisher.routing.is_external
        while True:
            self._told.clear()
            waiting, (due, next_due) = await asyncio.gather(self._waiting(), self._later.due(self._most))
            layout = await self._publisher.routing.current()  # Not earlier: it must be as new as the events.
            if is_first:
                waiting, is_first = [self._dated(each, away_since) for each in waiting], False
            for part in chunks(waiting + due, lambda each: len(each.value), MAX_APPEND_BYTES, self._most):
                plan = await self._next_plan(plan, part)
                await self._append(plan, part)
            if plan.keys:
                plan = await self._next_plan(plan, ())
            await self._split(layout)
            await self._wait(next_due)

    async def _wait(self, next_due: float) -> None:
        """Enforce retention, until there may be events to relay."""
        while True:
            if (now := self._clock.monotonic()) >= self._trim_at:
                self._trim_at = now + min(_TRIM_S, self._topic.retention_s)
                await self._trim()
            due_in_s = next_due - self._cluster_clock.time()
            await wait_at_most(self._told, min(_TRIM_S, max(0.0, due_in_s), self._trim_at - now))
            if self._told.is_set() or (next_due < math.inf and next_due <= await self._cluster_clock.now()):
                return

    async def _trim(self) -> None:
        since, until = self._unexpired
        if not since <= (now := self._clock.time()) < until:
            partitions = self._partitions(self._publisher.routing.layout)
            expiries = [await trim(self._runtime, self._topic, each, self._log_clock) for each in partitions]
            self._unexpired = now, min([now + self._topic.retention_s, *expiries])

    def _dated(self, entry: Entry, away_since: float) -> Entry:
        """Let an event that has waited for a relay keep its time, if that is credible."""
        if header(record := read_outgoing(entry.value), TIME):
            return entry
        time = min(max(staged_at(entry.key), away_since), self._clock.time())
        return replace(entry, value=encode(with_header(record, TIME, str(round(time * 1e6)))))

    async def _next_plan(self, appended: _Plan, entries: Sequence[Entry]) -> _Plan:
        """Number `entries`, and delete the events of the last plan from the outbox."""
        first = max(appended.next, int(self._clock.time() * 1e6))
        plan = _Plan(first, tuple(entry.key for entry in entries), self._publisher.routing.layout.partitions)
        await self._owner.commit(Commit((Put(self._relay, encode(plan)),), appended.keys))
        return plan

    async def _waiting(self) -> list[Entry]:
        """Return the events in the outbox, in the order of their commits."""
        page = await self._store.scan(self._outbox)
        entries = list(page.entries)
        # Later pages are read later. An event committed meanwhile may follow one that an earlier page lacks.
        newest = max((page.revision, *(each.version for each in entries)))
        while page.more:
            page = await self._store.scan(self._outbox, after=page.entries[-1].key)
            entries += [each for each in page.entries if each.version <= newest]
            self._told.set()
        return sorted(entries, key=_order)

    async def _append(self, plan: _Plan, entries: Sequence[Entry]) -> None:
        numbers = {key: plan.first + place for place, key in enumerate(plan.keys)}
        parts: defaultdict[int, list[tuple[str, Record]]] = defaultdict(list)
        for entry in entries:
            record = with_header(read_outgoing(entry.value), NUMBER, str(numbers[entry.key]))
            parts[self._partition_of(record, plan)].append((entry.key, record))
        # External topics take one record at a time. That is safe, since each comes after the last one.
        together = self._publisher.log.guarantees.max_append_records
        for partition, records in parts.items():
            for first in range(0, len(records), together):
                await self._offer(partition, dict(records[first : first + together]))

    def _partition_of(self, record: Record, plan: _Plan) -> int:
        own, layout = self._owner.partition, self._publisher.routing.layout
        if self._publisher.routing.is_external or plan.partitions <= layout.base:
            return own
        if given := header(record, PARTITION):
            return int(given)
        layout = replace(layout, partitions=plan.partitions)
        if record.key:
            return layout.partition_of(record.key)
        return layout.place(own + layout.base * number_of(record))

    async def _offer(self, partition: int, records: Mapping[str, Record]) -> None:
        """Append records, given by their keys in the outbox. One that is refused becomes a dead letter."""
        try:
            await self._publisher.append(partition, [*records.values()])
        except InvalidArgument as error:
            if self._topic.holds_dead_letters:
                raise
            for key, record in records.items():
                if len(records) == 1:
                    await self._give_up(key, record, error)
                else:
                    await self._offer(partition, {key: record})

    async def _give_up(self, key: str, record: Record, error: InvalidArgument) -> None:
        letters = self._runtime.bindings[Publisher, self._topic.dead_letters]
        place = self._topic.name.removesuffix(SENDING), RELAY, self._owner.partition, number_of(record)
        put, outbox = await letters.stage(
            letter_of(
                record, time_of(Stored(0, record, self._clock.time())), place, 1, error, store=self._store
            )
        )
        await self._owner.commit(Commit((put,), (key,)))
        letters.wake(outbox)
        _log.error(
            "the broker refuses an event of %r, so it went to the dead letters: %s", self._topic, error
        )

    def _partitions(self, layout: Layout) -> range:
        """Return its own partition, and those that descend from it."""
        return range(self._owner.partition, layout.partitions, layout.base)

    async def _split(self, layout: Layout) -> None:
        """Note where the parents of new partitions end, once nobody appends there by an older layout."""
        added = [each for each in self._partitions(layout)[1:] if each >= self._split_below]
        if new := [each for each in added if await self._publisher.routing.split(each) is None]:
            await asyncio.sleep(1.25 * APPEND_S)
        for partition in new:
            bounds = await self._publisher.log.bounds(self._publisher.name, layout.parent_of(partition) or 0)
            put = Put(self._keys.split(self._topic.name, partition), encode(bounds.next))
            await self._owner.commit(Commit((put,)))
        self._split_below = layout.partitions


def _order(entry: Entry) -> tuple[int, str]:
    return entry.version, entry.key
