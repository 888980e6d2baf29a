"""Copies the data of a stopped app from one engine to another, and verifies the copy.

Leases are not copied, nor is the state that nodes hold under them: locks, memberships, and claims of calls in
progress. The target gets a record of the move, which lets nodes continue the source's versions and offsets
(see `moved.py`). No node starts on the target until that record says that the copy is complete. By then the
source is marked as moved, so that no process connects to it.
"""

import asyncio
import hashlib
import math
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

import msgspec

from coterie._core.errors import AlreadyExists, Conflict, NotFound, Unsupported
from coterie._core.kernel.runtime import Block
from coterie._core.kernel.settings.config import NodeConfig
from coterie._core.node.blocks import blocks_of
from coterie._core.node.default_engine import require_engine
from coterie._core.node.engines import open_checked_engines, open_engines
from coterie._core.node.extensions import Extensible, OpenedEngines
from coterie._core.node.moved import Ends, Move, is_engine_metadata, read_move, write_move
from coterie._core.node.moved_log import MovedLog, copied
from coterie._core.node.successor import NOTICED_WITHIN_S
from coterie._core.ports import Log, Store, mask_url
from coterie._core.ports.log import Record, Stored
from coterie._core.ports.run_table import is_run_key
from coterie._core.ports.store import Commit, Put
from coterie._core.runs.encoding import decode_readable
from coterie._core.runs.keys import RunKeys
from coterie._core.runs.storage import RunStorage
from coterie._core.runs.store_storage import StoreStorage
from coterie._core.runs.table_storage import TableStorage, open_storage
from coterie._core.sql.engine_record import EngineIdentity, EngineRecord, engine_identity, run_once
from coterie._core.sql.tables import BaseTables
from coterie._core.storage.commits import erase, items_per_commit, piece_bytes
from coterie._core.storage.places import Successor
from coterie._core.storage.retention import Retention
from coterie._core.storage.versions import check_format
from coterie._core.system import SystemClock, SystemEntropy
from coterie._core.tasks.block import WorkflowBlock

_PAGE_BYTES = 8 * 1024 * 1024
_APPEND_RECORDS = 100
_APPEND_BYTES = 512 * 1024
_TRANSACTION_WAIT_S = 30
_LEASE_KEYS = 1000
"""How many entries share a lease. Some engines store all keys of a lease in one record."""


@dataclass(slots=True)
class Copied:
    """How many entries of the Store, and how many events, have been copied."""

    entries: int = 0
    events: int = 0


class _Item(NamedTuple):
    """An entry of the Store. Unless `kept_s` is 0, it expires that many seconds after it was copied."""

    key: str
    value: bytes
    kept_s: int


class _Data:
    """The data of one app in the engines that a configuration names."""

    def __init__(self, app: Extensible, config: NodeConfig, opened: OpenedEngines) -> None:
        self.app = app.name
        self.store: Store = opened.store
        self.log: Log | None = opened.log
        self._url = config.store or config.engine_url(app.name)
        self.name: str = mask_url(self._url)
        self._config = config
        self._runs: RunStorage = open_storage(next(iter(opened.engines), None), opened.store, app.name)
        self._is_index = StoreStorage(opened.store, RunKeys(app.name)).is_index
        self._blocks: tuple[type[Block], ...] = (*blocks_of(app), WorkflowBlock)

    def indexes_of(self, item: _Item) -> list[str]:
        """Return the keys of the index entries that this engine needs if `item` is the record of a run."""
        if not is_run_key(item.key):
            return []
        return [key for run in decode_readable({item.key: item.value}) for key in self._runs.indexes(run)]

    async def entries(self, *, with_indexes: bool = False) -> AsyncIterator[_Item]:
        """Yield the entries in the order of their keys. The index entries of runs depend on the engine."""
        after = ""
        limit = 100
        more = True
        by_lease: dict[int, int] = {}
        while more:
            page = await self.store.scan(f"{self.app}/", after=after, limit=limit)
            for entry in page.entries:
                if self._is_index(entry.key) and not with_indexes:
                    continue
                retentions = (block.retention_s(self.app, self._config, entry) for block in self._blocks)
                kept_s = math.ceil(max(retentions)) if entry.lease else 0
                if kept_s:  # A run's large values come after its record, and have the same lease.
                    kept_s = by_lease[entry.lease] = max(kept_s, by_lease.get(entry.lease, 0))
                if (kept_s or not entry.lease) and not is_engine_metadata(self.app, entry.key):
                    yield _Item(entry.key, entry.value, kept_s)
            if page.entries:
                after = page.entries[-1].key
                limit = _next_limit([len(entry.key) + len(entry.value) for entry in page.entries])
            more = page.more

    async def wait_for_open_transactions(self) -> None:
        """Wait until the transactions have ended that may have inserted runs. Raises `Conflict`."""
        if not isinstance(self._runs, TableStorage):
            return
        still_open = await self._runs.table.open_transactions()
        for _ in range(_TRANSACTION_WAIT_S):
            still_open &= await self._runs.table.open_transactions()
            if not still_open:
                return
            await asyncio.sleep(1)
        raise Conflict(
            f"a transaction in {self.name} is still open, and may have started runs",
            hint="end it, or stop your web servers, and copy again",
        )

    async def topics(self) -> dict[str, int]:
        """Return the number of partitions of each of the app's topics."""
        topics = await self.log.topics() if self.log is not None else {}
        return {topic: topics[topic] for topic in sorted(topics) if topic.startswith(f"{self.app}.")}

    async def any_key(self) -> str:
        """Return the key of any one entry, or an empty string if there are no entries."""
        async for item in self.entries():
            return item.key
        return ""

    async def identity(self) -> EngineIdentity:
        """Return the identity by which the application's databases know this engine."""
        await check_format(self.store, self.app)  # The format marker must be the first entry.
        return await engine_identity(self.store, self.app, self._url, SystemEntropy())

    async def check_stopped(self) -> None:
        """Raise `Conflict` if any node of the app is still a member of the cluster."""
        if (await self.store.scan(f"{self.app}/member/", limit=1)).entries:
            raise Conflict(
                f"nodes of the app are still running on {self.name}, or stopped only a moment ago",
                hint="stop them; a node that was killed is removed after a few seconds",
            )


