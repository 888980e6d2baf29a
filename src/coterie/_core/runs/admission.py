"""What the limits of a queue allow at one moment. Claims, loans and a run's page all ask here.

A run holds a *slot* from the moment a node claims it until it ends, is parked or, for a task, backs off. The
slot changes in the same commit as the run's record, so a crash cannot leak one. It counts against the limit
of the run's key, and as a *share* of the queue's `concurrency`. There are three exceptions:

- A run that waits for another run in the same queue lends that run its slot, and the two count as one.
  Otherwise waiting runs could fill the queue and deadlock.
- A task that backs off keeps its key if the key's limit is 1, and is then queued before its other runs.
- With `release_while_waiting`, only the runs that are on a node have a share.

A commit that grants slots under a limit also replaces the queue's own entry. That serializes those commits,
so each one counts all the slots that others have granted.

On PostgreSQL, claims follow the same rules in SQL (`engines/postgres/sql/routines/runs.sql`).
"""

import asyncio
import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple

import msgspec

from ..kernel.rate import Rate, grant_units
from ..ports.store import Check, Commit, Put, version_of
from ..storage.names import quoted
from .client import Runs
from .filters import Filter
from .key_limits import list_key_limits, read_key_limits
from .queues import KeyLimits, Queue, rate_of
from .ready_queues import ReadyQueue, rank_of
from .search import find_runs
from .state import RunRecord, Status
from .storage import Occupancy

_MAX_QUEUED = 10_000


class QueueState(msgspec.Struct, frozen=True):
    """The stored state of a queue's rate limit and round-robin. It is JSON, so that SQL can read it."""

    due: float = 0.0
    """When the rate limit allows another run, in seconds since 1970; see `grant_units`."""
    last: Mapping[int, str] = {}
    """By rank (the encoded priority), the key that was served last."""


class _Starts(msgspec.Struct, frozen=True):
    """How many `units` of a key's burst were used up `at` a time. That stays true if the rate changes."""

    at: float = 0.0
    units: float = 0.0


class Obstacle(NamedTuple):
    """Why a queued run cannot be claimed. `reason` follows the word "waits"."""

    limit: Literal["pause", "per_key", "per_key_per_s", "concurrency", "per_s"]
    reason: str
    until: float = math.inf
    """When time alone removes it."""


@dataclass(slots=True)
class KeyRoom:
    """The limits of one key, and how much of them is used."""

    own: KeyLimits
    slots: float = math.inf
    taken: int = 0
    rate: Rate | None = None
    due: float = 0.0
    starts: float = math.inf
    """How many runs the rate lets begin now."""
    next_start_at: float = math.inf

    @property
    def left(self) -> float:
        """How many more runs of the key may get a slot now."""
        return 0 if self.own.paused else min(self.slots - self.taken, self.starts)

    def take(self) -> None:
        """Count a run that is about to get a slot."""
        self.taken += 1
        self.starts -= 1


_read_state = msgspec.json.Decoder(QueueState).decode
_read_starts = msgspec.json.Decoder(_Starts).decode


