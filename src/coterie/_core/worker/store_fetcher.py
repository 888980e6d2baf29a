"""Finds queued runs in the Store that this node has room for, and passes them to the `Claimer`.

A node checks a ready queue when it receives a hint about a run there, and when it has room again. Every few
seconds it also scans the index for non-empty ready queues, in case a hint was lost. They are served
round-robin, one batch each. A node never reads a ready queue for which it has no room.
"""

import asyncio
import enum
import itertools
import math
from functools import partial
from typing import NoReturn

from ..concurrency.background import wait_at_most
from ..errors import Conflict, LeaseLost
from ..replay.definition import Definitions
from ..runs.client import Runs
from ..runs.expiry import has_timed_out, time_out
from ..runs.hints import POLL_S
from ..runs.ready_queues import Need, ReadyQueue
from ..runs.state import StoredRun
from ..runs.storage import PAGE
from ..runs.store_storage import StoreStorage, first_segment, path_in_index
from .active_runs import ActiveRuns
from .capacity import Capacity
from .claimer import Claimer
from .rescuer import Rescuer
from .routing import Router
from .turns import Turns
from .work_sharing import for_each, shares

_MAX_CLAIMS_PER_COMMIT = 20
"""How many runs one commit claims from a queue with slots, if the engine allows that many keys."""
_KEYS_PER_RUN = 7
"""The keys in a claim with a slot: the record and the slot, a check of each, two index entries, a rate."""
_HEAD_START_S = 0.05
"""How long the node that should check a queue first is left alone with it, to avoid conflicts."""
_BACKOFF_PER_NODE_S = 0.125
"""After finding nothing in a queue, a node backs off for this long for each other node that serves the queue.

Otherwise all idle nodes would read the queue for every run. A node that a hint names does not back off.
"""


class _Unclaimed(enum.Enum):
    """What became of a run that this node cannot claim."""

    LEFT_IN_PLACE = enum.auto()
    MOVED = enum.auto()


