"""Whose turn it is in a queue.

A run has a slot from when a node takes it until it ends, is parked, or backs off as a task. The slot is an
entry of the Store that changes together with the head of the run, so no crash leaks one. Whoever takes runs
also replaces the record of the queue. So nodes take runs one after the other, and each counts all slots that
others gave.

The highest priority goes first. Within one priority the keys take turns, and each begins with its earliest
run. The index is sorted by key, so one step leads past all runs of a key that is at its limit, however many
there are.

A run that waits for another in the same queue lends it its slot, or the waiting runs could fill the queue.
The borrower has an entry too, which counts only once the lender has none.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import aclosing
from typing import NamedTuple

import msgspec

from ...kernel import read_all
from ...kernel.commits import joined
from ...kernel.names import quoted
from ...kernel.rate import grant_units
from ...ports.codec import record_decoder
from ...ports.store import Check, Commit, Put, Store, version_of
from .keys import RunKeys
from .queues import Queue
from .records import RunHead, encode

__all__ = ["Slots"]


class _Served(msgspec.Struct, frozen=True, array_like=True):
    """The record of a queue."""

    due: float = 0.0
    """When the rate has room for another run, in seconds since 1970; see `grant_units`."""
    last: Mapping[str, str] = {}
    """The key that was served last, by rank."""


class _Slot(NamedTuple):
    """A slot that a run has."""

    key: str
    lender: str
    """The run that it is borrowed from, if any."""


_read_served = record_decoder(_Served, "a queue of workflows")


class Slots:
    """The free slots of a queue, for one node that wants to take runs."""

    def __init__(self, store: Store, keys: RunKeys, queue: Queue) -> None:
        self.free_at: float = math.inf
        """When the rate lets the next run begin, if that is what runs wait for."""
        self.passed_over: set[str] = set()
        """The index entries of runs that this node cannot take."""
        self._store = store
        self._keys = keys
        self._queue = queue
        self._waiting = keys.ready_queue(queue.name)
        self._taken = keys.slots(queue.name)
        self._record = keys.served(queue.name)
        self._served = _Served()
        self._version = 0
        self._now = 0.0
        self._running: Counter[str] = Counter()

    async def next(self, now: float, most: int) -> list[str]:
        """Return the index entries of those whose turn it is, at most so many."""
        self.free_at = math.inf
        if not (await self._store.scan(self._waiting, limit=1)).entries:
            return []
        slots = await self._read(now)
        free = min(most, self._queue.concurrency - sum(each.lender not in slots for each in slots.values()))
        free = self._within_rate(free) if free > 0 else 0
        return await self._next(free) if free else []

    async def lend(self, now: float, lender: str, head: RunHead, version: int) -> Commit | None:
        """Return the commit that gives a waiting run the slot of `lender`, or None if that has to wait."""
        slots, key, per_key = await self._read(now), quoted(head.key), self._queue.per_key
        if lender not in slots or any(each.lender == lender for each in slots.values()):
            return None
        is_full = per_key is not None and key != slots[lender].key and self._running[key] >= per_key
        if is_full or not self._within_rate(1):
            return None
        slot = f"{self._keys.slot(head)}/{lender}"
        borrowing = msgspec.structs.replace(head, slot=slot)
        return joined(self._keys.change(head, version, borrowing), self.commit([self._keys.index(head)]))

    async def _read(self, now: float) -> dict[str, _Slot]:
        """Read the state of the queue, and return the slots by run."""
        # The record comes before the slots: if another node gives some meanwhile, `commit` fails.
        entry = await self._store.get(self._record)
        self._served = _Served() if entry is None else _read_served(entry.value)
        self._version, self._now = version_of(entry), now
        slots = {}
        for entry in await read_all(self._store, self._taken):
            key, workflow, id_, *lender = entry.key[len(self._taken) :].split("/")
            slots[f"{workflow}/{id_}"] = _Slot(key, "/".join(lender))
        self._running = Counter(
            key for key, lender in slots.values() if lender not in slots or slots[lender].key != key
        )
        return slots

    def _within_rate(self, most: int) -> int:
        """Return how many runs the rate lets begin now, up to `most`."""
        if self._queue.rate is not None:
            most, _, wait_s = grant_units(self._queue.rate, self._served.due, self._now, least=1, most=most)
            self.free_at = self._now + wait_s if wait_s else math.inf
        return most

    async def _next(self, most: int) -> list[str]:
        found: list[str] = []
        after = ""
        while page := (await self._store.scan(self._waiting, after=after, limit=1)).entries:
            rank = _first(page[0].key, self._waiting)
            async with aclosing(self._in_turn(rank, most)) as waiting:
                async for index, key in waiting:
                    if index not in self.passed_over:
                        self._running[key] += 1
                        found.append(index)
                        if len(found) == most:
                            return found
            after = f"{self._waiting}{rank}0"  # "0" comes after "/": on to the next rank.
        return found

    async def _in_turn(self, rank: str, many: int) -> AsyncGenerator[tuple[str, str], None]:
        """Yield the runs of a rank with their keys. Begin after the key served last, and wrap around."""
        prefix, last = f"{self._waiting}{rank}/", self._served.last.get(rank)
        first = "" if last is None else f"{prefix}{last}0"
        after, is_round = first, not first
        while True:
            page = await self._store.scan(prefix, after=after, limit=many)
            for entry in page.entries:
                if is_round and first and entry.key > first:
                    return
                key = _first(entry.key, prefix)
                if self._queue.per_key is not None and self._running[key] >= self._queue.per_key:
                    after = f"{prefix}{key}0"
                    break
                yield entry.key, key
                after = entry.key
            else:
                if not page.more:
                    if is_round:
                        return
                    after, is_round = "", True

    def commit(self, taken: Sequence[str]) -> Commit:
        """Return the change of the queue's record, for the commit that takes the runs `taken`."""
        due, last = self._served.due, dict(self._served.last)
        if self._queue.rate is not None:
            _, due, _ = grant_units(self._queue.rate, due, self._now, least=len(taken), most=len(taken))
        for index in taken:
            rank, key, *_ = index[len(self._waiting) :].split("/")
            last[rank] = key
        put = Put(self._record, encode(_Served(due, last)))
        return Commit((put,), (), (Check(self._record, self._version),))


def _first(key: str, prefix: str) -> str:
    """Return the part of a key that follows a prefix."""
    return key[len(prefix) :].partition("/")[0]
