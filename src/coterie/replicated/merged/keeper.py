"""`Keeper`: relays the outbox of a log, expires keys, collects garbage, saves snapshots and trims the Log.

One node does that, to save work. It needs no fence: each of its records names the one before, and readers
skip a record that has lost the race. It sees its own changes only when it reads them in the Log.
"""

from __future__ import annotations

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

from ..crdt import CrdtEntries, Delta, Dot, collect, delete, leaves_garbage, may_have_garbage, unpack
from ..crdt.deadlines import has_expired
from .changes import Layer, Mutator, ReplicaChange, batch_of
from .follower import ReplicaFollower
from .logged import KeeperTurn, Logged, LogPosition
from .snapshots import Manifest
from .spec import MapSpec, prefix_of

__all__ = ["Keeper"]

_log = logging.getLogger("coterie.replication")

MARK_S = DAY_S
"""The time between two marks. Tombstones are removed after seven such intervals: the *horizon*."""
TIDY_S = 60.0
MIN_LOG_BYTES = 1024 * 1024
"""A new snapshot is due when the Log has grown by this, and by `_GROWTH` of the size of the last one."""
_GROWTH = 1 / 8
"""A node that starts empty needs about ten times as long for a byte of the Log as for one of a snapshot."""
_SLICE = 200
_REST = 20
"""A search for expired keys rests so many times as long as it took."""
_RELAYS = "-"
"""In the outbox, before all intents: how many turns' intents have been deleted."""
_read_intent = record_decoder(ReplicaChange, "an update in the outbox")


