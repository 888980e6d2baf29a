"""The loop with which a node claims runs from the ready queues.

A node checks a queue when it receives a hint about a run there, and when it has room again. Every few seconds
it also scans the index for non-empty queues, in case a hint was lost. The queues are served round-robin, one
batch each. A node never reads a queue for which it has no room.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import math
import zlib
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import NoReturn, TypeVar

from msgspec.structs import replace

from ..concurrency.background import wait_at_most
from ..errors import Conflict, CorruptData, NotFound
from ..runs.client import POLL_S, may_take
from ..runs.keys import path_in_index
from ..runs.queues import Queue
from ..runs.search import terminate
from ..runs.state import ASIDE, CANCELLED, RunHead, read_head
from .node_runs import NodeRuns
from .queue_limits import Slots

__all__ = ["PAGE", "Dispatcher", "for_each", "shares"]

_log = logging.getLogger("coterie.workflows")
T = TypeVar("T")

PAGE = 500
"""The maximum number of runs that a node handles in one batch."""
_MAX_CLAIMS_PER_COMMIT = 20
"""How many runs one commit claims from a queue with slots, if the engine allows that many keys."""
_KEYS_PER_RUN = 6
"""The keys in one claim with a slot: the head and slot, a check of each, and the old and new index entry."""
_HEAD_START_S = 0.05
"""How long the node that should check a queue first is left alone with it, to avoid conflicts."""
_BACKOFF_PER_NODE_S = 0.125
"""After finding nothing in a queue, a node backs off for this long for each other node that serves the queue.

