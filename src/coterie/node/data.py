"""Moves the data of an app between engines, or between an engine and a file.

An import compares what there is with what there should be, in the order of the keys, and writes only the
differences. It does so again until there are none. So an interrupted one resumes where it stopped, one that
began while nodes were running ends with a short round, and all that was written has been read again.

Leases and what nodes hold under them are not data: locks, memberships, and claims of calls under way.
"""

from __future__ import annotations

import math
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Protocol

from ..errors import AlreadyExists, Conflict, InvalidConfiguration, NotFound, Unsupported
from ..kernel import NodeConfig, Retention
from ..kernel.commits import fitting, piece_bytes
from ..ports import Log, Store, mask_url
from ..ports.log import Stored
from ..ports.store import Commit, Entry, Put
from ..ports.system import SystemClock, SystemEntropy
from .blocks import blocks_of
from .data_file import DataFile, Item, Partition, Writer, check_new, differences
from .engines import open_engines
from .moved import Ends, Move, read_move, serve_moved, stays_behind, write_move
from .moved_log import MovedLog, copied, original
from .regions import check_region, check_settings, check_store, region_key

__all__ = ["Difference", "EngineData", "Source", "compare", "export_data", "import_data", "open_data"]

_PAGE_BYTES = 8 * 1024 * 1024
_APPEND_RECORDS = 100
_APPEND_BYTES = 512 * 1024
_LEASE_KEYS = 1000
"""How many entries share a lease. Some engines keep the names of all in one record."""
_NOT_COPIED = -(2**53)
"""Added to the offsets of records that no import has written, so that they are before all others."""
_ROUNDS = 10
"""How often an import looks for differences before it gives up on a source that keeps changing."""


@dataclass(slots=True)
class Difference:
    """How the data of a source differs from that of an engine, and how much the source has."""

    entries: int = 0
    records: int = 0
    missing: int = 0
    """Entries and records that the engine lacks, or has in another form than the source."""
    extra: int = 0
    """Entries and topics that the source lacks."""

    def __bool__(self) -> bool:
        return bool(self.missing or self.extra)


Progress = Callable[[Difference], None]
"""Called with what was found so far."""


def _ignore(_: Difference) -> None: ...


class Source(Protocol):
    """The data of one app."""

    def entries(self) -> AsyncIterator[Item]:
        """Yield all entries, in the order of their keys."""
        ...

    def records(self) -> AsyncIterator[Partition | Stored]:
        """Yield each partition of each topic, followed by its records."""
        ...

    async def is_used(self) -> bool:
        """Return whether nodes may change the data."""
        ...

    async def version(self) -> int:
        """Return a version that no entry exceeds, nor the token of any earlier lock."""
        ...


