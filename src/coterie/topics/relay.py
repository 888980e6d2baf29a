"""`Relay`: looks after one partition of a topic, whoever subscribes.

It takes events from the Store to the Log that commits have published, and deletes events that are too old.

Each event gets a number, without gaps, in a commit before it is appended. If the relay dies after that, the
next one appends the same events again under the same numbers, and readers skip what is not above the last
number that they have seen. So they also skip an append that comes late, from a relay that was replaced.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

import msgspec

from ..background import wait_at_most
from ..codec import record_decoder
from ..ports.store import Commit, Entry, Put
from ..runtime import read_all
from .events import NUMBER, encode, read_outgoing, with_header
from .positions import find_time

if TYPE_CHECKING:
    from .groups import Ownership
    from .publishing import Publisher
    from .topic import Topic

__all__ = ["Relay"]

_LOOK_S = 5.0
"""How often it looks for events, if nobody tells it of some."""
_TRIM_S = 60.0
_MOST_TOGETHER = 50
"""How many events are taken at once: each is a key of a commit, and of the next one."""
_MOST_BYTES = 800_000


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
    """Keeps the partition that `owner` owns."""

    def __init__(self, owner: Ownership, topic: Topic[Any], publisher: Publisher) -> None:
        runtime, keys = owner.groups.runtime, owner.groups.keys
        self._topic = topic
        self._publisher = publisher
        self._store = runtime.ports.store
        self._clock = runtime.ports.clock
        self._owner = owner
        self._outbox = keys.outbox(topic.name, owner.partition)
        self._later = keys.later(topic.name, owner.partition)
        self._relay = keys.relay(topic.name, owner.partition)
        self._told = asyncio.Event()

    def wake(self) -> bool:
        """Look for events at once."""
        self._told.set()
        return True

    async def finish(self, within_s: float) -> None:
        """Nothing: the next relay goes on wherever this one stops."""

    async def run(self) -> None:
        """Keep the partition until cancelled."""
        entry = await self._store.get(self._relay)
        plan = _Plan() if entry is None else _read_plan(entry.value)
        if plan.keys:  # The last relay may have died before it had appended them.
            found = await asyncio.gather(*map(self._store.get, plan.keys))
            await self._append(plan, [each for each in found if each is not None])
        trim_at = 0.0
        while True:
            self._told.clear()
            now = self._clock.time()
            waiting, next_due = await self._waiting(plan, now)
            for part in _parts(waiting):
                following = _Plan(plan.next, tuple(entry.key for entry in part))
                await self._owner.commit(Commit((Put(self._relay, encode(following)),), plan.keys))
                plan = following
                await self._append(plan, part)
            if plan.keys:
                following = _Plan(plan.next)
                await self._owner.commit(Commit((Put(self._relay, encode(following)),), plan.keys))
                plan = following
                continue
            if now >= trim_at and not self._topic.at:
                await self._trim(now - self._topic.retention_s)
                trim_at = now + _TRIM_S
            await wait_at_most(self._told, max(0.0, min(_LOOK_S, next_due - self._clock.time())))

    async def _waiting(self, plan: _Plan, now: float) -> tuple[list[Entry], float]:
        """Return events for the Log, in the order of their commits, and when the next one is due."""
        entries = await read_all(self._store, self._outbox)
        next_due, after, more = math.inf, "", True
        while more and next_due == math.inf:
            page = await self._store.scan(self._later, after=after, limit=100)
            for entry in page.entries:
                due = float(entry.key[len(self._later) :].partition("/")[0])
                if due > now:
                    next_due = due
                    break
                entries.append(entry)
            after, more = page.entries[-1].key if page.entries else "", page.more
        taken = set(plan.keys)
        return sorted((each for each in entries if each.key not in taken), key=_order), next_due

    async def _append(self, plan: _Plan, entries: Sequence[Entry]) -> None:
        numbers = {key: plan.first + place for place, key in enumerate(plan.keys)}
        records = [
            with_header(read_outgoing(entry.value), NUMBER, str(numbers[entry.key])) for entry in entries
        ]
        # Topics of others take one record at a time. That is safe, since each comes after the last one.
        together = self._publisher.log.guarantees.max_append_records
        for first in range(0, len(records), together):
            part = records[first : first + together]
            await self._publisher.log.append(self._publisher.name, self._owner.partition, part)

    async def _trim(self, before: float) -> None:
        """Delete the events that were appended before a time, in seconds since 1970."""
        log, name, partition = self._publisher.log, self._publisher.name, self._owner.partition
        bounds = await log.bounds(name, partition)
        if bounds.first < bounds.next:
            offset = await find_time(log, name, partition, before)
            if offset > bounds.first:
                await log.trim(name, partition, offset)


def _order(entry: Entry) -> tuple[int, str]:
    return entry.version, entry.key


def _parts(entries: Sequence[Entry]) -> list[list[Entry]]:
    """Return entries in parts that one append can hold."""
    parts: list[list[Entry]] = []
    size = 0
    for entry in entries:
        size += len(entry.value)
        if not parts or len(parts[-1]) >= _MOST_TOGETHER or size > _MOST_BYTES:
            parts.append([])
            size = len(entry.value)
        parts[-1].append(entry)
    return parts
