"""`Partitions`: reads and commits within one partition of a split, wherever it is.

A commit may also have keys of the main database: a once-only record, an event for the outbox, the check of a
lock. Then it is a two-phase commit that anybody can finish (Peng and Dabek, "Percolator", 2010):

1. Prepare. The partition's checks are made, and its writes are stored in its guard as an intent.
2. Decide. The rest commits in the main database, together with a record that names the intent.
3. Apply. The writes replace the intent.

Whoever waits too long for an intent finishes it. If it is undecided, they first overwrite the decision
record, so that step 2 can no longer succeed.
"""

from __future__ import annotations

import asyncio
import math
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import NamedTuple, TypeVar

from msgspec.structs import replace

from ....errors import Conflict, CorruptData, CoterieError, Outcome, TooLarge, Unavailable
from ....kernel import read_all
from ....kernel.versions import rebased
from ....ports.background import cancel_and_wait
from ....ports.context import CURRENT
from ....ports.guarantees import Scope
from ....ports.store import Check, Commit, Entry, Put, Store, validate_commit, version_of
from ..fencing import unapplied
from .records import MAIN, Guard, Intent, Placement, encode, read_guard, written
from .routing import Routing

__all__ = ["ABANDONED_S", "OWN_KEYS", "Partitions", "Seen", "Waiting"]

T = TypeVar("T")

ABANDONED_S = 2.0
"""How long an intent may stay before others finish it."""
WAIT_S = 15.0
"""How long an operation waits for a partition. Another node replaces a dead mover well within this time."""
OWN_KEYS = 3
"""Room in each commit for the guard, its check, and the note for the mover."""
_TURN = 8
"""After this many two-phase commits, a process leaves a gap for others that want the partition."""


class Seen(NamedTuple):
    """A guard as it was read from `store`, and what the routing table said before that."""

    partition: int
    place: Placement
    store: Store
    guard: Guard
    unchanged: Check

    @property
    def serves(self) -> bool:
        """Whether the database takes reads and writes for the partition."""
        return self.guard.state in {"open", "copying"} and self.guard.epoch == self.place.epoch

    @property
    def intent_id(self) -> bytes:
        """How the decision record names the guard's intent."""
        return b"%d/%d" % (self.guard.epoch, self.unchanged.version)

    def will_write(self, prefix: str) -> bool:
        """Return whether the guard has an intent for a key that starts with `prefix`."""
        intent = self.guard.intent
        return intent is not None and any(key.startswith(prefix) for key in written(intent))


class Waiting:
    """The pauses of one operation. They end with `Unavailable` after `WAIT_S`, or at the call's deadline."""

    def __init__(self, routing: Routing) -> None:
        self._routing = routing
        self._began = math.inf

    async def pause(self) -> None:
        """Wait before the next attempt."""
        pause_s = min(0.05, 0.002 + self.check() / 10) * self._routing.entropy.random()
        self.check(pause_s)
        await asyncio.sleep(pause_s)

    def check(self, more_s: float = 0.0) -> float:
        """Return the seconds since the first check, or raise if there is no time for `more_s`."""
        now, call = asyncio.get_running_loop().time(), CURRENT.get(None)
        self._began = min(self._began, now)
        if now + more_s > min(self._began + WAIT_S, (call and call.deadline) or math.inf):
            raise Unavailable(
                f"a partition of the split {self._routing.name!r} is busy or is being moved",
                hint="try again; `coterie splits` shows whether a move is stuck",
                outcome=Outcome.NOT_APPLIED,
            )
        return now - self._began


