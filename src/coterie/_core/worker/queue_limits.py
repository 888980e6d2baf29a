"""Enforces the limits of a queue, and decides which of its runs go next.

A run holds a slot from the moment a node claims it until it ends, is parked or, for a task, backs off. The
slot is a Store entry that changes in the same commit as the run's record, so a crash cannot leak a slot. If
the queue has limits, a claim also replaces the queue's own entry. That serializes the claims, so each node
counts all the slots that other nodes have granted. With `per_key=1`, a task keeps its key while it backs off,
and is then queued before the other runs of that key.

The highest priority goes first. Within a priority the keys are served round-robin, and each key's earliest
run goes first. The index is sorted by key, so a single seek skips all runs of a key that is at its limit,
however many there are.

A run that waits for another run in the same queue lends that run its slot. Otherwise waiting runs could fill
the queue and deadlock. The borrower has a slot entry too, which counts against the limit only once the
lender's entry is gone.

On PostgreSQL, claims follow the same rules in SQL (`engines/postgres/sql/routines/runs.sql`).
"""

import math
from collections import Counter
from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import aclosing
from typing import NamedTuple

import msgspec

from ..kernel.rate import grant_units
from ..ports.store import Check, Commit, Put, version_of
from ..runs.client import Runs
from ..runs.queues import Queue
from ..runs.ready_queues import rank_of
from ..runs.state import RunRecord, StoredRun
from ..runs.storage import Slot
from ..runs.store_storage import StoreStorage, after_all_under, first_segment
from ..storage.names import quoted


class QueueState(msgspec.Struct, frozen=True):
    """The stored state of a queue's rate limit and round-robin. It is JSON, so that SQL can read it."""

    due: float = 0.0
    """When the rate limit allows another run, in seconds since 1970; see `grant_units`."""
    last: Mapping[int, str] = {}
    """By rank (the encoded priority), the key that was served last."""


class _Candidate(NamedTuple):
    """The index entry of a queued run, and the run's key."""

    index_entry: str
    key: str


_read_state = msgspec.json.Decoder(QueueState).decode


class Slots:
    """The slots of a queue, as seen by one node that wants to claim runs."""

    def __init__(self, runs: Runs, queue: Queue) -> None:
        self.free_at: float = math.inf
        """When the rate limit lets the next run begin, if runs are waiting for the rate limit."""
        self.passed_over: set[str] = set()
        """The index entries of the runs that this node cannot claim."""
        self._store = runs.store
        self._storage = runs.storage
        self._queue = queue
        self._state_key = runs.keys.queue_state(queue.name)
        self._state = QueueState()
        self._version = 0
        self._now = 0.0
        self._running: Counter[str] = Counter()

    async def next(self, waiting: str, now: float, most: int) -> list[str]:
        """Return up to `most` of the index entries under `waiting` that are next and fit the limits."""
        self.free_at = math.inf
        page = await self._store.scan(waiting, limit=1)
        if not page.entries:
            return []
        slots = await self._read(now, with_slots=self._queue._has_limits)
        counted = [slot for slot in slots.values() if slot.lender not in slots]
        free = most
        if self._queue.concurrency is not None:
            free = min(most, self._queue.concurrency - len(counted))
        if free > 0:
            free = self._within_rate(free)
        if free <= 0:
            return []
        return await self._choose(waiting, free)

    async def may_lend(self, now: float, lender: str, borrower: RunRecord) -> bool:
        """Return whether a queued run may borrow the slot of the run `lender` now."""
        slots = await self._read(now, with_slots=True)
        if lender not in slots or any(slot.lender == lender for slot in slots.values()):
            return False
        key = quoted(borrower.routing.key)
        if key != slots[lender].key and self._is_full(key):
            return False
        return self._within_rate(1) > 0

    def grant_to(self, queued: Sequence[StoredRun]) -> Commit:
        """Return the update of the queue's state, for the commit that gives these runs their slots."""
        due = self._state.due
        if self._queue.rate is not None:
            _, due, _ = grant_units(self._queue.rate, due, self._now, least=len(queued), most=len(queued))
        last = dict(self._state.last)
        for stored in queued:
            last[rank_of(stored.run)] = quoted(stored.run.routing.key)
        if not self._queue._has_limits and last == self._state.last:
            return Commit()
        put = Put(self._state_key, msgspec.json.encode(QueueState(due, last)))
        return Commit((put,), checks=(Check(self._state_key, self._version),))

    async def _read(self, now: float, *, with_slots: bool) -> Mapping[str, Slot]:
        """Read the state of the queue, and return the occupied slots by run path."""
        # Read the state before the slots, so that a grant fails if another node grants a slot in between.
        entry = await self._store.get(self._state_key)
        if entry is not None:
            self._state = _read_state(entry.value)
        self._version = version_of(entry)
        self._now = now
        if not with_slots:
            return {}
        slots = await self._storage.slots(self._queue.name)
        self._running.clear()
        for slot in slots.values():
            if slot.lender not in slots or slots[slot.lender].key != slot.key:
                self._running[slot.key] += 1
        if self._queue._kept_in_backoff == "key" and isinstance(self._storage, StoreStorage):
            self._running.update(await self._storage.held_keys(self._queue.name, now))
        return slots

    def _is_full(self, key: str) -> bool:
        return self._queue.per_key is not None and self._running[key] >= self._queue.per_key

    def _within_rate(self, most: int) -> int:
        """Return how many runs the rate limit lets begin now, up to `most`."""
        if self._queue.rate is None:
            return most
        granted, _, wait_s = grant_units(self._queue.rate, self._state.due, self._now, least=1, most=most)
        if wait_s:
            self.free_at = self._now + wait_s
        return granted

    async def _choose(self, waiting: str, most: int) -> list[str]:
        chosen: list[str] = []
        after = ""
        while True:
            page = await self._store.scan(waiting, after=after, limit=1)
            if not page.entries:
                return chosen
            rank = first_segment(page.entries[0].key, waiting)
            async with aclosing(self._round_robin(waiting, rank, page_size=most)) as candidates:
                async for candidate in candidates:
                    if candidate.index_entry in self.passed_over:
                        continue
                    self._running[candidate.key] += 1
                    chosen.append(candidate.index_entry)
                    if len(chosen) == most:
                        return chosen
            after = after_all_under(waiting, rank)

    async def _round_robin(self, waiting: str, rank: str, page_size: int) -> AsyncGenerator[_Candidate]:
        """Yield the runs of a rank whose key is not full. Start after the key served last, and wrap."""
        prefix = f"{waiting}{rank}/"
        start = ""
        if int(rank) in self._state.last:
            start = after_all_under(prefix, self._state.last[int(rank)])
        after = start
        has_wrapped = False
        while True:
            page = await self._store.scan(prefix, after=after, limit=page_size)
            is_at_end = not page.more
            for entry in page.entries:
                if has_wrapped and entry.key > start:
                    return
                key = first_segment(entry.key, prefix)
                if self._is_full(key):
                    after = after_all_under(prefix, key)
                    is_at_end = False
                    break
                yield _Candidate(entry.key, key)
                after = entry.key
            if is_at_end:
                if has_wrapped or not start:
                    return
                after = ""
                has_wrapped = True
