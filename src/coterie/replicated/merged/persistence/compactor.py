"""`Compactor`: relays a log's outbox, expires keys, collects garbage, saves snapshots and trims the Log.

Only one node runs it, to save work. No fencing is needed: each `CompactionRound` record names its
predecessor, and readers skip a record that has lost a race. The compactor sees its own changes only when it
reads them back from the Log.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NoReturn

from coterie._core.cluster.clock import ClusterClock
from coterie._core.codec.records import record_decoder
from coterie._core.concurrency.background import Work
from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.store import ChangeBatch, Check, Commit, Entry, Put, version_of
from coterie._core.ranges import DAY_S
from coterie._core.storage.commits import items_per_commit
from coterie._core.storage.reading import follow
from coterie.errors import Conflict, CorruptData, InvalidArgument

from ...crdt import CrdtEntries, Delta, Dot, collect, delete, leaves_garbage, may_have_garbage, unpack
from ...crdt.deadlines import has_expired
from ..spec import MapSpec, prefix_of
from ..state.changes import Mutator, Overlay, ReplicaChange, batch_of
from ..state.log_state import CompactionRound, LogPosition, LogState
from .follower import ReplicaFollower
from .snapshots import Manifest

_log = logging.getLogger("coterie.replication")

MARK_S = DAY_S
"""How often the Log's version vector is marked for garbage collection. Tombstones last seven intervals."""
COMPACT_EVERY_S = 60.0
"""How often the compactor checks whether a snapshot or garbage collection is due."""
MIN_LOG_BYTES = 1024 * 1024
"""The minimum growth of the Log, in bytes, before a new snapshot is saved."""
_GROWTH = 1 / 8
"""The minimum growth of the Log before a new snapshot, as a fraction of the last snapshot's size.

A new node takes about ten times as long to load a byte of the Log as a byte of a snapshot.
"""
_BATCH_KEYS = 200
_EXPIRY_PAUSE_FACTOR = 20
"""After a scan for expired keys, pause for at least this multiple of the scan's duration."""
_RELAY_COUNT_KEY = "-"
"""The outbox key that counts the relayed batches that were deleted. It sorts before all other keys."""
_read_intent = record_decoder(ReplicaChange, "an update in the outbox")