def _next_limit(sizes: list[int]) -> int:
    """Return how many items to read next, given the sizes in bytes of the items last read."""
    return max(1, min(10_000, _PAGE_BYTES * len(sizes) // (sum(sizes) + 1)))


async def _records(log: Log, topic: str, partition: int) -> AsyncIterator[Stored]:
    offset = 0
    limit = 100
    while True:
        segment = await log.read(topic, partition, offset, limit=limit)
        records = segment.records
        if not records:
            return
        for stored in records:
            yield stored
        offset = segment.next_offset
        limit = _next_limit([len(each.record.value) for each in records])


async def copy_data(
    app: Extensible,
    config: NodeConfig,
    to: str,
    *,
    events_to: str = "",
    progress: Callable[[Copied], None] = lambda _: None,
) -> Copied:
    """Copy the data of `app` from the engines of `config` to the engine at the URL `to`.

    Events go to `events_to` if that is given. Otherwise they stay in `config.events` if that is set, or else
    go to `to`. The source keeps its data, and is marked as moved. An interrupted copy starts again.

    Raises:
        Conflict: nodes run on either side, or the copy differs because the source has changed meanwhile.
        AlreadyExists: the target already has data of the app.
        InvalidConfiguration: an outbox of the app belongs to a third engine, or the source is itself an
            unconfirmed copy, or was moved elsewhere.
        NotFound: the source has no data of the app.
        Unsupported: there are events, and the target cannot store them.
    """
    require_engine(app, config)
    clock = SystemClock()
    entropy = SystemEntropy()
    new = replace(config, engine=to, store="", events=events_to or config.events)
    old = replace(config, data_loss="accept")  # Copying is the way out of an engine that may lose data.
    async with AsyncExitStack() as stack:
        opened = await open_checked_engines(
            app.name, old, stack, clock=clock, entropy=entropy, moving_to=_address_of(new.engine)
        )
        source = _Data(app, config, opened)
        target = _Data(app, new, await open_engines(app.name, new, stack, clock=clock, entropy=entropy))
        await source.check_stopped()
        await target.check_stopped()
        topics = None if await _share_a_log(source, target) else await source.topics()
        await _for_each_outbox(app, EngineRecord.check_move, source, target)
        await _prepare(source, target, topics)
        amount = Copied()
        await _copy_entries(source, target, amount, progress)
        # The events stay where they are, so carry over the offset shifts of earlier moves.
        if topics is None:
            move = await read_move(source.store, app.name)
            ends = move.ends if move else {}
        else:
            ends = await _copy_topics(source, target, topics, amount, progress)
        target.log = target.log and MovedLog(target.log, ends)
        # Before the check, because applications insert runs into the engine that their database records.
        await _for_each_outbox(app, EngineRecord.move, source, target)
        successor = Successor(source.store, app.name)
        try:
            await successor.write(_address_of(new.engine))
            await asyncio.sleep(NOTICED_WITHIN_S)
            if app.declared(BaseTables):
                await source.wait_for_open_transactions()
            await _check_copy(source, target, topics or {})
        except BaseException:
            await _for_each_outbox(app, EngineRecord.move, target, source)
            await successor.delete()
            raise
        last_version = await source.store.commit(Commit())
        await write_move(target.store, app.name, Move(last_version, done=True, ends=ends))
        return amount


def _address_of(url: str) -> str:
    """Return an engine's URL without secrets, but with its schema."""
    return EngineIdentity.of("", url).url


async def _check_copy(source: _Data, target: _Data, topics: dict[str, int]) -> None:
    if await _checksum(source, topics) != await _checksum(target, topics):
        raise Conflict(
            f"the copy differs from {source.name}: a program or a command wrote to the source during the "
            "copy",
            hint="stop every process that uses the app, including your web servers, and copy again",
        )
    await source.check_stopped()


async def _for_each_outbox(
    app: Extensible, action: Callable[..., None], source: _Data, target: _Data
) -> None:
    """Call a method of each database's `EngineRecord` with the old and the new engine."""
    for tables in app.declared(BaseTables).values():
        record = EngineRecord(tables._connector, tables._source)
        old = await source.identity()
        new = await target.identity()
        await run_once(tables._connector, partial(action, record, old=old, new=new))


async def _share_a_log(source: _Data, target: _Data) -> bool:
    """Return whether source and target use the same Log.

    This creates a probe topic, because two different URLs may name the same server.
    """
    if source.log is None or target.log is None:
        return source.log is None
    probe = f"copy-{SystemEntropy().identifier()}"
    await target.log.create(probe, 1)
    try:
        return probe in await source.log.topics()
    finally:
        await target.log.delete(probe)


async def _prepare(source: _Data, target: _Data, topics: dict[str, int] | None) -> None:
    """Mark the target as incomplete. It must be empty, except for leftovers of an interrupted copy."""
    if not (topics or await source.any_key()):
        raise NotFound(
            f"{source.name} has no data of the app {source.app!r}", hint="name its engine with --engine URL"
        )
    if topics and target.log is None:
        raise Unsupported(
            f"{target.name} cannot store events, such as those of {min(topics)!r}",
            hint="name an engine for them with --events-to URL",
        )
    left_topics = await target.topics() if topics else {}
    move = await read_move(target.store, target.app)
    if move is None or move.done:
        if found := await target.any_key() or min(left_topics, default=""):
            raise AlreadyExists(
                f"the target already has data of the app {target.app!r}, such as {found!r}",
                hint="name an empty database, schema or prefix",
            )
        await check_format(target.store, target.app)
        await write_move(target.store, target.app, Move(0, done=False))
        return
    await erase(target.store, [item.key async for item in target.entries(with_indexes=True)])
    for topic in left_topics:
        assert target.log is not None  # noqa: S101 - it has topics
        await target.log.delete(topic)


async def _copy_entries(
    source: _Data, target: _Data, amount: Copied, progress: Callable[[Copied], None]
) -> None:
    store = target.store
    retentions: dict[int, Retention] = {}
    puts = list[Put]()
    size = 0
    last_kind = ("", False)
    async for item in source.entries():
        key, value, kept_s = item
        indexes = target.indexes_of(item)
        # Entries of different kinds go into different commits, because a step's record must not have the same
        # version as the data that the step wrote.
        kind = key.split("/", 2)[1], kept_s > 0
        if puts and (
            kind != last_kind
            or len(puts) + len(indexes) >= items_per_commit(store)
            or size > piece_bytes(store) // 2
        ):
            # A relaxed commit is safe here: the commit that completes the move is durable, and makes all
            # earlier commits durable too.
            await store.commit(Commit(tuple(puts), relaxed=True))
            puts = []
            size = 0
        if amount.entries % _LEASE_KEYS == 0:
            retentions.clear()
        lease = await retentions.setdefault(kept_s, Retention(store, kept_s)).lease() if kept_s else 0
        puts.append(Put(key, value, lease))
        puts.extend(Put(index, b"", lease) for index in indexes)
        size = size + len(value)
        last_kind = kind
        amount.entries += 1
        progress(amount)
    await store.commit(Commit(tuple(puts)))


async def _copy_topics(
    source: _Data, target: _Data, topics: dict[str, int], amount: Copied, progress: Callable[[Copied], None]
) -> Ends:
    """Copy the events, and return where each partition ends in the target and in the source."""
    ends: Ends = {}
    for topic, partitions in topics.items():
        assert source.log is not None and target.log is not None  # noqa: S101, PT018 - `_prepare` has checked
        await target.log.create(topic, partitions)
        for partition in range(partitions):
            batch = list[Record]()
            size = 0
            async for stored in _records(source.log, topic, partition):
                if len(batch) >= _APPEND_RECORDS or (
                    batch and size + len(stored.record.value) > _APPEND_BYTES
                ):
                    await target.log.append(topic, partition, batch)
                    batch = []
                    size = 0
                batch.append(copied(stored))
                size += len(stored.record.value)
                amount.events += 1
                progress(amount)
            if batch:
                await target.log.append(topic, partition, batch)
            here = await target.log.bounds(topic, partition)
            there = await source.log.bounds(topic, partition)
            ends.setdefault(topic, []).append((here.next, there.next))
    return ends


async def _checksum(data: _Data, topics: dict[str, int]) -> bytes:
    """Read all entries and the events of `topics`, and return a digest of them."""
    digest = hashlib.blake2b()
    async for item in data.entries():
        digest.update(msgspec.msgpack.encode(item))
    for topic, partitions in topics.items():
        assert data.log is not None  # noqa: S101 - it has topics
        for partition in range(partitions):
            async for stored in _records(data.log, topic, partition):
                digest.update(msgspec.msgpack.encode((topic, partition, stored)))
    return digest.digest()
