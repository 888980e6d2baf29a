"""Scans and watches over the databases of a split.

During a move, two databases have copies of a partition. A reader takes the one that the routing table names,
and then reads the table again. If it is unchanged, that copy was complete and current: see `mover`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import AsyncExitStack
from typing import TypeVar

from ....ports.background import cancel_and_wait
from ....ports.store import Batch, Change, Entry, Page, Store, Watch
from .partitions import Partitions, Waiting
from .records import Placement

__all__ = ["SplitWatch", "filtered", "merged", "scan", "together"]

T = TypeVar("T")


async def together(work: Iterable[Awaitable[T]]) -> list[T]:
    """Run all of `work` at once and to its end. Then return the results, or raise the first error."""
    results = []
    for result in await asyncio.gather(*work, return_exceptions=True):
        if isinstance(result, BaseException):
            raise result
        results.append(result)
    return results


async def filtered(
    store: Store, prefix: str, after: str, limit: int, show: Callable[[Entry], Entry | None]
) -> Page:
    """Scan without the entries for which `show` returns None. The page may have more than `limit`."""
    entries: list[Entry] = []
    size = limit
    while True:
        page = await store.scan(prefix, after=after, limit=size)
        entries += filter(None, map(show, page.entries))
        if not page.more or len(entries) >= min(limit, len(page.entries)):
            return Page(tuple(entries), page.revision, page.more)
        after, size = page.entries[-1].key, max(limit, 200)


def merged(pages: Sequence[Page], limit: int) -> Page:
    """Merge pages up to the key where the first incomplete one ends. The result has no revision."""
    end = min((page.entries[-1].key for page in pages if page.more), default=None)
    entries = [each for page in pages for each in page.entries if end is None or each.key <= end]
    entries.sort(key=lambda each: each.key)
    return Page(tuple(entries[:limit]), 0, end is not None or len(entries) > limit)


class _View:
    """Where the keys that start with `prefix` are, according to the routing table at one moment."""

    def __init__(self, split: Partitions, prefix: str) -> None:
        self._split = split
        self._prefix = prefix
        sharding, places = split.routing.sharding, split.routing.table.placements
        numbers = [sharding.partition(prefix)] if sharding.pins(prefix) else range(len(places))
        self.places = {number: places[number] for number in numbers}
        self.databases = sorted({place.database for place in self.places.values()})
        self._table = split.routing.table

    def place(self, key: str, database: str) -> Placement | None:
        """Return the placement of a key, or None if `database` only has a copy of it."""
        place = self.places[self._split.routing.sharding.partition(key)]
        return place if place.database == database else None

    async def settled(self, database: str) -> Store:
        """Return a database, once it has applied the commits that are decided by now."""
        split, own = self._split, [n for n, place in self.places.items() if place.database == database]
        guards = [each for each in await split.guards(database, own) if each.place.database == database]
        await together(split.verify(each) for each in guards if not each.serves)
        pending = [each for each in guards if each.will_write(self._prefix)]
        await together(split.settle(each, Waiting(split.routing)) for each in pending)
        return await split.routing.store(database)

    async def is_current(self) -> bool:
        """Return whether none of the partitions has moved since."""
        table = await self._split.routing.refresh()
        return table is self._table or all(table.placements[n] == place for n, place in self.places.items())

    async def page(self, database: str, after: str, limit: int) -> Page:
        """Scan one database."""

        def show(entry: Entry) -> Entry | None:
            place = self.place(entry.key, database)
            return None if place is None else place.shown(entry)

        return await filtered(await self.settled(database), self._prefix, after, limit, show)


async def scan(split: Partitions, prefix: str, after: str, limit: int) -> Page:
    """Scan a map of a split. A page shows one moment only if `prefix` has a whole shard key."""
    if split.routing.sharding.pins(prefix):
        page, place = await split.read(prefix, lambda store: store.scan(prefix, after=after, limit=limit))
        return Page(tuple(map(place.shown, page.entries)), page.revision + place.base, page.more)
    waiting = Waiting(split.routing)
    while True:
        view = _View(split, prefix)
        pages = await together(view.page(database, after, limit) for database in view.databases)
        if await view.is_current():
            return merged(pages, limit)
        await waiting.pause()


class SplitWatch(Watch):
    """Joins the watches of several databases. After a move, it starts again with a snapshot."""

    def __init__(self, split: Partitions, prefix: str) -> None:
        self._split = split
        self._prefix = prefix
        self._batches: asyncio.Queue[Batch] = asyncio.Queue(1)
        self._news = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self._closed = False
        self._known: set[str] = set()
        """The keys that the reader believes to exist."""

    async def __anext__(self) -> Batch:
        while not self._closed:
            if self._task is None:
                self._task = asyncio.create_task(self._run())
                self._task.add_done_callback(lambda _: self._news.set())
            if not self._batches.empty():
                return self._batches.get_nowait()
            if self._task.done():
                self._task.result()
            self._news.clear()
            await self._news.wait()
        raise StopAsyncIteration

    async def aclose(self) -> None:
        self._closed = True
        await cancel_and_wait([self._task] if self._task else [])

    async def _run(self) -> None:
        routing = self._split.routing
        while True:
            await routing.refresh()
            view = _View(self._split, self._prefix)
            async with AsyncExitStack() as stack:
                watches = {"": await stack.enter_async_context(routing.main.watch(routing.keys.table))}
                for database in view.databases:
                    store = await view.settled(database)
                    watches[database] = await stack.enter_async_context(store.watch(self._prefix))
                await self._follow(view, watches)

    async def _follow(self, view: _View, watches: dict[str, Watch]) -> None:
        """Pass batches on until a new snapshot is needed. The watch called "" is that of the table."""
        reads = {database: asyncio.ensure_future(anext(watch)) for database, watch in watches.items()}
        first = True
        try:
            while True:
                when = asyncio.FIRST_EXCEPTION if first else asyncio.FIRST_COMPLETED
                await asyncio.wait(reads.values(), return_when=when)
                batches = {database: read.result() for database, read in reads.items() if read.done()}
                reads |= {database: asyncio.ensure_future(anext(watches[database])) for database in batches}
                # A new value is real even if its partition has moved since. A deletion may be the mover's.
                doubtful = batches.pop("", None) is not None or any(
                    change.value is None for batch in batches.values() for change in batch.changes
                )
                restarted = any(each.snapshot != first for each in batches.values())
                if restarted or (doubtful and not await view.is_current()):
                    return
                await self._emit(view, batches, snapshot=first)
                first = False
        finally:
            await cancel_and_wait(tuple(reads.values()))

    async def _emit(self, view: _View, batches: dict[str, Batch], *, snapshot: bool) -> None:
        def own(changes: Callable[[Batch], Iterable[Change]]) -> tuple[Change, ...]:
            return tuple(
                Change(change.key, change.value, change.version + place.base)
                for database, batch in batches.items()
                for change in changes(batch)
                if (place := view.place(change.key, database))
            )

        changes = own(lambda batch: batch.changes)
        if snapshot:
            # A snapshot implies deletions at its own revision, but each partition counts its own versions.
            gone = sorted(self._known - {change.key for change in changes})
            await self._put(own(lambda batch: [Change(key, None, batch.revision) for key in gone]))
            changes = tuple(sorted(changes, key=lambda change: change.key))
        await self._put(changes, snapshot=snapshot)

    async def _put(self, changes: tuple[Change, ...], *, snapshot: bool = False) -> None:
        for change in changes:
            (self._known.discard if change.value is None else self._known.add)(change.key)
        if changes or snapshot:
            revision = max((change.version for change in changes), default=0)
            await self._batches.put(Batch(revision, changes, snapshot))
            self._news.set()