class StoreFetcher:
    """A `Fetcher` that reads the index entries of `StoreStorage`."""

    def __init__(
        self,
        runs: Runs,
        storage: StoreStorage,
        *,
        active: ActiveRuns,
        capacity: Capacity,
        claimer: Claimer,
        rescuer: Rescuer,
    ) -> None:
        self._runs = runs
        self._active = active
        self._capacity = capacity
        self._claimer = claimer
        self._rescuer = rescuer
        self._store = runs.store
        self._storage = storage
        self._router = Router(runs, capacity)
        self._definitions = runs.runtime.bindings[Definitions]
        self._known_names = {definition.base for definition in self._definitions.values()}
        self._time = runs.runtime.ports.clock.monotonic
        self._check_at: dict[ReadyQueue, float] = {}
        """The ready queues that may have runs for this node, each with the time at which to check it."""
        self._blocked: set[ReadyQueue] = set()
        """The ready queues whose next run did not fit on this node."""
        self._last_served: dict[ReadyQueue, int] = {}
        """By ready queue, the sequence number of the last round in which this node served the queue."""
        self._found_nothing_at: dict[ReadyQueue, float] = {}
        self._search_at = 0.0
        self._rounds = itertools.count(1)
        self._woken = asyncio.Event()

    # When to check which ready queue.

    def wake(self) -> None:
        """Check the blocked queues again, because the node has more room."""
        for ready in sorted(self._blocked):
            self._check_at[ready] = 0.0
        self._blocked.clear()
        self._woken.set()

    def recheck(self) -> None:
        self._search_at = 0.0
        self._woken.set()

    def offer(self, ready: ReadyQueue, workflow: str, first: str) -> None:
        self._check_in_turn(ready, workflow, first)
        if ready.need is Need.SLOT:  # A free slot must not stay unused while the hint is on its way.
            self._check_later(ready)

    def on_hint(self, group: str, first: str) -> None:
        """Handle the hint `RUN_READY`."""
        ready, workflow = ReadyQueue.of_group(group)
        self._check_in_turn(ready, workflow, first)

    def _check_later(self, ready: ReadyQueue) -> None:
        """Check a queue shortly, in case the node that it was offered to cannot claim its runs."""
        self._schedule_check(ready, _HEAD_START_S)

    def _check_in_turn(self, ready: ReadyQueue, workflow: str, first: str) -> None:
        """Check a queue after a hint. The nodes do so in the order of their ids, starting at `first`."""
        me = self._runs.runtime.id
        if first == me:
            self._schedule_check(ready)
            return
        ids = sorted({first, *self._runs.hints.nodes_serving(ready, workflow)})
        if me not in ids:
            return
        nodes_ahead = (ids.index(me) - ids.index(first)) % len(ids)
        backoff_until = self._found_nothing_at.get(ready, -math.inf) + (len(ids) - 1) * _BACKOFF_PER_NODE_S
        self._schedule_check(ready, max(nodes_ahead * _HEAD_START_S, backoff_until - self._time()))

    def _schedule_check(self, ready: ReadyQueue, in_s: float = 0.0) -> None:
        """Check a ready queue in `in_s` seconds at the latest."""
        at = self._time() + in_s
        if at < self._check_at.get(ready, math.inf):
            self._check_at[ready] = at
            self._woken.set()

    async def run(self) -> NoReturn:
        """Claim queued runs, forever."""
        self._search_at = 0.0
        while True:
            self._woken.clear()
            if self._time() >= self._search_at:
                self._search_at = self._time() + POLL_S * self._runs.hints.timekeeping.rounds
                await self._search()
            # Queues compete for threads and workers, so the one that was served longest ago goes first.
            for ready in sorted(self._check_at, key=lambda each: self._last_served.get(each, 0)):
                if self._check_at[ready] <= self._time() and self._room_in(ready) > 0:
                    del self._check_at[ready]  # Before the read, so that no later hint is lost.
                    await self._serve(ready)
            check_times = [at for ready, at in self._check_at.items() if self._room_in(ready) > 0]
            await wait_at_most(self._woken, min([self._search_at, *check_times]) - self._time())

    def _room_in(self, ready: ReadyQueue) -> int:
        return min(PAGE, self._capacity.room_in(ready))

    async def _search(self) -> None:
        for ready in await self._storage.ready_queues():
            self._check_at[ready] = 0.0
            if self._room_in(ready) <= 0 and ready.need is not Need.CODE:
                self._runs.hints.offer_to_others(ready)

    async def _serve(self, ready: ReadyQueue) -> None:
        limits_work = bool(ready.queue) and self._runs.queue_in_force(ready.queue)._limits_work
        if limits_work and ready.need is Need.SLOT:  # The runs that have begun get the free shares first.
            for resuming in await self._storage.ready_queues(ReadyQueue(Need.ROOM, ready.queue).encode()):
                await self._fetch_within_limits(resuming)
        if limits_work or ready.need is Need.SLOT:
            has_moved = await self._fetch_within_limits(ready)
        else:
            has_moved = await self._fetch_oldest(ready)
        if has_moved:
            self._last_served[ready] = next(self._rounds)
        else:
            self._found_nothing_at[ready] = self._time()

    # Fetching a batch. These methods return whether any run has left the ready queue.

    async def _fetch_oldest(self, ready: ReadyQueue) -> bool:
        nodes = [node.id for node in self._runs.nodes]
        limit = min(PAGE, self._room_in(ready) * max(1, len(nodes)))
        after = ""
        has_moved = False
        while self._room_in(ready) > 0:
            page = await self._store.scan(self._storage.in_ready_queue(ready), after=after, limit=limit)
            indexes = [entry.key for entry in page.entries]
            untried = shares(indexes, nodes, self._runs.runtime.id)
            for share in untried:
                while share and self._room_in(ready) > 0:
                    batch = share[: self._room_in(ready)]
                    del share[: len(batch)]
                    if any(await for_each(partial(self._fetch_one, ready), batch)):
                        has_moved = True
            if not any(untried) and not page.more:
                return has_moved
            if any(untried) or has_moved:
                self._runs.hints.offer_to_others(ready)
                break
            after = page.entries[-1].key  # This node cannot claim any run in this page.
            limit = PAGE
        self._schedule_check(ready)
        return has_moved

    async def _fetch_one(self, ready: ReadyQueue, index: str) -> bool:
        found = await self._read(ready, index)
        if isinstance(found, _Unclaimed):
            return found is _Unclaimed.MOVED
        if not self._capacity.fits(found.run):
            self._blocked.add(ready)
            return False
        await self._claimer.claim([found])
        return True

    async def _fetch_within_limits(self, ready: ReadyQueue) -> bool:
        clock = self._runs.clock
        turns = Turns(self._runs, self._runs.queue_in_force(ready.queue))
        per_commit = min(
            _MAX_CLAIMS_PER_COMMIT, (self._store.guarantees.max_commit_keys - 2) // _KEYS_PER_RUN
        )
        has_moved = False
        while len(turns.passed_over) < PAGE and not has_moved:
            if self._room_in(ready) <= 0:
                self._schedule_check(ready)
                return False
            indexes = await self._next_in_queue(ready, turns, min(per_commit, self._room_in(ready)))
            if not indexes:
                if turns.free_at != math.inf:
                    self._schedule_check(ready, max(1e-3, turns.free_at - clock.time()))
                return False
            chosen: list[StoredRun] = []
            results = await for_each(partial(self._read, ready), indexes)
            for index, found in zip(indexes, results, strict=True):
                if found is _Unclaimed.MOVED:
                    has_moved = True
                if not isinstance(found, StoredRun):
                    turns.passed_over.add(index)
                elif self._capacity.fits(found.run, besides=[each.run for each in chosen]):
                    chosen.append(found)
                else:  # The next run is a task whose pool is full on this node.
                    self._blocked.add(ready)
                    if not chosen:
                        return has_moved
                    break
            if chosen:
                await self._claim(chosen, turns)
                has_moved = True
        if has_moved:
            self._schedule_check(ready)
        return has_moved

    async def _claim(self, chosen: list[StoredRun], turns: Turns) -> None:
        try:
            await self._claimer.claim(chosen, await turns.admission.grant_to([each.run for each in chosen]))
        except Conflict:  # Another node was quicker, or a run was cancelled.
            pass
        except LeaseLost:
            self._runs.starts_retention.forget()

    async def _next_in_queue(self, ready: ReadyQueue, turns: Turns, most: int) -> list[str]:
        """Return the index entries to claim next. In a queue without limits, each node chooses other ones."""
        runs = self._runs
        prefix = self._storage.in_ready_queue(ready)
        if ready.need is Need.ROOM:
            return await turns.next_to_resume(prefix, runs.clock.time(), most)
        nodes = runs.hints.nodes_serving(ready, "")
        if runs.queue_in_force(ready.queue)._has_limits or len(nodes) <= 1:
            return await turns.next(prefix, runs.clock.time(), most)
        indexes = await turns.next(prefix, runs.clock.time(), min(PAGE, most * len(nodes)))
        if not indexes:
            return []
        # Among the runs with the highest priority and no key, any may go first.
        without_key = f"{prefix}{first_segment(indexes[0], prefix)}//"
        equals = list(itertools.takewhile(lambda index: index.startswith(without_key), indexes))
        for share in shares(equals, nodes, runs.runtime.id):
            if share:
                return share[:most]
        return indexes[:most]

    # Deciding whether this node can claim a run.

    async def _read(self, ready: ReadyQueue, index: str) -> StoredRun | _Unclaimed:
        """Return the run in an index entry, if this node can claim it."""
        path = path_in_index(index)
        if path in self._active:  # The rescuer checks the run again when the claim or the work is over.
            executor = self._active.executors.get(path)
            if executor is not None and executor.writer.stored is None:
                self._check_later(ready)  # An in-memory start is about to fail, because the id is taken.
            await self._rescuer.refresh(path)
            return _Unclaimed.LEFT_IN_PLACE
        name = path.partition("/")[0]
        if name not in self._known_names and self._runs.hints.nodes_serving(ready, name):
            return _Unclaimed.LEFT_IN_PLACE
        stored = await self._runs.get(path)
        if stored is None or self._storage.index(stored.run, path) != index:
            return _Unclaimed.LEFT_IN_PLACE
        now = await self._runs.clock.now()  # This also syncs the clock, so the journal gets cluster time.
        if has_timed_out(stored.run, now):
            await time_out(self._runs, path)
            return _Unclaimed.MOVED
        if ready.need is Need.CODE:
            has_moved = await self._router.route_again(stored)
        elif await self._router.has_code_for(stored.run):
            return stored
        else:
            has_moved = await self._router.move_out_of_the_way(ready, stored)
        if has_moved:
            return _Unclaimed.MOVED
        return _Unclaimed.LEFT_IN_PLACE
