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
    held/<queue>/<key>/<time>/<run>           the run holds only its key, until its retry at that time
    tally/<batch>/<first>/<inputs>/<failed>   the run is a chunk of a batch, and has ended
"""

import asyncio
import logging
from collections import Counter, defaultdict
from collections.abc import AsyncGenerator, AsyncIterator, Mapping, Sequence
from contextlib import suppress
from operator import attrgetter

from ..cluster.clock import ClusterClock
from ..cluster.timers import timer_key
from ..codec import PLAIN_PAYLOADS, PayloadHook
from ..errors import Conflict
from ..ports.fingerprints import MAX_FINGERPRINTS, fingerprint_of
from ..ports.run_table import ErrorGroup, KeyBacklog, Tally, is_run_key
from ..ports.store import ABSENT, Check, Commit, Entry, Put, Store
from ..storage.names import quoted
from ..storage.reading import pages, read_all
from .columns import error_of
from .encoding import decode_readable, encode_run
from .filters import Cursor, Filter
from .keys import RunKeys
from .queues import Queue
from .ready_queues import Need, ReadyQueue, rank_of
from .state import LATEST, ON_TIMER, RunRecord, Status
from .storage import FIRST_PAGE, PAGE, Assignment, Counts, Front, Occupancy, Slot, Successes, TimedRun

_log = logging.getLogger("coterie.workflows")

_INDEXES = frozenset({*Status, "ready", "own", "timer", "by", "slot", "held", "tally"})
_OVERDUE_S = 5.0
_MAX_SINGLE_READS = 10_000
"""For more runs than this, scanning all records is faster than reading each by its key."""


def path_in_index(key: str) -> str:
    """Return the path of the run that an index entry refers to."""
    return "/".join(key.rsplit("/", 2)[1:])


def _timed_runs(entries: Sequence[Entry]) -> list[TimedRun]:
    """Parse the keys of index entries, and log those that are unreadable, so that they hide no other runs."""
    runs = []
    for entry in entries:
        try:
            _, time, task, id_ = entry.key.rsplit("/", 3)
            runs.append(TimedRun(f"{task}/{id_}", float(time)))
        except ValueError:
            _log.error("skipping %s: this version of Coterie cannot read that index entry", entry.key)
    return runs


def first_segment(key: str, prefix: str) -> str:
    """Return the first segment of `key` after `prefix`."""
    return key[len(prefix) :].partition("/")[0]


def after_all_under(prefix: str, segment: str) -> str:
    """Return the start key of a scan that skips all keys under `<prefix><segment>/`."""
    return f"{prefix}{segment}0"  # "0" sorts right after "/".


def _merge_into(groups: dict[tuple[str, ...], ErrorGroup], new: ErrorGroup) -> None:
    group = groups.setdefault((new.task, new.status, new.error, new.fingerprint), new)
    if group is not new:
        group.count += new.count
        group.has_other_messages |= new.message != group.message
        group.message = min(group.message, new.message)
        group.latest = max(group.latest, new.latest)


def _slots_in(entries: Sequence[Entry], prefix: str) -> dict[str, Slot]:
    slots = {}
    for entry in entries:
        key, workflow, id_, *lender = entry.key.removeprefix(prefix).split("/")
        slots[f"{workflow}/{id_}"] = Slot(key, "/".join(lender))
    return slots


class _Occupancy:
    """An `Occupancy` that knows all slots. If `running` is given, only the runs with those paths work."""

    def __init__(self, slots: Mapping[str, Slot], held_keys: Sequence[str], running: set[str] | None) -> None:
        self._slots = slots
        self._running = running
        self._lenders = {slot.lender for slot in slots.values()}
        self._by_key = Counter(held_keys)
        self._by_key.update(
            slot.key
            for slot in slots.values()
            if slot.lender not in slots or slots[slot.lender].key != slot.key
        )

    async def shares(self) -> int:
        if self._running is not None:
            return len((self._running & self._slots.keys()) - self._lenders)
        return sum(slot.lender not in self._slots for slot in self._slots.values())

    async def of_key(self, key: str) -> int:
        return self._by_key[key]

    async def key_to_lend(self, lender: str) -> str | None:
        return self._slots[lender].key if lender in self._slots and lender not in self._lenders else None


class StoreStorage:
    """Implements `RunStorage`, which documents the methods."""

    def __init__(self, store: Store, keys: RunKeys, hook: PayloadHook = PLAIN_PAYLOADS) -> None:
        self._hook = hook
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
        if run.holds_key:
            held = f"{self._root}held/{run.routing.queue}/{quoted(run.routing.key)}/"
            indexes.append(timer_key(held, run.wait.wake_at, path))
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
        puts = [Put(key, encode_run(after, self._hook), lease)]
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

    async def timers(self, clock: ClusterClock) -> AsyncGenerator[list[TimedRun]]:
        page = await self._store.scan(self._timers, limit=FIRST_PAGE)
        while page.entries:
            timers = _timed_runs(page.entries)
            yield timers
            if not page.more:
                return
            last = page.entries[-1].key
            has_unreadable = len(timers) < len(page.entries)
            if has_unreadable or timers[-1].time <= await clock.now():
                page = await self._store.scan(self._timers, after=last, limit=PAGE)
            else:
                next_kind = after_all_under(self._timers, first_segment(last, self._timers))
                page = await self._store.scan(self._timers, after=next_kind, limit=FIRST_PAGE)

    async def owners(self) -> list[str]:
        return await self._segments_under(self._owned)

    async def owned_by(self, owner: str) -> list[Assignment]:
        entries = await read_all(self._store, f"{self._owned}{owner}/")
        return [Assignment(path_in_index(entry.key), bool(entry.value)) for entry in entries]

    async def ready_queues(self, prefix: str = "") -> list[ReadyQueue]:
        """Return the ready queues that have runs, and whose names begin with `prefix`."""
        return [ReadyQueue.decode(prefix + name) for name in await self._segments_under(self._ready + prefix)]

    async def _segments_under(self, prefix: str) -> list[str]:
        """Return the distinct segments that follow `prefix`. This costs one read for each, plus one."""
        segments = []
        page = await self._store.scan(prefix, limit=1)
        while page.entries:
            segment = first_segment(page.entries[0].key, prefix)
            segments.append(segment)
            page = await self._store.scan(prefix, after=after_all_under(prefix, segment), limit=1)
        return segments

    async def fronts(self, limit: int) -> list[Front]:
        fronts = []
        for ready in await self.ready_queues():
            by_workflow = defaultdict[str, list[TimedRun]](list)
            for run in await self._queued(ready, limit):
                by_workflow[run.path.partition("/")[0]].append(run)
            for runs in by_workflow.values():
                oldest = min(runs, key=attrgetter("time"))
                fronts.append(Front(ready, len(runs), oldest))
        return fronts

    async def _queued(self, ready: ReadyQueue, limit: int) -> list[TimedRun]:
        found: list[TimedRun] = []
        async for entries in pages(self._store, self.in_ready_queue(ready), size=min(limit, 1000)):
            found.extend(_timed_runs(entries))
            if len(found) >= limit:
                break
        return found[:limit]

    async def count_arrivals(self, run: RunRecord, since: float, limit: int) -> int:
        prefix = self._queued_with(run)
        page = await self._store.scan(prefix, after=f"{prefix}{since:017.6f}", limit=limit)
        return len(page.entries)

    async def slots(self, queue: str, limit: int = PAGE) -> Mapping[str, Slot]:
        prefix = f"{self._root}slot/{queue}/"
        return _slots_in((await self._store.scan(prefix, limit=limit)).entries, prefix)

    async def occupancy(self, queue: Queue, now: float, *, of_keys: bool = False) -> Occupancy:
        prefix = f"{self._root}slot/{queue.name}/"
        slots = _slots_in(await read_all(self._store, prefix), prefix)
        running = None
        if queue._limits_work:
            running = {path_in_index(entry.key) for entry in await read_all(self._store, self._owned)}
        return _Occupancy(slots, await self._held_keys(queue.name, now) if of_keys else (), running)

    async def _held_keys(self, queue: str, now: float) -> list[str]:
        """Return the quoted keys that retrying tasks hold. Read them between the slots and the ready runs."""
        prefix = f"{self._root}held/{queue}/"
        keys = []
        for entry in await read_all(self._store, prefix):
            [holder] = _timed_runs([entry])
            if holder.time > now - _OVERDUE_S or await self._is_current(entry, holder.path):
                keys.append(first_segment(entry.key, prefix))
        return keys

    async def _is_current(self, index: Entry, path: str) -> bool:
        """Delete an entry that its run no longer has. Older data has such entries."""
        record = await self._store.get(self._keys.record(path))
        runs = [] if record is None else decode_readable({record.key: record.value})
        if any(index.key in self.indexes(run) for run in runs):
            return True
        with suppress(Conflict):
            await self._store.commit(Commit(deletes=(index.key,), checks=(Check(index.key, index.version),)))
        return False

    async def key_backlogs(self, queue: str, limit: int) -> list[KeyBacklog]:
        counts = Counter[str]()
        oldest: dict[str, float] = {}
        async for entries in pages(self._store, self.in_ready_queue(ReadyQueue(Need.SLOT, queue))):
            for _, key, time, _, _ in (entry.key.rsplit("/", 4) for entry in entries):
                if key:
                    counts[key] += 1
                    oldest[key] = min(float(time), oldest.get(key, LATEST))
            await asyncio.sleep(0)  # An embedded engine never yields.
        return [KeyBacklog(key, count, oldest[key]) for key, count in counts.most_common(limit)]

    # Searching. No index has the runs in the order of their start, so a search reads all candidates.

    async def find(self, wanted: Filter, page_size: int = PAGE) -> AsyncGenerator[list[RunRecord]]:
        cursors = [Cursor.of(run) async for page in self._matches(wanted) for run in page]
        cursors.sort(reverse=True)
        for first in range(0, len(cursors), page_size):
            page = cursors[first : first + page_size]
            runs = await self._read([cursor.path.removesuffix("/") for cursor in page])
            unchanged = set(page)  # Another run may have taken the id since.
            yield [run for run in runs if wanted.matches(run) and Cursor.of(run) in unchanged]

    async def _matches(self, wanted: Filter) -> AsyncIterator[list[RunRecord]]:
        """Yield each matching run once, in any order."""
        paths = await self._few_candidates(wanted)
        if paths is not None:
            for first in range(0, len(paths), PAGE):
                yield list(filter(wanted.matches, await self._read(paths[first : first + PAGE])))
            return
        prefix = self._keys.records
        if wanted.task:
            prefix += f"{wanted.task}/"
        async for entries in pages(self._store, prefix, size=PAGE):
            runs = decode_readable(
                {entry.key: entry.value for entry in entries if is_run_key(entry.key)}, self._hook
            )
            yield list(filter(wanted.matches, runs))
            await asyncio.sleep(0)

    async def _few_candidates(self, wanted: Filter) -> list[str] | None:
        """Return the paths that the indexes have for a filter, or None if a scan is better."""
        if wanted.attributes:
            name = next(iter(wanted.attributes))
            prefixes = [self._with_attribute(name, wanted.attributes[name])]
        elif Status.DONE in wanted.statuses:
            return None
        else:
            prefixes = [self.with_status(status) for status in wanted.statuses]
        candidates: dict[str, None] = {}
        for prefix in prefixes:
            async for paths in self._paths_under(prefix):
                candidates |= dict.fromkeys(filter(wanted.matches_path, paths))
                if len(candidates) > _MAX_SINGLE_READS:
                    return None
        return list(candidates)

    async def _read(self, paths: Sequence[str]) -> list[RunRecord]:
        entries = await asyncio.gather(*(self._store.get(self._keys.record(path)) for path in paths))
        return decode_readable({entry.key: entry.value for entry in entries if entry is not None}, self._hook)

    async def _paths_under(self, prefix: str) -> AsyncIterator[list[str]]:
        async for entries in pages(self._store, prefix, size=PAGE):
            yield [path_in_index(entry.key) for entry in entries]
            await asyncio.sleep(0)  # An embedded engine never yields, and the node has calls to serve.

    async def count(self, wanted: Filter) -> Counts:
        counts: Counts = Counter()
        if wanted.needs_records:
            async for runs in self._matches(wanted):
                counts.update((run.name, run.status) for run in runs)
            return counts
        for status in wanted.statuses:
            async for page in self._paths_under(self.with_status(status)):
                paths = list(filter(wanted.matches_path, page))
                if status is Status.RUNNING:  # This index also has finished runs that are being cleaned up.
                    paths = [run.path for run in await self._read(paths) if run.status is status]
                counts.update((path.partition("/")[0], status) for path in paths)
        return counts

    async def count_by_queue(self) -> Counts:
        counts: Counts = Counter()
        async for runs in self._matches(Filter(statuses=(Status.QUEUED, Status.RUNNING))):
            counts.update((run.routing.queue, run.status) for run in runs)
        return counts

    async def count_by_time(self, wanted: Filter, step_s: int) -> Counter[tuple[int, Status]]:
        counts: Counter[tuple[int, Status]] = Counter()
        async for runs in self._matches(wanted):
            counts.update((int(run.outcome.ended // step_s), run.status) for run in runs)
        return counts

    async def errors(self, wanted: Filter) -> list[ErrorGroup]:
        groups: dict[tuple[str, ...], ErrorGroup] = {}
        async for runs in self._matches(wanted):
            for run in runs:
                error = error_of(run)
                if error is None:
                    continue
                key = (run.name, run.status.value, error.type_name, fingerprint_of(error.message))
                time = run.outcome.ended or run.request.created
                _merge_into(groups, ErrorGroup(*key, 1, error.message, False, time))
        ranks: Counter[tuple[str, ...]] = Counter()
        bounded: dict[tuple[str, ...], ErrorGroup] = {}
        for group in sorted(groups.values(), key=lambda group: (-group.count, group.message)):
            ranks[group.task, group.status, group.error] += 1
            if ranks[group.task, group.status, group.error] > MAX_FINGERPRINTS:
                group.fingerprint = ""
            _merge_into(bounded, group)
        return list(bounded.values())

    async def successes(self, latest: int) -> dict[str, Successes]:
        counts: Counter[str] = Counter()
        latest_paths: dict[str, list[str]] = {}
        async for paths in self._paths_under(self.with_status(Status.DONE)):
            for path in paths:
                task = path.partition("/")[0]
                counts[task] += 1
                if counts[task] <= latest:
                    latest_paths.setdefault(task, []).append(path)
        return {
            task: Successes(count, False, await self._read(latest_paths[task]))
            for task, count in counts.items()
        }

    async def tally(self, batch: str) -> Tally:
        total = Tally(0, 0)
        for entry in await read_all(self._store, f"{self._root}tally/{batch}/"):
            _, inputs, failed = entry.key.rsplit("/", 2)
            total = Tally(total.inputs + int(inputs), total.failed + int(failed))
        return total