class Partitions:
    """The partitions of one split. It remembers their guards, so a plain write takes one commit."""

    def __init__(self, routing: Routing) -> None:
        self.routing: Routing = routing
        self._seen: dict[int, Seen] = {}
        self._intents: dict[int, tuple[bytes, float]] = {}
        """The last intent that was found in each partition, and when."""
        self._locks: defaultdict[int, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._turns: Counter[int] = Counter()
        self._gap_until: dict[int, float] = {}
        self._committing: set[asyncio.Task[int | None]] = set()

    @property
    def two_phase_commits(self) -> int:
        """How many two-phase commits this process has attempted."""
        return self._turns.total()

    async def close(self) -> None:
        """Stop all work. Others finish the commits that are under way."""
        await cancel_and_wait(tuple(self._committing))
        await self.routing.close()

    # Guards

    def _parse(self, partition: int, place: Placement, store: Store, entry: Entry | None) -> Seen:
        absent = Guard("open" if store is self.routing.main else "away")
        guard = absent if entry is None else read_guard(entry.value)
        unchanged = Check(self.routing.keys.guard(partition), version_of(entry))
        return Seen(partition, place, store, guard, unchanged)

    async def guards(self, database: str, partitions: Iterable[int]) -> list[Seen]:
        """Read the guards of `partitions` in one database."""
        keys, places = self.routing.keys, self.routing.table.placements
        store = await self.routing.store(database)
        found = {entry.key: entry for entry in await read_all(store, keys.guards)}
        return [self._parse(each, places[each], store, found.get(keys.guard(each))) for each in partitions]

    async def reread(self, seen: Seen) -> Seen:
        """Read a guard again."""
        return self._parse(*seen[:3], await seen.store.get(seen.unchanged.key))

    async def verify(self, seen: Seen) -> None:
        """Raise `CorruptData` if a guard in the partition's own database contradicts the routing table."""
        guard, routing = seen.guard, self.routing
        agrees = guard.state != "away" and guard.epoch + (guard.state == "incoming") == seen.place.epoch
        if not agrees and (await routing.refresh()).placements[seen.partition] == seen.place:
            raise CorruptData(
                f"the routing table of the split {routing.name!r} has partition {seen.partition} in "
                f"{routing.describe(seen.place.database)}, but it is not there",
                hint="was a database emptied, or restored from before a move? restore all to the same time",
            )

    async def _find(self, partition: int, waiting: Waiting) -> Seen:
        """Return the current guard of a partition, once a database serves it."""
        routing = self.routing
        while True:
            place = routing.table.placements[partition]
            store = await routing.store(place.database)
            seen = self._parse(partition, place, store, await store.get(routing.keys.guard(partition)))
            if self._remember(seen).serves:
                return seen
            await self.verify(seen)
            if (await routing.refresh()).placements[partition] == place:
                await waiting.pause()

    def _remember(self, seen: Seen) -> Seen:
        if seen.serves:
            self._seen[seen.partition] = seen
        else:
            self._seen.pop(seen.partition, None)
        return seen

    def _cached(self, partition: int) -> Seen | None:
        seen = self._seen.get(partition)
        if seen and seen.guard.intent is None and seen.place == self.routing.table.placements[partition]:
            return seen
        return None

    # Reads

    async def get(self, key: str) -> Entry | None:
        """Read an entry, usually in one round trip.

        Its guard may be read at the same time. If the partition moves just after that, the entry was still
        current at some moment of this call. But a missing entry may be one that the mover has deleted.
        """
        seen = self._cached(self.routing.sharding.partition(key))
        if seen and seen.store.guarantees.scope is Scope.NETWORK:  # Else a task costs more than a read.
            store, now = seen.store, seen
            guarding = asyncio.ensure_future(store.get(seen.unchanged.key))
            try:
                entry, guard = await store.get(key), await guarding
            finally:
                guarding.cancel()
            if version_of(guard) != seen.unchanged.version:
                now = self._remember(self._parse(*seen[:3], guard))
                entry = await store.get(key)  # An intent may have been applied between the two reads.
            usable = now.serves and not now.will_write(key)
            if usable and (entry is not None or (await self.reread(now)).serves):
                return entry and now.place.shown(entry)
        entry, place = await self.read(key, lambda store: store.get(key))
        return entry and place.shown(entry)

    async def read(self, prefix: str, read: Callable[[Store], Awaitable[T]]) -> tuple[T, Placement]:
        """Call `read` with the database that has the keys which start with `prefix`, all in one partition."""
        partition, waiting = self.routing.sharding.partition(prefix), Waiting(self.routing)
        if seen := self._cached(partition):
            result = await read(seen.store)
            if version_of(await seen.store.get(seen.unchanged.key)) == seen.unchanged.version:
                return result, seen.place
        while True:
            seen = await self._find(partition, waiting)
            if seen.will_write(prefix):  # Later intents do not matter: they are decided after the read began.
                await self.settle(seen, waiting)
            result = await read(seen.store)
            if (await self.reread(seen)).serves:
                return result, seen.place
            await waiting.pause()

    # Commits

    async def commit(self, partition: int, own: Commit, rest: Commit | None) -> int:
        """Commit `own` to a partition and `rest` to the main database, atomically."""
        waiting, retried = Waiting(self.routing), False
        while True:
            seen = self._cached(partition) or await self._writable(partition, waiting)
            if rest is None or seen.place.database == MAIN:
                commit = _joined(self._noted(seen, _translated(own, seen.place)), rest)
                revision = await self._guarded(seen, commit)
            else:
                waiting.check()
                async with self._locks[partition]:
                    waiting.check()
                    revision = await self._take_turn(partition, own, rest, waiting)
            if revision is not None:
                return revision
            if retried:  # The first failure usually means only that the remembered guard was old.
                await waiting.pause()
            retried = True

    async def _writable(self, partition: int, waiting: Waiting) -> Seen:
        seen = self._cached(partition)
        while seen is None or seen.guard.intent is not None:
            seen = await unapplied(self._find(partition, waiting))
            await unapplied(self.settle(seen, waiting))
        return seen

    def _noted(self, seen: Seen, commit: Commit) -> Commit:
        """Add a note for the mover, if it is copying the partition."""
        if seen.guard.state != "copying" or not (keys := written(commit)):
            return commit
        return replace(commit, puts=(*commit.puts, self.routing.keys.changed(seen.partition, keys)))

    async def _guarded(self, seen: Seen, commit: Commit) -> int | None:
        """Commit and return the version that programs see; None if the guard has changed."""
        try:
            revision = await seen.store.commit(replace(commit, checks=(*commit.checks, seen.unchanged)))
        except Conflict:
            now = await unapplied(self.reread(seen))
            if now.unchanged == seen.unchanged:
                raise
            self._remember(now)
            return None
        return revision + seen.place.base

    async def _take_turn(self, partition: int, own: Commit, rest: Commit, waiting: Waiting) -> int | None:
        time = asyncio.get_running_loop().time
        if (gap_s := self._gap_until.pop(partition, 0) - time()) > 0:
            await asyncio.sleep(gap_s)
        seen, began = await self._writable(partition, waiting), time()
        if seen.place.database == MAIN:  # It has moved there meanwhile.
            return None
        # If the caller is cancelled, the commit still ends. Otherwise its intent would block the partition.
        task = asyncio.create_task(self._two_phase(seen, own, rest))
        self._committing.add(task)
        task.add_done_callback(self._committing.discard)
        revision = await asyncio.shield(task)
        self._turns[partition] += 1
        if self._turns[partition] % _TURN == 0:
            self._gap_until[partition] = time() + min(2 * (time() - began), 0.2)
        return revision

    async def _two_phase(self, seen: Seen, own: Commit, rest: Commit) -> int | None:
        prepared = await unapplied(self._prepare(seen, own))
        if prepared is None:
            return None
        try:
            decided = await self._decide(prepared, prepared.intent_id, rest)
        except CoterieError as error:
            if error.outcome is Outcome.NOT_APPLIED:
                decided = version_of(await unapplied(self._decision(prepared)))
                await unapplied(self._end(prepared, decided, apply=False))
                if decided != prepared.guard.decided:
                    return None  # It was aborted, or the guard had an old version of the decision.
            raise
        try:
            revision = await self._end(prepared, decided, apply=True)
        except CoterieError as error:
            raise Unavailable(f"the commit is decided and will be applied later: {error}") from error
        if revision is None:
            raise Unavailable(
                "the commit was so slow that another process applied it; its version is unknown"
            )
        return revision

    async def _prepare(self, seen: Seen, own: Commit) -> Seen | None:
        limits = seen.store.guarantees
        # Once the commit is decided, the database must not refuse it. `_end` adds keys of its own.
        validate_commit(own, replace(limits, max_commit_keys=limits.max_commit_keys - OWN_KEYS))
        guard = replace(seen.guard, intent=Intent(own.puts, own.deletes))
        put, own = Put(seen.unchanged.key, encode(guard)), _translated(own, seen.place)
        if len(put.value) > limits.max_value_bytes:
            raise TooLarge(
                f"a commit writes {len(put.value)} bytes to the split {self.routing.name!r}; the limit is "
                f"{limits.max_value_bytes}, since it also involves the main database"
            )
        revision = await self._guarded(seen, Commit((put,), (), own.checks, (), own.ranges))
        return None if revision is None else _rewritten(seen, guard, revision)

    async def _decision(self, seen: Seen) -> Entry | None:
        return await self.routing.main.get(f"{self.routing.keys.decisions}{seen.partition}")

    async def _decide(self, seen: Seen, verdict: bytes, rest: Commit | None = None) -> int:
        """Write the decision about an intent: its id to commit it, nothing to abort it."""
        key = f"{self.routing.keys.decisions}{seen.partition}"
        decision = Commit((Put(key, verdict),), (), (Check(key, seen.guard.decided),))
        return await self.routing.main.commit(_joined(decision, rest))

    async def _end(self, seen: Seen, decided: int, *, apply: bool) -> int | None:
        """Apply or drop an intent. Returns None if somebody else has done so."""
        intent, guard = seen.guard.intent, replace(seen.guard, decided=decided, intent=None)
        writes = self._noted(seen, Commit(intent.puts, intent.deletes)) if intent and apply else None
        revision = await self._guarded(
            seen, _joined(Commit((Put(seen.unchanged.key, encode(guard)),)), writes)
        )
        if revision is not None:
            self._remember(_rewritten(seen, guard, revision))
        return revision

    async def settle(self, seen: Seen, waiting: Waiting) -> None:
        """Return once the intent of this guard, if it has one, is applied or dropped."""
        while seen.guard.intent is not None and not await self.finish_if_abandoned(seen):
            await waiting.pause()
            if (await self.reread(seen)).unchanged != seen.unchanged:
                return

    async def finish_if_abandoned(self, seen: Seen) -> bool:
        """Finish an intent if this process first found it `ABANDONED_S` ago; return whether it is gone."""
        now = asyncio.get_running_loop().time()
        if self._intents.get(seen.partition, (b"",))[0] != seen.intent_id:
            self._intents[seen.partition] = seen.intent_id, now
        if now - self._intents[seen.partition][1] < ABANDONED_S:
            return False
        with suppress(Conflict):  # It is decided already.
            await self._decide(seen, b"")
        decision = await self._decision(seen)
        await self._end(seen, version_of(decision), apply=bool(decision and decision.value == seen.intent_id))
        return True


def _rewritten(seen: Seen, guard: Guard, revision: int) -> Seen:
    return seen._replace(guard=guard, unchanged=Check(seen.unchanged.key, revision - seen.place.base))


def _joined(a: Commit, b: Commit | None) -> Commit:
    if b is None:
        return a
    return Commit(
        a.puts + b.puts, a.deletes + b.deletes, a.checks + b.checks, a.fences + b.fences, a.ranges + b.ranges
    )


def _translated(commit: Commit, place: Placement) -> Commit:
    """Return a commit with the database's own versions."""
    return rebased(commit, place.base, "is from before its partition moved")