class EngineData:
    """The data of the app called `app` in an engine, whose URL for messages is `name`."""

    def __init__(
        self, app: str, config: NodeConfig, store: Store, log: Log | None, *, name: str = "the engine"
    ) -> None:
        self.app = app
        self.store = store
        self.log = log
        self.name = name
        self.region: str = config.region
        self._config = config
        self._blocks = tuple(blocks_of(None))

    async def entries(self, after: str = "") -> AsyncIterator[Item]:
        """Yield all entries whose keys come after `after`, in the order of their keys."""
        limit, more = 100, True
        while more:
            page = await self.store.scan(f"{self.app}/", after=after, limit=limit)
            for entry in page.entries:
                kept_s = self._kept_s(entry) if entry.lease else 0
                if (kept_s or not entry.lease) and not stays_behind(self.app, entry.key):
                    yield Item(entry.key, entry.value, kept_s)
            if page.entries:
                after = page.entries[-1].key
                size = sum(len(entry.key) + len(entry.value) for entry in page.entries)
                limit = max(1, min(10_000, _PAGE_BYTES * len(page.entries) // size))
            more = page.more

    def _kept_s(self, entry: Entry) -> int:
        return math.ceil(max(block.retention_s(self.app, self._config, entry) for block in self._blocks))

    async def topics(self) -> dict[str, int]:
        """Return the number of partitions of each topic of the app, in the order of their names."""
        topics = await self.log.topics() if self.log is not None else {}
        return {topic: topics[topic] for topic in sorted(topics) if topic.startswith(f"{self.app}.")}

    async def shown_log(self) -> MovedLog:
        """Return the log as nodes see it."""
        assert self.log is not None  # noqa: S101 - it has topics
        move = await read_move(self.store, self.app)
        return MovedLog(self.log, {} if move is None else move.ends)

    async def records(self) -> AsyncIterator[Partition | Stored]:
        """Yield each partition of each topic, followed by its records."""
        for topic, partitions in (await self.topics()).items():
            log = await self.shown_log()
            for partition in range(partitions):
                bounds = await log.bounds(topic, partition)
                yield Partition(topic, partition, partitions, bounds.next)
                async for stored in _records_of(log, topic, partition):
                    yield stored

    async def is_used(self) -> bool:
        """Return whether a node of the app is a member, or was until a moment ago."""
        return bool((await self.store.scan(f"{self.app}/member/", limit=1)).entries)

    async def version(self) -> int:
        """Return the last version that the engine has given out."""
        return await self.store.commit(Commit())


async def _records_of(log: Log, topic: str, partition: int) -> AsyncIterator[Stored]:
    """Yield the records of one partition."""
    offset, limit = 0, 100
    while records := (segment := await log.read(topic, partition, offset, limit=limit)).records:
        for stored in records:
            yield stored
        offset = segment.next_offset
        size = sum(len(stored.record.value) + 1 for stored in records)
        limit = max(1, min(10_000, _PAGE_BYTES * len(records) // size))


@asynccontextmanager
async def open_data(
    app: str, config: NodeConfig, *, url: str = "", source: bool = False
) -> AsyncIterator[EngineData]:
    """Open the data of an app where `config` says, or at `url`.

    A `source` shows imported entries with the versions that nodes see. Raises `InvalidConfiguration` if the
    data belongs to another region than that of `config`.
    """
    check_settings(config)
    if url:
        config = replace(config, engine=url, store="", events="")
    name = mask_url(config.store or config.engine_url(app))
    async with AsyncExitStack() as stack:
        opened = await open_engines(app, config, stack, clock=SystemClock(), entropy=SystemEntropy())
        await check_store(opened.store, app, config.region)
        store = await serve_moved(opened.store, app) if source else opened.store
        yield EngineData(app, config, store, opened.log, name=name)


async def export_data(data: EngineData, path: Path, progress: Progress = _ignore) -> Difference:
    """Write the data to a file that must not exist, and compare the two; return how much it is.

    Nodes must not run. An export that was interrupted resumes where it stopped.
    """
    check_new(path)
    await _check_unused(data, data.name)
    part = path.with_name(path.name + ".part")
    writer = Writer(part, data.app)
    try:
        async for item in data.entries(writer.last_key):
            writer.add(item)
            progress(Difference(writer.entries, writer.records))
        async for each in data.records():
            writer.add(each)
            progress(Difference(writer.entries, writer.records))
        writer.finish(await data.version())
    finally:
        writer.close()
    if not (writer.entries or writer.records):
        part.unlink()
        raise NotFound(
            f"{data.name} has no data of the app {data.app!r}", hint="name its engine: --engine URL"
        )
    found = await compare(DataFile(part, data.app), data, progress)
    if found:
        part.unlink()
        raise Conflict(
            f"somebody has changed the data while it was exported from {data.name}", hint="try again"
        )
    part.rename(path)
    return found


async def import_data(
    source: Source,
    target: EngineData,
    *,
    running: bool = False,
    replace: bool = False,
    progress: Progress = _ignore,
) -> Difference:
    """Write the data of `source` to an engine, and return how much it is.

    No node of the app starts on the engine until the import is finished. With `running`, nodes may change the
    source meanwhile: the import stays unfinished, and the next one has little left to do. With `replace`,
    other data of the app in the engine is deleted. Data of another region is refused.
    """
    await _check_region(source, target)
    await _check_unused(target, target.name)
    if not running:
        await _check_unused(source, "the source")
    move = await read_move(target.store, target.app)
    in_place = await _topics_stay(source, target)
    if (move is None or move.done) and not replace:
        async for item in target.entries():
            raise AlreadyExists(
                f"{target.name} has data of the app {target.app!r} already, such as {item.key!r}",
                hint="name another engine, or delete that data with --replace",
            )
        if in_place is None:
            async for line in target.records():
                if isinstance(line, Stored):
                    raise AlreadyExists(
                        f"{target.name} has topics of the app {target.app!r} already",
                        hint="name another engine, or delete what they hold with --replace",
                    )
    base = 0 if move is None else move.base
    await write_move(target.store, target.app, Move(base, done=False))
    for _ in range(_ROUNDS):
        round_ = _Round(source, target, progress, write=True, topics=in_place is None)
        found = await round_.run()
        if running:
            return found
        if not found:
            break
    else:
        raise Conflict("somebody changes the source all the time", hint="stop what uses it, and import again")
    await _check_unused(source, "the source")
    await _check_unused(target, target.name)
    base = max(base, await source.version())
    await write_move(
        target.store, target.app, Move(base, done=True, ends=round_.ends if in_place is None else in_place)
    )
    return found


async def _topics_stay(source: Source, target: EngineData) -> Ends | None:
    """Return where earlier imports ended if the topics stay where they are, and None if they are copied.

    They stay if the source is an engine that keeps none, or if both engines use the same log.
    """
    if not isinstance(source, EngineData):
        return None
    if source.log is not None:
        if target.log is None:
            return None
        probe = f"import-{SystemEntropy().identifier()}"
        await target.log.create(probe, 1)
        try:
            if probe not in await source.log.topics():
                return None
        finally:
            await target.log.delete(probe)
    move = await read_move(source.store, source.app)
    return {} if move is None else move.ends


async def _check_region(source: Source, target: EngineData) -> None:
    is_marked = False
    if isinstance(source, EngineData):
        is_marked = await check_store(source.store, target.app, target.region)
    else:
        async for item in source.entries():
            if item.key == region_key(target.app):
                check_region(item.value, target.region, "the source")
                is_marked = True
    if target.region and not is_marked:
        raise InvalidConfiguration(
            f"the source has no region, so it may hold tenants whose home is not {target.region!r}",
            hint="if all its data belongs there, first start a node on it with that region",
        )


async def _check_unused(data: Source, name: str) -> None:
    if await data.is_used():
        raise Conflict(
            f"nodes of the app run on {name}, or did until a moment ago",
            hint="stop them; a node that was killed is forgotten after some seconds",
        )


async def compare(source: Source, target: EngineData, progress: Progress = _ignore) -> Difference:
    """Return how the data of an engine differs from that of `source`. Changes nothing."""
    return await _Round(source, target, progress, write=False).run()


class _Round:
    """Compares a source with an engine, and with `write` makes the engine's data the same."""

    def __init__(
        self, source: Source, target: EngineData, progress: Progress, *, write: bool, topics: bool = True
    ) -> None:
        self._source = source
        self._target = target
        self._progress = progress
        self._write = write
        self._topics = topics
        self._found = Difference()
        self._puts: list[Item] = []
        self._deletes: list[str] = []
        self._bytes = 0
        self._leases: dict[int, Retention] = {}
        self._leased = 0
        self._records: list[Stored] = []
        self.ends: Ends = {}
        """Where each partition ends, on the engine and in the source."""

    async def run(self) -> Difference:
        """Compare everything once."""
        async for wanted, there in differences(self._wanted(), self._target.entries()):
            if wanted is not None:
                self._found.missing += 1
                if self._puts and _kind(self._puts[-1]) != _kind(wanted):
                    await self._commit()  # A recorded step must not have the version of what it wrote.
                self._puts.append(wanted)
                self._bytes += len(wanted.value)
            elif there is not None and there.key != region_key(self._target.app):  # It keeps its region.
                self._found.extra += 1
                self._deletes.append(there.key)
            if (
                len(self._puts) + len(self._deletes) >= fitting(self._target.store)
                or self._bytes > piece_bytes(self._target.store) // 2  # The last value may be a whole one.
            ):
                await self._commit()
        await self._commit()
        if self._topics:
            await self._compare_records()
        return self._found

    async def _wanted(self) -> AsyncIterator[Item]:
        async for item in self._source.entries():
            self._found.entries += 1
            self._progress(self._found)
            yield item

    async def _commit(self) -> None:
        puts, deletes, self._puts, self._deletes, self._bytes = self._puts, self._deletes, [], [], 0
        if self._write and (puts or deletes):
            stored = [Put(item.key, item.value, await self._lease(item.kept_s)) for item in puts]
            # The last commit of the import is not relaxed, and is lost if one of these is.
            await self._target.store.commit(Commit(tuple(stored), tuple(deletes), relaxed=True))

    async def _lease(self, kept_s: int) -> int:
        if not kept_s:
            return 0
        retention = self._leases.setdefault(kept_s, Retention(self._target.store, kept_s))
        self._leased += 1
        if self._leased % _LEASE_KEYS == 0:
            retention.forget()
        return await retention.lease()

    # Topics

    async def _compare_records(self) -> None:
        """Append what partitions lack, and delete what the source has deleted as too old.

        A partition that has something else is emptied. The next round then writes all of it.
        """
        place, there = None, _nothing()
        async for line in self._source.records():
            if isinstance(line, Partition):
                await self._end_partition(place, there)
                place, there = line, await self._begin_partition(line)
                continue
            assert place is not None  # noqa: S101 - the source says where its records belong
            self._found.records += 1
            self._progress(self._found)
            known = None if self._records else await self._next(place, there, line.offset)
            if known == line:
                continue
            if known is not None:
                await self._trim(place)
                there = _nothing()
            self._found.missing += 1
            if len(self._records) >= _APPEND_RECORDS or self._bytes + len(line.record.value) > _APPEND_BYTES:
                await self._append(place)
            self._records.append(line)
            self._bytes += len(line.record.value)
        await self._end_partition(place, there)

    async def _begin_partition(self, place: Partition) -> AsyncIterator[tuple[int, Stored]]:
        log = self._target.log
        if log is None:
            raise Unsupported(
                f"{self._target.name} keeps no topics, such as {place.topic!r}",
                hint="name an engine for them, too: --events URL",
            )
        if self._write:
            try:
                await log.create(place.topic, place.partitions)
            except Conflict:
                await log.delete(place.topic)
                await log.create(place.topic, place.partitions)
        return self._existing(log, place)

    async def _existing(self, log: Log, place: Partition) -> AsyncIterator[tuple[int, Stored]]:
        """Yield the records that are there: the engine's offset, and the record as it was in the source."""
        base = _NOT_COPIED if self._write else (await self._target.shown_log()).base(*place.name)
        with suppress(NotFound):  # A comparison makes no topics.
            async for stored in _records_of(log, *place.name):
                yield stored.offset, original(stored, base)

    async def _next(
        self, place: Partition, there: AsyncIterator[tuple[int, Stored]], offset: int
    ) -> Stored | None:
        """Return the next record that is there, from an offset of the source on."""
        old = False
        async for at, stored in there:
            if stored.offset >= offset:
                if old:
                    await self._trim(place, at)
                return stored
            self._found.extra += not old
            old = True
        if old:
            await self._trim(place)
        return None

    async def _end_partition(self, place: Partition | None, there: AsyncIterator[tuple[int, Stored]]) -> None:
        if place is not None:
            await self._append(place)
            if await anext(there, None) is not None:
                self._found.extra += 1
                await self._trim(place)
            end = (await self._target.log.bounds(*place.name)).next if self._write and self._target.log else 0
            self.ends.setdefault(place.topic, []).append((end, place.next))

    async def _append(self, place: Partition) -> None:
        records, self._records, self._bytes = self._records, [], 0
        if self._write and records and self._target.log is not None:
            await self._target.log.append(*place.name, [copied(stored) for stored in records])

    async def _trim(self, place: Partition, before: int | None = None) -> None:
        """Delete the records before an offset of the engine, or all."""
        if self._write and self._target.log is not None:
            end = (await self._target.log.bounds(*place.name)).next
            await self._target.log.trim(*place.name, end if before is None else before)


def _kind(item: Item) -> tuple[str, bool]:
    """Return the block that an entry belongs to, and whether it expires."""
    return item.key.split("/", 2)[1], item.kept_s > 0


async def _nothing() -> AsyncIterator[tuple[int, Stored]]:
    empty: tuple[tuple[int, Stored], ...] = ()
    for each in empty:
        yield each
