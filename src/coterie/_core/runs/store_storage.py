"""`RunStorage` on any Store, with index entries under `<app>/runs/`. Each run has one for its state:

    timer/<status>/<time>/<run>               scheduled, retrying or waiting until that time
    ready/<queue>/<time>/<run>                queued for a node; see `ReadyQueue`
    ready/<queue>/<rank>/<key>/<time>/<run>   queued for a slot; the lowest rank goes first
    own/<member>/<run>                        running on that node, or ended and being cleaned up by it
    parked/<run>                              parked
    <status>/<time>/<run>                     ended; the most recent run sorts first

A run may have further index entries. All are written and deleted in the same commit as its record:

    timer/timeout/<time>/<run>                the run times out at that time
    by/<name>/<value>/<run>                   the run has this attribute
    slot/<queue>/<key>/<run>                  the run holds a slot; `/<lender>` follows if it is borrowed
    tally/<batch>/<first>/<inputs>/<failed>   the run is a chunk of a batch, and has ended
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Mapping

from ..cluster.clock import ClusterClock
from ..cluster.timers import timer_key
from ..ports.run_table import Tally
from ..ports.store import ABSENT, Check, Commit, Put, Store
from ..storage.names import quoted
from ..storage.reading import pages, read_all
from .encoding import decode_readable
from .keys import RunKeys
from .ready_queues import Need, ReadyQueue, rank_of
from .state import LATEST, ON_TIMER, RunRecord, Status, encode
from .storage import FIRST_PAGE, PAGE, Assignment, Filter, Slot, TimedRun

__all__ = ["StoreStorage", "after_all_under", "first_segment", "path_in_index"]

_INDEXES = frozenset({*Status, "ready", "own", "timer", "by", "slot", "tally"})


def path_in_index(key: str) -> str:
    """Return the path of the run that an index entry refers to."""
    return "/".join(key.rsplit("/", 2)[1:])


def _timed_run(key: str) -> TimedRun:
    return TimedRun(path_in_index(key), float(key.rsplit("/", 3)[1]))


def first_segment(key: str, prefix: str) -> str:
    """Return the first segment of `key` after `prefix`."""
    return key[len(prefix) :].partition("/")[0]


def after_all_under(prefix: str, segment: str) -> str:
    """Return the start key of a scan that skips all keys under `<prefix><segment>/`."""
    return f"{prefix}{segment}0"  # "0" sorts right after "/".


class StoreStorage:
    """A `RunStorage`, which documents the methods."""

    def __init__(self, store: Store, keys: RunKeys) -> None:
        self._store = store
        self._keys = keys
        self._root = keys.unwatched
        self._owned = f"{self._root}own/"
        self._timers = f"{self._root}timer/"
        self._ready = f"{self._root}ready/"
        self.without_queue: list[str] = [
            self._ready + ReadyQueue(need).encode() for need in (Need.ROOM, Need.CODE)
        ]
        """The key prefixes of the queued runs that are in no named queue."""

    # The keys of index entries.

    def is_index(self, key: str) -> bool:
        """Return whether a key of the Store is that of an index entry."""
        return key.startswith(self._root) and first_segment(key, self._root) in _INDEXES

    def with_status(self, status: Status) -> str:
        """Return the key prefix of the index entries of the runs that have `status`."""
        if status is Status.QUEUED:
            return self._ready
        if status is Status.RUNNING:
            return self._owned
        if status in ON_TIMER:
            return f"{self._timers}{status}/"
        return f"{self._root}{status}/"

    def in_ready_queue(self, ready: ReadyQueue) -> str:
        """Return the key prefix of the index entries in a ready queue."""
        return f"{self._ready}{ready.encode()}/"

    def index(self, run: RunRecord, path: str) -> str:
        """Return the key of the index entry for the state of the run `path`."""
        status = run.status
        if status is Status.RUNNING:
            return f"{self._owned}{run.ownership.owner}/{path}"
        if status is Status.QUEUED:
            return f"{self._queued_with(run)}{run.wait.queued_at:017.6f}/{path}"
        if status is Status.PARKED:
            return self.with_status(status) + path
        if status in ON_TIMER:
            return timer_key(self.with_status(status), run.wait.wake_at, path)
        return f"{self.with_status(status)}{LATEST - run.outcome.ended:017.6f}/{path}"

    def _queued_with(self, run: RunRecord) -> str:
        ready = ReadyQueue.of(run)
        prefix = self.in_ready_queue(ready)
        if ready.need is Need.SLOT:
            prefix += f"{rank_of(run):02}/{quoted(run.routing.key)}/"
        return prefix

    def _slot(self, run: RunRecord, path: str) -> str:
        key = f"{self._root}slot/{run.routing.queue}/{quoted(run.routing.key)}/{path}"
        if run.ownership.lender:
            return f"{key}/{run.ownership.lender}"
        return key

    def _with_attribute(self, name: str, value: str) -> str:
        return f"{self._root}by/{name}/{quoted(value)}/"

    def indexes(self, run: RunRecord | None) -> list[str]:
        if run is None:
            return []
        return self._indexes(run, run.path)

    def _indexes(self, run: RunRecord, path: str) -> list[str]:
        indexes = [self.index(run, path)]
        if run.ownership.owner and run.status is not Status.RUNNING:
            indexes.append(f"{self._owned}{run.ownership.owner}/{path}")
        if run.ownership.has_slot:
            indexes.append(self._slot(run, path))
        if run.times_out_at:
            indexes.append(timer_key(f"{self._timers}timeout/", min(run.times_out_at, LATEST - 1), path))
        for name, value in run.request.attributes.items():
            indexes.append(self._with_attribute(name, value) + path)
        chunk = run.request.chunk
        if chunk is not None and run.has_ended:
            indexes.append(
                f"{self._root}tally/{chunk.batch}/{chunk.first}/{chunk.inputs}/{run.failed_inputs}"
            )
        return indexes

    # Writing.

    def change(self, before: RunRecord | None, version: int, after: RunRecord, *, lease: int = 0) -> Commit:
        path = after.path
        key = self._keys.record(path)
        puts = [Put(key, encode(after), lease)]
        checks = [Check(key, version)]
        stale = []
        if before is not None:
            stale = self._indexes(before, path)
            if (
                before.status is after.status is Status.RUNNING
                and before.outcome.cause != after.outcome.cause
            ):
                puts.append(Put(stale[0], b"cancelled"))  # For an owner that misses the hint.
        if after.ownership.has_slot and self._slot(after, path) not in stale:
            checks.append(Check(self._slot(after, path), ABSENT))
        for index in self._indexes(after, path):
            if index in stale:
                stale.remove(index)
                # An unchanged entry is rewritten only if it gains or loses a lease.
                had_lease = before is not None and before.has_ended
                if not had_lease and not lease:
                    continue
            puts.append(Put(index, b"", lease))
        return Commit(tuple(puts), tuple(stale), tuple(checks))

    # Reading.

    async def timers(self, clock: ClusterClock) -> AsyncGenerator[list[TimedRun], None]:
        page = await self._store.scan(self._timers, limit=FIRST_PAGE)
        while page.entries:
            yield [_timed_run(entry.key) for entry in page.entries]
            if not page.more:
                return
            last = page.entries[-1].key
            if _timed_run(last).time <= await clock.now():
                page = await self._store.scan(self._timers, after=last, limit=PAGE)
            else:
                next_kind = after_all_under(self._timers, first_segment(last, self._timers))
                page = await self._store.scan(self._timers, after=next_kind, limit=FIRST_PAGE)

    async def owners(self) -> list[str]:
        return await self._segments_under(self._owned)

    async def owned_by(self, owner: str) -> list[Assignment]:
        entries = await read_all(self._store, f"{self._owned}{owner}/")
        return [Assignment(path_in_index(entry.key), bool(entry.value)) for entry in entries]

    async def ready_queues(self) -> list[ReadyQueue]:
        return [ReadyQueue.decode(name) for name in await self._segments_under(self._ready)]

    async def _segments_under(self, prefix: str) -> list[str]:
        """Return the distinct segments that follow `prefix`. This costs one read for each, plus one."""
        segments = []
        page = await self._store.scan(prefix, limit=1)
        while page.entries:
            segment = first_segment(page.entries[0].key, prefix)
            segments.append(segment)
            page = await self._store.scan(prefix, after=after_all_under(prefix, segment), limit=1)
        return segments

    async def queued(self, ready: ReadyQueue, limit: int) -> list[TimedRun]:
        found: list[TimedRun] = []
        async for entries in pages(self._store, self.in_ready_queue(ready), size=min(limit, 1000)):
            found.extend(_timed_run(entry.key) for entry in entries)
            if len(found) >= limit:
                break
        return found[:limit]

    async def count_arrivals(self, run: RunRecord, since: float, limit: int) -> int:
        prefix = self._queued_with(run)
        page = await self._store.scan(prefix, after=f"{prefix}{since:017.6f}", limit=limit)
        return len(page.entries)

    async def slots(self, queue: str) -> Mapping[str, Slot]:
        prefix = f"{self._root}slot/{queue}/"
        slots = {}
        for entry in await read_all(self._store, prefix):
            key, workflow, id_, *lender = entry.key.removeprefix(prefix).split("/")
            slots[f"{workflow}/{id_}"] = Slot(key, "/".join(lender))
        return slots

    async def find(self, wanted: Filter) -> AsyncGenerator[list[RunRecord], None]:
        for prefix in await self._prefixes_for(wanted):
            async for paths in self._paths_under(prefix):
                keys = [self._keys.record(path) for path in paths if wanted.matches_path(path)]
                entries = await asyncio.gather(*(self._store.get(key) for key in keys))
                yield decode_readable({entry.key: entry.value for entry in entries if entry is not None})

    async def _prefixes_for(self, wanted: Filter) -> list[str]:
        if wanted.attributes:  # One index is enough, because the caller checks the other attributes.
            name = next(iter(wanted.attributes))
            return [self._with_attribute(name, wanted.attributes[name])]
        prefixes: list[str] = []
        for status in wanted.statuses:
            if status is Status.QUEUED and wanted.queue:
                for ready in await self.ready_queues():
                    may_have_any_queue = ready.need in {Need.CODE, Need.ANY_NODE}
                    if may_have_any_queue or ready.queue == wanted.queue:
                        prefixes.append(self.in_ready_queue(ready))
            else:
                prefixes.append(self.with_status(status))
        return prefixes

    async def count(self, status: Status, *, limit: int) -> Counter[str]:
        counts: Counter[str] = Counter()
        async for paths in self._paths_under(self.with_status(status), min(limit, PAGE)):
            left = limit - counts.total()
            counts.update(path.partition("/")[0] for path in paths[:left])
            if len(paths) >= left:
                break
        return counts

    async def _paths_under(self, prefix: str, page_size: int = PAGE) -> AsyncIterator[list[str]]:
        async for entries in pages(self._store, prefix, size=page_size):
            yield [path_in_index(entry.key) for entry in entries]
            await asyncio.sleep(0)  # An embedded engine never yields, and the node has calls to serve.

    async def tally(self, batch: str) -> Tally:
        total = Tally(0, 0)
        for entry in await read_all(self._store, f"{self._root}tally/{batch}/"):
            _, inputs, failed = entry.key.rsplit("/", 2)
            total = Tally(total.inputs + int(inputs), total.failed + int(failed))
        return total
