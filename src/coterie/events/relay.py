"""`Relay`: moves the events of one partition from the outbox to the Log, and enforces retention.

Each event gets a rising number in a commit before it is appended. If the relay dies after that, the
next one appends the same events again under the same numbers, and readers skip what is not above the last
number that they have seen. So they also skip an append that comes late, from a relay that was replaced.

A number is never below the time in microseconds. So numbers keep rising even if the Store is restored from a
backup, or replaced, while the Log stays. Otherwise readers would take new events for duplicates.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NoReturn

import msgspec

from ..kernel import Runtime
from ..kernel.clock import ClusterClock
from ..kernel.commits import fitting, in_parts
from ..kernel.partitions.groups import Ownership
from ..kernel.timers import Timers
from ..ports.background import wait_at_most
from ..ports.codec import record_decoder
from ..ports.log import Bounds
from ..ports.store import Commit, Entry, Put
from .appending import MAX_APPEND_BYTES, chunks
from .dead_letters import expendable_below
from .events import NUMBER, encode, read_outgoing, with_header
from .keys import Keys
from .log_clock import LogClock
from .outbox import Outbox
from .positions import find_time
from .publishing import Publisher
from .topic import Topic

__all__ = ["Relay", "sweep"]

_SWEEP_S = 5.0
_TRIM_S = 60.0


class _Plan(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Which events are being written to the Log: `keys`, the first of them with the number `first`."""

    first: int = 1
    keys: tuple[str, ...] = ()

    @property
    def next(self) -> int:
        """The number of the event after these."""
        return self.first + len(self.keys)


_read_plan: Callable[[bytes], _Plan] = record_decoder(_Plan, "events on their way")


class Relay:
    """Relays for the partition that `owner` owns."""

    def __init__(
        self, runtime: Runtime, owner: Ownership, topic: Topic[Any], publisher: Publisher, log_clock: LogClock
    ) -> None:
        keys = Keys(runtime.app.name)
        self._runtime = runtime
        self._topic = topic
        self._publisher = publisher
        self._store = runtime.ports.store
        self._clock = runtime.ports.clock
        self._cluster_clock = runtime.bindings[ClusterClock]
        self._log_clock = log_clock
        self._owner = owner
        self._outbox = keys.outbox(topic.name, owner.partition)
        self._later = Timers(self._store, self._cluster_clock, keys.later(topic.name, owner.partition))
        self._relay = keys.relay(topic.name, owner.partition)
        self._most = fitting(self._store, reserve=2)
        """How many events are moved at once. The next commit deletes them, beside its plan and its check."""
        self._told = asyncio.Event()
        trims = publisher.log is runtime.ports.log
        self._trim_at = -math.inf if trims else math.inf
        """By the monotonic clock."""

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
        entry = await self._store.get(self._relay)
        plan = _Plan() if entry is None else _read_plan(entry.value)
        if plan.keys:  # The last relay may have died before it had appended them.
            found = await asyncio.gather(*map(self._store.get, plan.keys))
            await self._append(plan, [each for each in found if each is not None])
            for deleting in in_parts(self._store, Commit((), plan.keys), reserve=1):
                await self._owner.commit(deleting)  # The plan may come from an engine with larger commits.
            plan = _Plan(plan.next)
        while True:
            self._told.clear()
            waiting, (due, next_due) = await asyncio.gather(self._waiting(), self._later.due(self._most))
            for part in chunks(waiting + due, lambda each: len(each.value), MAX_APPEND_BYTES, self._most):
                plan = await self._next_plan(plan, part)
                await self._append(plan, part)
            if plan.keys:
                plan = await self._next_plan(plan, ())
            if (now := self._clock.monotonic()) >= self._trim_at:
                self._trim_at = now + min(_TRIM_S, self._topic.retention_s)
                await self._trim()
            due_in_s = next_due - self._cluster_clock.time()
            await wait_at_most(self._told, min(_TRIM_S, max(0.0, due_in_s), self._trim_at - now))

    async def _next_plan(self, appended: _Plan, entries: Sequence[Entry]) -> _Plan:
        """Number `entries`, and delete the events of the last plan from the outbox."""
        first = max(appended.next, int(self._clock.time() * 1e6))
        plan = _Plan(first, tuple(entry.key for entry in entries))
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
        records = [
            with_header(read_outgoing(entry.value), NUMBER, str(numbers[entry.key])) for entry in entries
        ]
        # Topics of others take one record at a time. That is safe, since each comes after the last one.
        together = self._publisher.log.guarantees.max_append_records
        for first in range(0, len(records), together):
            part = records[first : first + together]
            await self._publisher.append(self._owner.partition, part)

    async def _trim(self) -> None:
        """Delete the events that have expired by both this node's clock and the engine's."""
        log, where = self._publisher.log, (self._publisher.name, self._owner.partition)
        bounds, retention_s = await log.bounds(*where), self._topic.retention_s
        oldest = (await log.read(*where, bounds.first, limit=1)).records if bounds.first < bounds.next else ()
        if oldest and oldest[0].time < self._clock.time() - retention_s:
            now = min(self._clock.time(), await self._log_clock.time(log))
            expired = Bounds(bounds.first, await find_time(log, *where, now - retention_s))
            offset = await expendable_below(self._runtime, self._topic, self._owner.partition, expired)
            if offset > bounds.first:
                await log.trim(*where, offset)


def _order(entry: Entry) -> tuple[int, str]:
    return entry.version, entry.key


async def sweep(runtime: Runtime, keys: Keys, outboxes: Mapping[str, Outbox]) -> NoReturn:
    """Wake the relays of this node that have events and were not told, until cancelled.

    It reads the first event of each outbox that has any. So idle partitions cost nothing.
    """
    ports = runtime.ports
    while True:
        await asyncio.sleep(_SWEEP_S)
        for prefix in (f"{keys.all}out/", f"{keys.all}later/"):
            after = ""
            while entries := (await ports.store.scan(prefix, after=after, limit=1)).entries:
                topic, partition, _ = entries[0].key[len(prefix) :].split("/", 2)
                after = f"{prefix}{topic}/{partition}/~"
                if topic in outboxes and (wake := outboxes[topic].relays.get(int(partition))):
                    wake()