class Compactor:
    """Does the background maintenance of one log: outbox relay, expiry, garbage collection and snapshots."""

    def __init__(self, runtime: Runtime, follower: ReplicaFollower, maps: Sequence[MapSpec[Any]]) -> None:
        self.follower: ReplicaFollower = follower
        self.outbox: str = f"{prefix_of(runtime.app.name, follower.replica.name)}outbox/"
        self._replica = follower.replica
        self._store = runtime.ports.store
        self._maps = maps
        self._clock = runtime.bindings[ClusterClock]
        self._time = asyncio.get_running_loop().time
        self._round_lock = asyncio.Lock()
        self._trimmed_to: Manifest | None = None
        self._last_manifest: Manifest | None = None
        self._collected_at = 0.0

    def jobs(self) -> dict[str, Work]:
        """Return the compactor's background jobs by name. Each job runs until it is cancelled."""
        wanted = asyncio.Event()

        def on_change(batch: ChangeBatch) -> None:
            if any(
                each.value is not None and each.key != self.outbox + _RELAY_COUNT_KEY
                for each in batch.changes
            ):
                wanted.set()

        jobs: dict[str, Work] = {
            "watching the outbox": partial(follow, self._store, self.outbox, on_change),
            "relaying the outbox": partial(self._keep_relaying, wanted),
            "saving snapshots": self._keep_compacting,
        }
        return jobs | {f"expiring {m.name}": partial(self._keep_expiring, m) for m in self._maps if m.ttl_s}

    # The outbox.

    async def _keep_relaying(self, wanted: asyncio.Event) -> NoReturn:
        while True:
            await wanted.wait()
            wanted.clear()
            try:
                while await self.relay():
                    pass
            except BaseException:
                wanted.set()
                raise

    async def relay(self) -> bool:
        """Move a batch of updates from the outbox to the Log. Return False if the outbox was empty.

        Each Log record lists the outbox entries that it relays, and those are deleted before the next batch
        is relayed. So an entry in the outbox is either on the latest list or new, and none is relayed twice.
        """
        async with self._round_lock:
            logged = self._replica.logged
            store = self._store
            after = logged.head.turn
            done = logged.head.relayed
            relays = logged.head.relays
            page = await store.scan(self.outbox, limit=min(_BATCH_KEYS, items_per_commit(store, reserve=3)))
            found = {each.key.removeprefix(self.outbox): each for each in page.entries}
            counted = found.pop(_RELAY_COUNT_KEY, None)
            if not found:
                return False
            await self.follower.read_to_end()  # An update can remove only entries that this node has.
            if self._replica.logged is not logged or logged.head.turn != after:
                return True
            if not await self._delete_relayed(done, relays, counted):
                return True
            new = {name: entry for name, entry in found.items() if name not in done}
            if new:
                await self._relay(logged, after, new)
            return True

    async def _delete_relayed(self, names: Iterable[str], relays: int, counted: Entry | None) -> bool:
        """Delete the last relayed batch from the outbox. Return False if another compactor interfered."""
        deleted = 0 if counted is None else int(counted.value)
        key = self.outbox + _RELAY_COUNT_KEY
        if deleted == relays:
            return True
        if deleted < relays - 1:
            _log.error(
                "the Store is older than the Log of %s, so updates by steps since the Store's backup may "
                "count twice. Always restore both to the same time", self._replica,
            )  # fmt: skip
        checks = (Check(key, version_of(counted)),)
        with suppress(Conflict):
            keys = tuple(self.outbox + name for name in names)
            await self._store.commit(Commit((Put(key, b"%d" % relays),), keys, checks))
            return True
        return False

    async def _relay(self, logged: LogState, after: int, intents: dict[str, Entry]) -> None:
        draft = Overlay(logged)
        names = list[str]()

        def changes() -> Iterable[ReplicaChange]:
            for name, entry in intents.items():
                names.append(name)
                # Outside the `try`, so that a missing encryption key causes a retry and drops nothing.
                payload = self.follower.codec.payload_hook.decode(entry.value)
                try:
                    intent = _read_intent(payload)
                    _, change = draft.write(
                        intent.key, intent.as_mutator(draft.seen), logged.compactor_writer
                    )
                except (CorruptData, InvalidArgument) as error:
                    _log.error("dropped an update that a step made to %s: %s", self._replica, error)
                else:
                    if change is not None:
                        yield change

        await self.follower.append(CompactionRound(logged.generation, after, batch_of(changes()), names))

    # Expiry and garbage collection.

    async def _keep_expiring(self, mapping: MapSpec[Any]) -> NoReturn:
        while True:
            began = self._time()
            now = await self._clock.now()

            def expire(entries: CrdtEntries, dot: Dot, now: float = now) -> tuple[Delta | None, CrdtEntries]:
                return delete(entries, dot) if has_expired(entries, now) else (None, entries)

            await self._sweep(f"{mapping.name}/", partial(has_expired, now_s=now), expire)
            interval_s = min(COMPACT_EVERY_S, (mapping.ttl_s or 0) / 4)
            await asyncio.sleep(max(1, interval_s, _EXPIRY_PAUSE_FACTOR * (self._time() - began)))

    async def _sweep(self, prefix: str, wants: Callable[[CrdtEntries], bool], mutate: Mutator) -> None:
        """Apply `mutate` to the keys under `prefix` whose entries satisfy the predicate `wants`."""
        logged = self._replica.logged
        keys = list[str]()
        for count, (key, packed) in enumerate(logged.table.items(prefix), 1):
            if wants(unpack(packed)):
                keys.append(key)
            if count % _BATCH_KEYS == 0:
                await asyncio.sleep(0)
            if len(keys) >= _BATCH_KEYS:
                await self._change(logged, keys, mutate)
        await self._change(logged, keys, mutate)

    async def _change(self, logged: LogState, keys: list[str], mutate: Mutator) -> None:
        """Apply `mutate` to `keys` until it changes nothing more, and empty the list."""
        while keys and self._replica.logged is logged:
            # An undelivered change may extend the life of a key.
            await self.follower.delivered(self._replica.view.ahead.copy())
            async with self._round_lock:
                await self.follower.read_to_end()
                draft = Overlay(logged)
                changes = (draft.write(key, mutate, logged.compactor_writer)[1] for key in keys)
                batch = batch_of(filter(None, changes))
                if not batch:
                    break
                await self.follower.append(CompactionRound(logged.generation, logged.head.turn, batch))
        keys.clear()

    async def _collect_garbage(self) -> None:
        logged = self._replica.logged
        now = await self._clock.now()
        head = logged.head
        if abs(now - head.marked_at) >= MARK_S and logged.stable != logged.seen:
            async with self._round_lock:
                await self.follower.append(CompactionRound(logged.generation, head.turn, [], marked_at=now))
        stable = logged.stable
        marked_at = head.marked_at
        if stable and self._collected_at != marked_at:
            ended = {writer for writer in stable if stable[writer] == logged.seen[writer]} - {
                logged.compactor_writer
            }
            wants = partial(may_have_garbage, ended=ended)
            await self._sweep("", wants, partial(collect, stable=stable, ended=ended))
            self._collected_at = marked_at

    # Snapshots.

    async def _keep_compacting(self) -> NoReturn:
        while True:
            await self._save_snapshot()
            if any(leaves_garbage(each._kind) for each in self._maps):
                await self._collect_garbage()
            await asyncio.sleep(COMPACT_EVERY_S)

    async def _save_snapshot(self) -> None:
        """Save a snapshot if one is due. Trim the Log on a later call, so lagging nodes can still read it."""
        follower = self.follower
        snapshots = self.follower.snapshots
        manifest, version = await snapshots.manifest()
        await follower.read_to_end()
        logged = self._replica.logged
        offset = manifest.position.offset
        page = await follower.log.read(follower.topic, 0, offset, limit=1)
        found = [LogPosition.of(each) for each in page.records]
        has_grown = logged.head.size - manifest.logged_size > max(MIN_LOG_BYTES, _GROWTH * manifest.size)
        if found != [manifest.position] or has_grown:
            await snapshots.save(self._replica.logged, manifest, version)
        elif manifest == self._last_manifest and manifest != self._trimmed_to:
            await follower.log.trim(follower.topic, 0, offset)
            await snapshots.delete_older(manifest)
            self._trimmed_to = manifest
        self._last_manifest = manifest
