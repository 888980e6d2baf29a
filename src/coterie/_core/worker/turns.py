"""Decides which runs of a queue go next, within the limits of `runs/admission.py`.

The highest priority goes first. Within a priority the keys are served round-robin, and each key's earliest
run goes first. The index is sorted by key, so a single seek skips all runs of a key that is at its limit,
however many there are.

On PostgreSQL, claims follow the same rules in SQL (`engines/postgres/sql/routines/runs.sql`).
"""

import math
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import NamedTuple

from ..runs.admission import Admission, KeyRoom
from ..runs.client import Runs
from ..runs.queues import Queue
from ..runs.store_storage import after_all_under, first_segment
from ..storage.names import unquoted


class _Candidate(NamedTuple):
    """The index entry of a queued run, and the room of the run's key."""

    index_entry: str
    room: KeyRoom


class Turns:
    """The waiting runs of a queue, as seen by one node that wants to claim some."""

    def __init__(self, runs: Runs, queue: Queue) -> None:
        self.admission: Admission = Admission(runs, queue)
        self.free_at: float = math.inf
        """When a rate limit lets the next run begin, if runs are waiting for one."""
        self.passed_over: set[str] = set()
        """The index entries of the runs that this node cannot claim."""
        self._store = runs.store

    async def next(self, waiting: str, now: float, most: int) -> list[str]:
        """Return up to `most` of the index entries under `waiting` that are next and fit the limits."""
        shares = await self._free_shares(waiting, now, most)
        if shares <= 0:
            return []
        starts, self.free_at = self.admission.starts()
        if starts <= 0:
            return []
        return await self._choose(waiting, int(min(shares, starts)))

    async def next_to_resume(self, waiting: str, now: float, most: int) -> list[str]:
        """Like `next`, for runs that have a slot and need only a share. The earliest goes first."""
        shares = await self._free_shares(waiting, now, most)
        if shares <= 0:
            return []
        page = await self._store.scan(waiting, limit=shares + len(self.passed_over))
        return [entry.key for entry in page.entries if entry.key not in self.passed_over][:shares]

    async def _free_shares(self, waiting: str, now: float, most: int) -> int:
        self.free_at = math.inf
        page = await self._store.scan(waiting, limit=1)
        if not page.entries:
            return 0
        await self.admission.read(now)
        return int(min(most, await self.admission.free_shares()))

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
                    candidate.room.take()
                    chosen.append(candidate.index_entry)
                    if len(chosen) == most:
                        return chosen
            after = after_all_under(waiting, rank)

    async def _round_robin(self, waiting: str, rank: str, page_size: int) -> AsyncGenerator[_Candidate]:
        """Yield the runs of a rank whose key has room. Start after the key served last, and wrap."""
        prefix = f"{waiting}{rank}/"
        start = ""
        if int(rank) in self.admission.state.last:
            start = after_all_under(prefix, self.admission.state.last[int(rank)])
        after = start
        has_wrapped = False
        while True:
            page = await self._store.scan(prefix, after=after, limit=page_size)
            is_at_end = not page.more
            for entry in page.entries:
                if has_wrapped and entry.key > start:
                    return
                key = first_segment(entry.key, prefix)
                room = await self.admission.room_of(unquoted(key))
                if room.left <= 0:
                    self.free_at = min(self.free_at, room.next_start_at)
                    after = after_all_under(prefix, key)
                    is_at_end = False
                    break
                yield _Candidate(entry.key, room)
                after = entry.key
            if is_at_end:
                if has_wrapped or not start:
                    return
                after = ""
                has_wrapped = True
