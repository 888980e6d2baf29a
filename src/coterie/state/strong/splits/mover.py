"""`Mover`: moves partitions between databases while programs use them.

1. It records the move in the routing table. Before the first move, it fences off processes that do not know
   the split: see `layout`.
2. It marks the partitions `copying`, so that writers note the keys they change, and copies all entries.
3. A few partitions at a time, it copies the noted keys, marks the partitions `frozen`, and copies the last
   noted keys. Then it changes the routing table, and opens the partitions in the target.
4. It deletes the copies that the routing table does not name.

The routing table decides. So a mover that takes over makes the guards agree with it, does step 4, and starts
again with the partitions that are left. Every write of a mover carries its fencing token.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import suppress

from msgspec.structs import replace

from ....errors import Conflict, CoterieError, Fenced, LeaseLost, Unavailable
from ....kernel.reading import pages
from ....ports.background import cancel_and_wait
from ....ports.store import ABSENT, Check, Commit, Entry, Fence, Put, Store
from .partitions import Partitions, Seen, Waiting
from .reading import together
from .records import MAIN, Guard, Move, Placement, Table, encode, read_changed

__all__ = ["Mover", "carry_out_plan"]

GROUP = 16
"""How many partitions are frozen at a time."""
_COMMIT_KEYS = 100
_COMMIT_BYTES = 512 * 1024
_REPORT_ENTRIES = 2000
_LEAP = 10**12
"""Versions rise by this much at the first move, so none is mistaken for a version of the main database."""


async def carry_out_plan(
    split: Partitions, who: str, lease_s: float, check_nodes: Callable[[], Awaitable[None]]
) -> bool:
    """Move partitions until all are where the plan says. Return false at once if another mover is at work."""
    main, key = split.routing.main, split.routing.keys.mover
    if await main.get(key) is not None:
        return False
    lease_s = max(lease_s, main.guarantees.min_lease_s)
    lease = await main.grant(lease_s)

    async def renew() -> None:
        while True:
            await asyncio.sleep(lease_s / 3)
            with suppress(Unavailable):
                await main.renew(lease)

    renewing = asyncio.create_task(renew())
    try:
        token = await main.commit(Commit((Put(key, who.encode(), lease),), (), (Check(key, ABSENT),)))
        await Mover(split, token, check_nodes).run()
    except (Conflict, LeaseLost):
        return False
    finally:
        await cancel_and_wait([renewing])
        with suppress(CoterieError, TimeoutError):
            async with asyncio.timeout(1):
                await main.revoke(lease)
    return True


class Mover:
    """The holder of a split's mover key, whose version is `token`.

    `check_nodes` raises if a running node could not follow the move.
    """

    def __init__(self, split: Partitions, token: int, check_nodes: Callable[[], Awaitable[None]]) -> None:
        self._split = split
        self._routing = routing = split.routing
        self._holds = Check(routing.keys.mover, token)
        self._fences = (Fence(f"{routing.keys.mover}/{routing.table.id}", token),)
        self._check_nodes = check_nodes

    async def run(self) -> None:
        """Carry out the plan. Raises `Conflict` if another mover has taken over."""
        while (move := (await self._routing.refresh()).next_move()) is not None:
            if self._routing.table.move is None:
                await self._transfer(move)
            try:
                await self._tidy(move.partitions, move.source, move.target)
            except Unavailable:
                table = self._routing.table
                if move.target in {MAIN, *table.owners, *table.plan}:
                    raise
                await self._tidy(move.partitions, move.source)  # The operator has given up on the target.
            await self._record(None)

    async def _tidy(self, partitions: Sequence[int], *databases: str) -> None:
        """Make databases agree with the routing table. Nothing is deleted until all their guards do."""
        await together(self._reconcile(database, partitions) for database in databases)
        await together(self._clean(database, partitions) for database in databases)

    async def _record(self, move: Move | None) -> None:
        await self._routing.update(lambda table: replace(table, move=move), self._holds)

    async def _transfer(self, move: Move) -> None:
        source, target = await self._claim(move.source), await self._claim(move.target)
        await self._check_nodes()
        routing = self._routing
        if not any(place.epoch for place in routing.table.placements):
            await routing.layout.announce(routing.tags(routing.sharding))
        await self._record(move)
        if move.target not in (owners := routing.table.owners):
            # A move that was given up may have left copies there.
            await self._tidy(range(len(owners)), move.target)
        await self._mark(move.source, move.partitions, lambda seen: replace(seen.guard, state="copying"))
        await self._mark(move.target, move.partitions, lambda seen: Guard("incoming", seen.place.epoch))
        floor, copied = await target.commit(Commit()), 0
        async for entries in self._entries(source, set(move.partitions)):
            await self._write(target, [(entry.key, entry) for entry in entries])
            copied += len(entries)
            if copied >= move.copied + _REPORT_ENTRIES:
                await self._record(move := replace(move, copied=copied))
        await self._check_nodes()
        for start in range(0, len(move.partitions), GROUP):
            group = replace(move, partitions=move.partitions[start : start + GROUP])
            await self._cut_over(group, source, target, floor)

    async def _cut_over(self, move: Move, source: Store, target: Store, floor: int) -> None:
        """Hand partitions over. All their copies in the target have versions above `floor`."""
        for _ in range(3):  # Each round is shorter than the one before, and so is the pause of the writers.
            if await self._catch_up(move, source, target) < _COMMIT_KEYS:
                break
        await self._mark(move.source, move.partitions, lambda seen: replace(seen.guard, state="frozen"))
        await self._catch_up(move, source, target)
        rise = await source.commit(Commit()) - floor

        def moved(table: Table) -> Table:
            places = list(table.placements)
            for number in move.partitions:
                old = places[number]
                base = old.base + max(0, rise) + (0 if old.epoch else _LEAP)
                places[number] = Placement(move.target, old.epoch + 1, base)
            return replace(table, placements=tuple(places))

        await self._routing.update(moved, self._holds)
        await self._mark(move.target, move.partitions, lambda seen: _settled(move.target, seen))

    async def _catch_up(self, move: Move, source: Store, target: Store) -> int:
        """Copy the keys that writers have noted, and return how many there were."""

        async def copy(partition: int) -> int:
            count = 0
            async for notes in pages(source, f"{self._routing.keys.changes}{partition}/"):
                # Deleted before the entries are read: a later write leaves a new note.
                await self._write(source, [(note.key, None) for note in notes])
                keys = sorted({key for note in notes for key in read_changed(note.value)})
                for start in range(0, len(keys), _COMMIT_KEYS):
                    some = keys[start : start + _COMMIT_KEYS]
                    await self._write(target, zip(some, await together(map(source.get, some)), strict=True))
                count += len(keys)
            return count

        return sum(await together(map(copy, move.partitions)))

    async def _reconcile(self, database: str, partitions: Sequence[int]) -> None:
        await self._claim(database)
        await self._mark(database, partitions, lambda seen: _settled(database, seen))

    async def _clean(self, database: str, partitions: Sequence[int]) -> None:
        store, owners = await self._routing.store(database), self._routing.table.owners
        async for entries in self._entries(store, {n for n in partitions if owners[n] != database}):
            await self._write(store, [(entry.key, None) for entry in entries])
        async for notes in pages(store, self._routing.keys.changes):
            await self._write(store, [(note.key, None) for note in notes])

    async def _claim(self, database: str) -> Store:
        """Return a database that earlier movers can no longer write to."""
        store = await self._routing.store(database)
        await store.commit(Commit((Put(self._fences[0].name, b""),), fences=self._fences))
        return store

    async def _entries(self, store: Store, partitions: Collection[int]) -> AsyncIterator[list[Entry]]:
        await self._routing.refresh()  # A map may have been added.
        sharding = self._routing.sharding
        for name in sharding.maps if partitions else ():
            async for page in pages(store, f"{self._routing.keys.maps}{name}/"):
                yield [entry for entry in page if sharding.partition(entry.key) in partitions]

    async def _write(self, store: Store, changes: Iterable[tuple[str, Entry | None]]) -> None:
        """Write each key, or delete it if it has no entry, in as few commits as the engines allow."""
        batches: list[list[tuple[str, Entry | None]]] = []
        room = 0
        for key, entry in changes:
            size = max(len(entry.value) if entry else 0, _COMMIT_BYTES // _COMMIT_KEYS)
            if size > room:
                batches.append([])
                room = _COMMIT_BYTES
            batches[-1].append((key, entry))
            room -= size
        for batch in batches:
            puts = tuple(Put(key, entry.value) for key, entry in batch if entry is not None)
            deletes = tuple(key for key, entry in batch if entry is None)
            await store.commit(Commit(puts, deletes, fences=self._fences))

    async def _mark(self, database: str, partitions: Sequence[int], change: Callable[[Seen], Guard]) -> None:
        """Replace guards by `change(guard)`, each at a moment when it has no intent."""
        split = self._split

        async def write(*guards: Seen) -> bool:
            if any(each.guard.intent for each in guards):
                return False
            puts = tuple(Put(each.unchanged.key, encode(change(each))) for each in guards)
            try:
                await guards[0].store.commit(
                    Commit(puts, (), tuple(g.unchanged for g in guards), self._fences)
                )
            except Fenced:
                raise
            except Conflict:
                return False
            return True

        async def write_one(seen: Seen) -> None:
            waiting = Waiting(self._routing)
            while not await write(seen):
                await (split.settle(seen, waiting) if seen.guard.intent else waiting.pause())
                seen = await split.reread(seen)

        guards = await split.guards(database, partitions)
        for seen in guards:
            if seen.place.database == database or seen.guard.epoch > seen.place.epoch:
                await split.verify(seen)
        guards = [seen for seen in guards if change(seen) != seen.guard]
        for start in range(0, len(guards), _COMMIT_KEYS // 2):
            if not await write(*(some := guards[start : start + _COMMIT_KEYS // 2])):
                await together(map(write_one, some))


def _settled(database: str, seen: Seen) -> Guard:
    """Return the guard that a database has for a partition that is not being moved."""
    return replace(
        seen.guard, state="open" if seen.place.database == database else "away", epoch=seen.place.epoch
    )