class Keeper:
    """The keeper of the log of `follower`, which holds `maps`."""

    def __init__(self, runtime: Runtime, follower: ReplicaFollower, maps: Sequence[MapSpec[Any]]) -> None:
        self.follower: ReplicaFollower = follower
        self.outbox: str = f"{prefix_of(runtime.app.name, follower.replica.name)}outbox/"
        self._replica, self._store, self._maps = follower.replica, runtime.ports.store, maps
        self._clock = runtime.bindings[ClusterClock]
        self._time = asyncio.get_running_loop().time
        self._turn = asyncio.Lock()
        self._tidied: Manifest | None = None
        self._last: Manifest | None = None
        self._collected_at = 0.0

    def duties(self) -> dict[str, Work]:
        """Return what the keeping node runs, by name. Each goes on until it is cancelled."""
        wanted = asyncio.Event()

        def note(batch: ChangeBatch) -> None:
            if any(each.value is not None and each.key != self.outbox + _RELAYS for each in batch.changes):
                wanted.set()

        duties: dict[str, Work] = {
            "watching the outbox": partial(follow, self._store, self.outbox, note),
            "relaying the outbox": partial(self._keep_relaying, wanted),
            "tidying up": self._keep_tidying,
        }
        return duties | {f"expiring {m.name}": partial(self._keep_expiring, m) for m in self._maps if m.ttl_s}

    # Intents.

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
        """Move some intents from the outbox to the Log. Return False if there were none.

        A turn lists its intents, and the next turn with intents comes only after those are deleted. So an
        intent that a scan finds after the turn is either on that list or new.
        """
        async with self._turn:
            logged, store = self._replica.logged, self._store
            after, done, relays = logged.head.turn, logged.head.relayed, logged.head.relays
            page = await store.scan(self.outbox, limit=min(_SLICE, items_per_commit(store, reserve=3)))
            found = {each.key.removeprefix(self.outbox): each for each in page.entries}
            counted = found.pop(_RELAYS, None)
            if not found:
                return False
            await self.follower.read_to_end()  # An intent removes only what the keeper has.
            if self._replica.logged is not logged or logged.head.turn != after:
                return True
            if not await self._delete(done, relays, counted):
                return True
            if new := {name: entry for name, entry in found.items() if name not in done}:
                await self._relay(logged, after, new)
            return True

    async def _delete(self, names: Iterable[str], relays: int, counted: Entry | None) -> bool:
        """Delete the intents of the last turn. Return False if another keeper has interfered."""
        deleted, key = 0 if counted is None else int(counted.value), self.outbox + _RELAYS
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

    async def _relay(self, logged: Logged, after: int, intents: dict[str, Entry]) -> None:
        draft, names = Layer(logged), list[str]()

        def changes() -> Iterable[ReplicaChange]:
            for name, entry in intents.items():
                names.append(name)
                payload = self.follower.codec.payload_hook.decode(entry.value)  # It waits for a missing key.
                try:
                    intent = _read_intent(payload)
                    _, change = draft.write(intent.key, intent.again(draft.seen), logged.keeper)
                except (CorruptData, InvalidArgument) as error:
                    _log.error("an update of %s by a step is dropped: %s", self._replica, error)
                else:
                    yield from (change,) if change else ()

        await self.follower.append(KeeperTurn(logged.generation, after, batch_of(changes()), names))

    # Garbage.

    async def _keep_expiring(self, mapping: MapSpec[Any]) -> NoReturn:
        while True:
            began, now = self._time(), await self._clock.now()

            def expire(entries: CrdtEntries, dot: Dot, now: float = now) -> tuple[Delta | None, CrdtEntries]:
                return delete(entries, dot) if has_expired(entries, now) else (None, entries)

            await self._sweep(f"{mapping.name}/", partial(has_expired, now_s=now), expire)
            await asyncio.sleep(max(1, min(TIDY_S, (mapping.ttl_s or 0) / 4), _REST * (self._time() - began)))

    async def _sweep(self, prefix: str, wants: Callable[[CrdtEntries], bool], mutate: Mutator) -> None:
        """Apply `mutate` to the keys under `prefix` that `wants` chooses."""
        logged, keys = self._replica.logged, list[str]()
        for count, (key, packed) in enumerate(logged.table.items(prefix), 1):
            if wants(unpack(packed)):
                keys.append(key)
            if count % _SLICE == 0:
                await asyncio.sleep(0)
            if len(keys) >= _SLICE:
                await self._change(logged, keys, mutate)
        await self._change(logged, keys, mutate)

    async def _change(self, logged: Logged, keys: list[str], mutate: Mutator) -> None:
        """Apply `mutate` to `keys` until it changes nothing more, and empty the list."""
        while keys and self._replica.logged is logged:
            await self.follower.delivered(self._replica.view.ahead.copy())  # Its tail may keep a key alive.
            async with self._turn:
                await self.follower.read_to_end()
                draft = Layer(logged)
                batch = batch_of(filter(None, (draft.write(key, mutate, logged.keeper)[1] for key in keys)))
                if not batch:
                    break
                await self.follower.append(KeeperTurn(logged.generation, logged.head.turn, batch))
        keys.clear()

    async def _collect(self) -> None:
        logged, now = self._replica.logged, await self._clock.now()
        head = logged.head
        if abs(now - head.marked_at) >= MARK_S and logged.stable != logged.seen:
            async with self._turn:
                await self.follower.append(KeeperTurn(logged.generation, head.turn, [], marked_at=now))
        if (stable := logged.stable) and self._collected_at != (marked_at := head.marked_at):
            ended = {writer for writer in stable if stable[writer] == logged.seen[writer]} - {logged.keeper}
            wants = partial(may_have_garbage, ended=ended)
            await self._sweep("", wants, partial(collect, stable=stable, ended=ended))
            self._collected_at = marked_at

    # Snapshots.

    async def _keep_tidying(self) -> NoReturn:
        while True:
            await self._save()
            if any(leaves_garbage(each.kind) for each in self._maps):
                await self._collect()
            await asyncio.sleep(TIDY_S)

    async def _save(self) -> None:
        """Save a snapshot if one is due. Trim a round later, so that nodes which lag need not load it."""
        follower, snapshots = self.follower, self.follower.snapshots
        manifest, version = await snapshots.manifest()
        await follower.read_to_end()
        logged, offset = self._replica.logged, manifest.position.offset
        found = [*map(LogPosition.of, (await follower.log.read(follower.topic, 0, offset, limit=1)).records)]
        has_grown = logged.head.size - manifest.logged_size > max(MIN_LOG_BYTES, _GROWTH * manifest.size)
        if found != [manifest.position] or has_grown:
            await snapshots.save(self._replica.logged, manifest, version)
        elif manifest == self._last != self._tidied:
            await follower.log.trim(follower.topic, 0, offset)
            await snapshots.delete_older(manifest)
            self._tidied = manifest
        self._last = manifest