Otherwise all idle nodes would read the queue for every run. A node that a hint names does not back off.
"""


class Dispatcher:
    """Claims ready runs on behalf of `runner`."""

    def __init__(self, runner: NodeRuns) -> None:
        self._runner = runner
        self._store, self._keys, self._workload = runner.store, runner.keys, runner.workload
        self._time = runner.runtime.ports.clock.monotonic
        self._backlogs: dict[str, float] = {}
        """The ready queues that may have runs for this node, each with the time at which to check it."""
        self._blocked: set[str] = set()
        """The ready queues whose next run did not fit on this node."""
        self._last_served: dict[str, int] = {}
        """By ready queue, the sequence number of the last round in which this node served the queue."""
        self._found_nothing_at: dict[str, float] = {}
        self._numbers = itertools.count(1)
        self._woken = asyncio.Event()
        self._names = {workflow.base for workflow in runner.workflows.values()}

    def wake(self) -> None:
        """Check the blocked queues again, because the node has more room."""
        self._backlogs |= dict.fromkeys(sorted(self._blocked), 0.0)
        self._blocked.clear()
        self._woken.set()

    def schedule_check(self, name: str, in_s: float = 0.0) -> None:
        """Schedule a check of a ready queue for `in_s` seconds from now at the latest."""
        if (at := in_s and self._time() + in_s) < self._backlogs.get(name, math.inf):
            self._backlogs[name] = at
            self._woken.set()

    def check_later(self, name: str) -> None:
        """Check a queue shortly, in case the node that it was offered to cannot claim its runs."""
        self.schedule_check(name, _HEAD_START_S)

    def check_in_turn(self, name: str, workflow: str, first: str) -> None:
        """Check a queue after a hint. The nodes do so in the order of their ids, starting at `first`."""
        me = self._runner.runtime.id
        if first == me:
            self.schedule_check(name)
            return
        ids = sorted({first, *self._runner.takers(name, workflow)})
        if me not in ids:
            return
        nodes_ahead = (ids.index(me) - ids.index(first)) % len(ids)
        backoff_until = self._found_nothing_at.get(name, -math.inf) + (len(ids) - 1) * _BACKOFF_PER_NODE_S
        self.schedule_check(name, max(nodes_ahead * _HEAD_START_S, backoff_until - self._time()))

    async def run(self) -> NoReturn:
        """Claim ready runs, forever."""
        search_at = 0.0
        while True:
            self._woken.clear()
            if self._time() >= search_at:
                await self._search()
                search_at = self._time() + POLL_S * self._runner.timekeeping.rounds
            # Queues compete for threads and workers, so the one that was served longest ago goes first.
            for name in sorted(self._backlogs, key=lambda each: self._last_served.get(each, 0)):
                if self._backlogs[name] <= self._time() and self._workload.room_in(name) > 0:
                    del self._backlogs[name]  # Before the read, so that no later hint is lost.
                    queue = self._runner.queues.get(name)
                    if await (self._take_in_order(name) if queue is None else self._take_with_slots(queue)):
                        self._last_served[name] = next(self._numbers)
                    else:
                        self._found_nothing_at[name] = self._time()
            times = (at for name, at in self._backlogs.items() if self._workload.room_in(name) > 0)
            await wait_at_most(self._woken, min([search_at, *times]) - self._time())

    async def _search(self) -> None:
        """Find the non-empty ready queues. This costs one read for each of them, plus one."""
        prefix, after = self._keys.ready, ""
        while entries := (await self._store.scan(prefix, after=after, limit=1)).entries:
            name = entries[0].key[len(prefix) :].partition("/")[0]
            self._backlogs[name] = 0.0
            if self._workload.room_in(name) <= 0 and not name.startswith(ASIDE):
                self._runner.notify(name)
            after = f"{prefix}{name}0"  # "0" sorts right after "/", so this skips to the next queue.

    async def _take_in_order(self, name: str) -> bool:
        """Claim a batch of the oldest runs in a queue without slots. Return whether any run left it."""
        runner, after, has_moved = self._runner, "", False
        ids = [node.id for node in runner.nodes]
        while (room := int(min(PAGE, self._workload.room_in(name)))) > 0:
            limit = PAGE if after else min(PAGE, room * max(1, len(ids)))
            page = await self._store.scan(self._keys.ready_queue(name), after=after, limit=limit)
            left = shares([entry.key for entry in page.entries], ids, runner.runtime.id)
            while (left := [*filter(None, left)]) and (
                room := int(min(PAGE, self._workload.room_in(name)))
            ) > 0:
                has_moved |= any(await for_each(self._take, left[0][:room]))
                del left[0][:room]
            if not (left or page.more):
                return has_moved
            if left or has_moved:
                runner.notify(name)
                break
            after = page.entries[-1].key  # This node cannot claim any run in this page.
        self.schedule_check(name)
        return has_moved

    async def _take(self, index: str) -> bool:
        found = await self._read(index)
        if isinstance(found, bool):
            return found
        if not self._workload.fits(found[0]):
            self._defer_until_room(found[0])
            return False
        await self._runner.take([found])
        return True

    def _defer_until_room(self, head: RunHead) -> None:
        """Leave a run to other nodes for now, because its pool or its queue is full here."""
        self._blocked.add(head.ready_queue)

    async def _take_with_slots(self, queue: Queue) -> bool:
        """Claim a batch of the runs that a queue has free slots for. Return whether any run left it."""
        runner, slots, has_moved = self._runner, Slots(self._store, self._keys, queue), False
        at_once = min(_MAX_CLAIMS_PER_COMMIT, (self._store.guarantees.max_commit_keys - 2) // _KEYS_PER_RUN)
        while len(slots.passed_over) < PAGE and not has_moved:
            most = int(min(at_once, self._workload.room_in(queue.name)))
            if most <= 0:
                self.schedule_check(queue.name)
                return False
            if not (indexes := await slots.next(runner.clock.time(), most)):
                if slots.free_at != math.inf:
                    self.schedule_check(queue.name, max(1e-3, slots.free_at - runner.clock.time()))
                return False
            taken: dict[str, tuple[RunHead, int]] = {}
            for index, found in zip(indexes, await for_each(self._read, indexes), strict=True):
                if not isinstance(found, tuple):
                    slots.passed_over.add(index)
                    has_moved |= bool(found)
                elif self._workload.fits(found[0], [head for head, _ in taken.values()]):
                    taken[index] = found
                else:  # The next run is a task whose pool is full on this node.
                    self._defer_until_room(found[0])
                    if not taken:
                        return has_moved
                    break
            if taken:
                with suppress(Conflict):  # Another node was quicker, or a run was cancelled.
                    await runner.take([*taken.values()], slots.commit([*taken]))
                has_moved = True
        if has_moved:
            self.schedule_check(queue.name)
        return has_moved

    async def _read(self, index: str) -> tuple[RunHead, int] | bool:
        """Return the head and version of the run in an index entry, if this node can claim the run.

        Otherwise, return whether this call moved the run out of the queue.
        """
        runner, path = self._runner, path_in_index(index)
        queue = index[len(self._keys.ready) :].partition("/")[0]
        # The runner checks the run again when the claim or the run is over.
        if path in runner.claiming or path in runner.runs:
            # An in-memory start that is about to fail, because the id is taken.
            if path in runner.runs and runner.runs[path].stored is None:
                self.check_later(queue)
            await runner.refresh(path)
            return False
        name = path.partition("/")[0]
        if name not in self._names and self._is_for_others(queue, name):
            return False
        entry = await self._store.get(self._keys.head(path))
        if entry is None or self._keys.index(head := read_head(entry.value)) != index:
            return False
        # This also syncs the clock, so that the run's records get cluster time.
        now = await runner.clock.now()
        if head.can_time_out and head.ends_at <= now:
            await runner.time_out(path)  # Time the run out before it begins another step.
            return True
        if head.is_set_aside:
            return await self._bring_back(head, entry.version)
        if head.workflow in runner.workflows and await self._can_run(head):
            return head, entry.version
        return await self._set_aside(head, entry.version)

    def _is_for_others(self, queue: str, workflow: str) -> bool:
        return any(may_take(node, queue, workflow) for node in self._runner.nodes)

    async def _set_aside(self, head: RunHead, version: int) -> bool:
        """Move a run that this node cannot claim out of the way of other runs. Return whether it moved."""
        if head.workflow in self._runner.workflows:
            if not head.needs_slot:  # Only a queue with slots is blocked by the runs at its front.
                return False
        elif self._is_for_others(head.ready_queue, head.workflow):
            return False
        if head.ready_queue == CANCELLED:  # The run has not begun, so it can end without its code.
            await terminate(self._runner, head.path)
        else:
            await self._store.commit(self._keys.change(head, version, replace(head, is_set_aside=True)))
        return True

    async def _bring_back(self, head: RunHead, version: int) -> bool:
        """Return a run that was set aside to its queue, if this node can claim it from there."""
        if not (self._workload.serves(head.queue) and await self._can_run(head)):
            return False
        await self._store.commit(self._keys.change(head, version, ready := replace(head, is_set_aside=False)))
        self._runner.announce(ready)
        return True

    async def _can_run(self, head: RunHead) -> bool:
        """Return whether this version of the application understands a run's arguments and patches."""
        arguments = await self._runner.payloads(head.path).read(head.arguments)
        try:
            self._runner.workflows[head.workflow].of(head).check(arguments, head.patches)
        except Exception as error:  # noqa: BLE001 - a validator that fails must not hold up other runs
            if not head.is_set_aside:
                _log.warning("the run %s is left to another version of the program: %s", head.path, error)
            return False
        return True


def shares(indexes: Sequence[str], nodes: Sequence[str], me: str) -> list[list[str]]:
    """Divide index entries among `nodes`, so that they rarely conflict. The share of `me` comes first."""
    ids = sorted({me, *nodes})
    rank, divided = ids.index(me), [list[str]() for _ in ids]
    for index in indexes:
        divided[(zlib.crc32(index.encode()) - rank) % len(ids)].append(index)
    return divided


async def for_each(work: Callable[[str], Awaitable[T]], indexes: Sequence[str]) -> list[T | None]:
    """Call `work` for all index entries concurrently, and return the results.

    A result is None if the call hit a conflict, or if the run is missing or corrupt.
    """
    results: list[T | None] = []
    for index, result in zip(
        indexes, await asyncio.gather(*map(work, indexes), return_exceptions=True), strict=True
    ):
        if isinstance(result, CorruptData):
            _log.error("skipping %s: %s", index, result)
        elif isinstance(result, BaseException) and not isinstance(result, Conflict | NotFound):
            raise result
        results.append(None if isinstance(result, BaseException) else result)
    return results