class Admission:
    """The state of one queue. Call `read` first."""

    def __init__(self, runs: Runs, queue: Queue) -> None:
        self.state: QueueState = QueueState()
        self._runs = runs
        self._queue = queue
        self._state_key = runs.keys.queue_state(queue.name)
        self._version = 0
        self._now = 0.0
        self._has_own_limits = False
        """Whether any key has limits of its own."""
        self._occupancy: Occupancy | None = None
        self._rooms: dict[str, KeyRoom] = {}

    @property
    def is_limited(self) -> bool:
        """Whether the grants of slots have to take turns."""
        return self._queue._has_limits or self._has_own_limits

    async def read(self, now: float, *, for_a_loan: bool = False) -> None:
        """Read the state of the queue, and forget what was known."""
        runs, queue = self._runs, self._queue
        # Read the state before the slots, so that a grant fails if another node grants a slot in between.
        entry, limited_keys = await asyncio.gather(
            runs.store.get(self._state_key), list_key_limits(runs, queue.name, limit=1)
        )
        self.state = QueueState() if entry is None else _read_state(entry.value)
        self._version = version_of(entry)
        self._now = now
        self._has_own_limits = bool(limited_keys)
        self._rooms.clear()
        self._occupancy = None
        if self.is_limited or for_a_loan:
            of_keys = queue.per_key is not None or self._has_own_limits
            self._occupancy = await runs.storage.occupancy(queue, now, of_keys=of_keys)

    async def free_shares(self) -> float:
        """Return how many more runs the queue's `concurrency` allows."""
        if self._queue.concurrency is None or self._occupancy is None:
            return math.inf
        return self._queue.concurrency - await self._occupancy.shares()

    def starts(self) -> tuple[float, float]:
        """Return how many runs the queue's rate lets begin now and, if none, when the next one may."""
        return _starts(self._queue.rate, self.state.due, self._now)

    async def room_of(self, key: str) -> KeyRoom:
        """Return the room of a key. It is the same object until the next `read`."""
        if key not in self._rooms:
            self._rooms[key] = await self._read_room(key)
        return self._rooms[key]

    async def _read_room(self, key: str) -> KeyRoom:
        runs, queue = self._runs, self._queue
        room = KeyRoom(await read_key_limits(runs, queue.name, key) if self._has_own_limits else KeyLimits())
        if (slots := room.own.concurrency or queue.per_key) and self._occupancy is not None:
            room.slots = slots
            room.taken = await self._occupancy.of_key(quoted(key))
        room.rate = rate_of(room.own.per_s or queue.per_key_per_s)
        if room.rate is not None:
            entry = await runs.store.get(runs.keys.key_starts(queue.name) + quoted(key))
            used = _Starts() if entry is None else _read_starts(entry.value)
            room.due = used.at + min(used.units, room.rate.burst) * room.rate.interval_s
            room.starts, room.next_start_at = _starts(room.rate, room.due, self._now)
        return room

    async def may_lend(self, lender: str, borrower: RunRecord) -> bool:
        """Return whether a queued run may borrow the slot of the run `lender`."""
        lent_key = None if self._occupancy is None else await self._occupancy.key_to_lend(lender)
        if lent_key is None:
            return False
        room = await self.room_of(borrower.routing.key)
        has_place = lent_key == quoted(borrower.routing.key) or room.taken < room.slots
        return has_place and not room.own.paused and min(room.starts, self.starts()[0]) > 0

    async def obstacle_of(self, run: RunRecord) -> Obstacle | None:
        """Return the limit that holds back a queued run of this queue, if any does."""
        queue = self._queue
        if run.needs_slot and (obstacle := await self._obstacle_of_key(run.routing.key)):
            return obstacle
        if (run.needs_slot or queue._limits_work) and await self.free_shares() <= 0:
            return Obstacle("concurrency", f"for a slot in the queue {queue.name!r}")
        starts, next_start_at = self.starts()
        if run.needs_slot and queue.rate is not None and starts <= 0:
            rate = f"{queue.rate.rate:g} starts per second"
            return Obstacle(
                "per_s", f"for the rate of the queue {queue.name!r}, which is {rate}", next_start_at
            )
        return None

    async def _obstacle_of_key(self, key: str) -> Obstacle | None:
        room = await self.room_of(key)
        subject = f"the key {key!r} in the queue {self._queue.name!r}"
        if room.own.paused:
            return Obstacle("pause", f"because {subject} is paused")
        if room.taken >= room.slots:
            return Obstacle("per_key", f"for a slot of {subject}, which has {room.slots:g}")
        if room.rate is not None and room.starts <= 0:
            reason = f"for the rate of {subject}, which is {room.rate.rate:g} starts per second"
            return Obstacle("per_key_per_s", reason, room.next_start_at)
        return None

    async def grant_to(self, chosen: Sequence[RunRecord]) -> Commit:
        """Return what the commit must add that gives these queued runs their slots, or their shares."""
        starting = [run for run in chosen if run.needs_slot]
        due = self.state.due
        if self._queue.rate is not None and starting:
            due = _due_after(self._queue.rate, due, self._now, len(starting))
        last = {**self.state.last, **{rank_of(run): quoted(run.routing.key) for run in starting}}
        if not self.is_limited and last == self.state.last:
            return Commit()
        puts = [Put(self._state_key, msgspec.json.encode(QueueState(due, last)))]
        for key, count in Counter(run.routing.key for run in starting).items():
            room = await self.room_of(key)
            if room.rate is not None:
                puts.append(await self._record_starts(key, room.rate, room.due, count))
        return Commit(tuple(puts), checks=(Check(self._state_key, self._version),))

    async def _record_starts(self, key: str, rate: Rate, due: float, count: int) -> Put:
        runs = self._runs
        used = _Starts(self._now, (_due_after(rate, due, self._now, count) - self._now) / rate.interval_s)
        stored_at = runs.keys.key_starts(self._queue.name) + quoted(key)
        return Put(stored_at, msgspec.json.encode(used), await runs.starts_retention.lease())


def _starts(rate: Rate | None, due: float, now: float) -> tuple[float, float]:
    if rate is None:
        return math.inf, math.inf
    granted, _, wait_s = grant_units(rate, due, now, least=1, most=rate.burst)
    return granted, now + wait_s if wait_s else math.inf


def _due_after(rate: Rate, due: float, now: float, count: int) -> float:
    return grant_units(rate, due, now, least=count, most=count)[1]


async def obstacles_of(runs: Runs, records: Sequence[RunRecord]) -> dict[str, Obstacle]:
    """Return, by path, the limits that hold back these runs. Only queued runs in a queue have one."""
    controls = await runs.controls.read()
    admissions: dict[str, Admission] = {}
    found = {}
    for run in records:
        queue = runs.queues.get(run.routing.queue)
        if queue is None or run.status is not Status.QUEUED or ReadyQueue.of(run).queue != queue.name:
            continue
        if queue.name not in admissions:
            admissions[queue.name] = Admission(runs, controls.applied_to(queue))
            await admissions[queue.name].read(runs.clock.time())
        if obstacle := await admissions[queue.name].obstacle_of(run):
            found[run.path] = obstacle
    return found


async def obstacles_of_queued(runs: Runs) -> list[tuple[RunRecord, Obstacle | None]]:
    """Return the latest queued runs, each with the limit that holds it back. This is for tests."""
    queued = await find_runs(runs, Filter(statuses=(Status.QUEUED,)), limit=_MAX_QUEUED)
    obstacles = await obstacles_of(runs, queued)
    return [(run, obstacles.get(run.path)) for run in queued]
