"""Enforces the limits of a queue, and decides which of its runs go next.

A run holds a slot from the moment a node claims it until it ends, is parked or, for a task, backs off. The
slot is a Store entry that changes in the same commit as the run's head, so a crash cannot leak a slot. A
commit that claims runs also replaces the queue's own record. That serializes the claims, so each node counts
all the slots that other nodes have granted.

The highest priority goes first. Within a priority the keys are served round-robin, and each key's earliest
run goes first. The index is sorted by key, so a single seek skips all runs of a key that is at its limit,
however many there are.

A run that waits for another run in the same queue lends that run its slot. Otherwise waiting runs could fill
the queue and deadlock. The borrower has a slot entry too, which counts against the limit only once the
lender's entry is gone.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import aclosing
from typing import NamedTuple

import msgspec

from ..codec import record_decoder
from ..kernel.rate import grant_units
from ..ports.store import Check, Commit, Put, Store, version_of
from ..runs.keys import RunKeys
from ..runs.queues import Queue
from ..runs.state import RunHead, encode
from ..storage.commits import joined
from ..storage.names import quoted
from ..storage.reading import read_all

__all__ = ["Slots"]


class _Served(msgspec.Struct, frozen=True, array_like=True):
    """The stored record of a queue: the state of its rate limit and of its round-robin."""

    due: float = 0.0
    """When the rate limit allows another run, in seconds since 1970; see `grant_units`."""
    last: Mapping[str, str] = {}
    """By rank (the encoded priority), the key that was served last."""


class _Slot(NamedTuple):
    """A queue slot that a run holds."""

    key: str
    lender: str
    """The path of the run that the slot is borrowed from, if any."""


_read_served = record_decoder(_Served, "a queue of workflows")


class Slots:
    """The slots of a queue, as seen by one node that wants to claim runs."""

    def __init__(self, store: Store, keys: RunKeys, queue: Queue) -> None:
        self.free_at: float = math.inf
        """When the rate limit lets the next run begin, if runs are waiting for the rate limit."""
        self.passed_over: set[str] = set()
        """The index entries of the runs that this node cannot claim."""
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
        """Return the index entries of up to `most` runs that are next and fit the queue's limits."""
        self.free_at = math.inf
        if not (await self._store.scan(self._waiting, limit=1)).entries:
            return []
        slots = await self._read(now)
        free = min(most, self._queue.concurrency - sum(each.lender not in slots for each in slots.values()))
        free = self._within_rate(free) if free > 0 else 0
        return await self._next(free) if free else []

    async def lend(self, now: float, lender: str, head: RunHead, version: int) -> Commit | None:
        """Return the commit that lends a waiting run the slot of `lender`, or None if that must wait."""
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
        """Read the state of the queue, and return the occupied slots by run path."""
        # Read the record before the slots, so that `commit` fails if another node grants a slot in between.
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
        """Return how many runs the rate limit lets begin now, up to `most`."""
        if self._queue.rate is not None:
            most, _, wait_s = grant_units(self._queue.rate, self._served.due, self._now, least=1, most=most)
            self.free_at = self._now + wait_s if wait_s else math.inf
        return most

    async def _next(self, most: int) -> list[str]:
        found: list[str] = []
        after = ""
        while page := (await self._store.scan(self._waiting, after=after, limit=1)).entries:
            rank = _first_segment(page[0].key, self._waiting)
            async with aclosing(self._round_robin(rank, most)) as waiting:
                async for index, key in waiting:
                    if index not in self.passed_over:
                        self._running[key] += 1
                        found.append(index)
                        if len(found) == most:
                            return found
            after = f"{self._waiting}{rank}0"  # "0" sorts right after "/": skip to the next rank.
        return found

    async def _round_robin(self, rank: str, many: int) -> AsyncGenerator[tuple[str, str], None]:
        """Yield the index entries and keys of a rank, starting after the key served last and wrapping."""
        prefix, last = f"{self._waiting}{rank}/", self._served.last.get(rank)
        first = "" if last is None else f"{prefix}{last}0"
        after, is_round = first, not first
        while True:
            page = await self._store.scan(prefix, after=after, limit=many)
            for entry in page.entries:
                if is_round and first and entry.key > first:
                    return
                key = _first_segment(entry.key, prefix)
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
        """Return the update of the queue's record, for the commit that claims the runs in `taken`."""
        due, last = self._served.due, dict(self._served.last)
        if self._queue.rate is not None:
            _, due, _ = grant_units(self._queue.rate, due, self._now, least=len(taken), most=len(taken))
        for index in taken:
            rank, key, *_ = index[len(self._waiting) :].split("/")
            last[rank] = key
        put = Put(self._record, encode(_Served(due, last)))
        return Commit((put,), (), (Check(self._record, self._version),))


def _first_segment(key: str, prefix: str) -> str:
    """Return the first segment of `key` after `prefix`."""
    return key[len(prefix) :].partition("/")[0]
