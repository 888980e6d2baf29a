"""`Dispatcher`: the one loop that takes runs from the ready queues.

A node looks at a queue when somebody tells it of a run there, and when it has room again. Every few seconds
it also searches the index for queues with runs, in case a message was lost. The queues take turns, one batch
each. A node never reads a queue that it has no room for.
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

from ...errors import Conflict, CorruptData, NotFound
from ...ports.background import wait_at_most
from .history import terminate
from .keys import path_in_index
from .node_runs import NodeRuns
from .queues import Queue
from .records import ASIDE, CANCELLED, RunHead, read_head
from .runs import POLL_S, may_take
from .slots import Slots
from .workload import ASYNC

__all__ = ["PAGE", "Dispatcher", "for_each", "shares"]

_log = logging.getLogger("coterie.workflows")
T = TypeVar("T")

PAGE = 500
"""How many runs a node takes at once."""
_AT_ONCE = 20
"""How many runs of a queue with slots one commit takes, if the engine allows it."""
_KEYS_PER_RUN = 6
"""To give a run a slot: its head and its slot, a check of each, and its old and its new index."""
_HEAD_START_S = 0.05
"""How long this node leaves a queue to the one that it has told of it."""


class Dispatcher:
    """Takes ready runs for `runner`."""

    def __init__(self, runner: NodeRuns) -> None:
        self._runner = runner
        self._store, self._keys, self._workload = runner.store, runner.keys, runner.workload
        self._time = runner.runtime.ports.clock.monotonic
        self._backlogs: dict[str, float] = {}
        """The ready queues that may have runs for this node, each with the time at which to look at it."""
        self._blocked: set[str] = set()
        """The ready queues whose next run has had no room here."""
        self._turns: dict[str, int] = {}
        """By ready queue: the number of the turn in which this node last took one of its runs."""
        self._numbers = itertools.count(1)
        self._woken = asyncio.Event()
        self._names = {workflow.base for workflow in runner.workflows.values()}

    def wake(self) -> None:
        """Note that the node has more room."""
        self._backlogs |= dict.fromkeys(sorted(self._blocked), 0.0)
        self._blocked.clear()
        self._woken.set()

    def look_at(self, name: str, in_s: float = 0.0) -> None:
        """Note that a ready queue may have runs, and look at it in `in_s` seconds at the latest."""
        if (at := in_s and self._time() + in_s) < self._backlogs.get(name, math.inf):
            self._backlogs[name] = at
            self._woken.set()

    def look_later(self, name: str) -> None:
        """Look at a ready queue that another node was told of: perhaps that cannot take its runs."""
        self.look_at(name, _HEAD_START_S)

    def has_room_for(self, name: str, workflow: str) -> bool:
        """Return whether the node would take a run of a workflow, or of any, from a ready queue."""
        definition = self._runner.workflows.get(workflow)
        pool = definition.pool if definition and name in self._runner.queues else ""
        return self._workload.room_in(name) > 0 and (pool == ASYNC or self._workload.free(pool) > 0)

    async def run(self) -> NoReturn:
        """Take runs, forever."""
        search_at = 0.0
        while True:
            self._woken.clear()
            if self._time() >= search_at:
                await self._search()
                search_at = self._time() + POLL_S * self._runner.timekeeping.rounds
            # Queues compete for threads and workers, so the one that was served longest ago goes first.
            for name in sorted(self._backlogs, key=lambda each: self._turns.get(each, 0)):
                if self._backlogs[name] <= self._time() and self._workload.room_in(name) > 0:
                    del self._backlogs[name]  # Before the read, so that no later message is lost.
                    queue = self._runner.queues.get(name)
                    if await (self._take_in_order(name) if queue is None else self._give_slots(queue)):
                        self._turns[name] = next(self._numbers)
            times = (at for name, at in self._backlogs.items() if self._workload.room_in(name) > 0)
            await wait_at_most(self._woken, min([search_at, *times]) - self._time())

    async def _search(self) -> None:
        """Find the ready queues that have runs, by one read for each. Without any, that is one read."""
        prefix, after = self._keys.ready, ""
        while entries := (await self._store.scan(prefix, after=after, limit=1)).entries:
            name = entries[0].key[len(prefix) :].partition("/")[0]
            self._backlogs[name] = 0.0
            if self._workload.room_in(name) <= 0 and not name.startswith(ASIDE):
                self._runner.notify(name, but=self._runner.runtime.id)
            after = f"{prefix}{name}0"  # "0" comes after "/": on to the next queue.

    async def _take_in_order(self, name: str) -> bool:
        """Take a batch of the oldest runs of a queue without slots. Return whether any has left the queue."""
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
                runner.notify(name, but=runner.runtime.id)
                break
            after = page.entries[-1].key  # These are all for other nodes.
        self.look_at(name)
        return has_moved

    async def _take(self, index: str) -> bool:
        found = await self._read(index)
        if isinstance(found, bool):
            return found
        if not self._workload.fits(found[0]):
            self._when_there_is_room(found[0])
            return False
        await self._runner.take([found])
        return True

    def _when_there_is_room(self, head: RunHead) -> None:
        """Leave a run to other nodes for now, because its pool or its queue is full here."""
        self._blocked.add(head.ready_queue)
        self._runner.notify(head.ready_queue, head.workflow, but=self._runner.runtime.id)

    async def _give_slots(self, queue: Queue) -> bool:
        """Take a batch of the runs that a queue has slots for. Return whether any has left the queue."""
        runner, slots, has_moved = self._runner, Slots(self._store, self._keys, queue), False
        at_once = min(_AT_ONCE, (self._store.guarantees.max_commit_keys - 2) // _KEYS_PER_RUN)
        while len(slots.passed_over) < PAGE and not has_moved:
            most = int(min(at_once, self._workload.room_in(queue.name)))
            if most <= 0:
                self.look_at(queue.name)
                return False
            if not (indexes := await slots.next(runner.clock.time(), most)):
                if slots.free_at != math.inf:
                    self.look_at(queue.name, max(1e-3, slots.free_at - runner.clock.time()))
                return False
            taken: dict[str, tuple[RunHead, int]] = {}
            for index, found in zip(indexes, await for_each(self._read, indexes), strict=True):
                if not isinstance(found, tuple):
                    slots.passed_over.add(index)
                    has_moved |= bool(found)
                elif self._workload.fits(found[0], [head for head, _ in taken.values()]):
                    taken[index] = found
                else:  # It is the turn of a task whose pool is full here.
                    self._when_there_is_room(found[0])
                    if not taken:
                        return has_moved
                    break
            if taken:
                with suppress(Conflict):  # Another node was quicker, or one of them was cancelled.
                    await runner.take([*taken.values()], slots.commit([*taken]))
                has_moved = True
        if has_moved:
            self.look_at(queue.name)
        return has_moved

    async def _read(self, index: str) -> tuple[RunHead, int] | bool:
        """Return the run of an index entry with its version, if this node can take it.

        Otherwise, return whether it has moved the run.
        """
        runner, path = self._runner, path_in_index(index)
        queue = index[len(self._keys.ready) :].partition("/")[0]
        if path in runner.claiming or path in runner.runs:  # Then the runner looks again when that is over.
            if path in runner.runs and runner.runs[path].stored is None:  # A start that is about to fail.
                self.look_later(queue)
            await runner.refresh(path)
            return False
        name = path.partition("/")[0]
        if name not in self._names and self._is_for_others(queue, name):
            return False
        entry = await self._store.get(self._keys.head(path))
        if entry is None or self._keys.index(head := read_head(entry.value)) != index:
            return False
        now = await runner.clock.now()  # Also so that the times in the run's records are the cluster's.
        if head.can_time_out and head.ends_at <= now:
            await runner.time_out(path)  # Before it begins another step.
            return True
        if head.is_set_aside:
            return await self._bring_back(head, entry.version)
        if head.workflow in runner.workflows and await self._can_run(head):
            return head, entry.version
        return await self._set_aside(head, entry.version)

    def _is_for_others(self, queue: str, workflow: str) -> bool:
        return any(may_take(node, queue, workflow) for node in self._runner.nodes)

    async def _set_aside(self, head: RunHead, version: int) -> bool:
        """Move a run that this node cannot take out of the way of others. Return whether it has moved."""
        if head.workflow in self._runner.workflows:
            if not head.needs_slot:  # Only a queue with slots is held up by its first runs.
                return False
        elif self._is_for_others(head.ready_queue, head.workflow):
            return False
        if head.ready_queue == CANCELLED:  # It has not begun, so it can end without its code.
            await terminate(self._runner, head.path)
        else:
            await self._store.commit(self._keys.change(head, version, replace(head, is_set_aside=True)))
        return True

    async def _bring_back(self, head: RunHead, version: int) -> bool:
        """Put a run that was set aside back into its queue, if this node can take it from there."""
        if not (self._workload.serves(head.queue) and await self._can_run(head)):
            return False
        await self._store.commit(self._keys.change(head, version, ready := replace(head, is_set_aside=False)))
        self._runner.announce(ready)
        return True

    async def _can_run(self, head: RunHead) -> bool:
        """Return whether this version of the program understands the arguments and patches of a run."""
        arguments = await self._runner.payloads(head.path).read(head.arguments)
        try:
            self._runner.workflows[head.workflow].of(head).check(arguments, head.patches)
        except Exception as error:  # noqa: BLE001 - a validator that fails must not hold up other runs
            if not head.is_set_aside:
                _log.warning("the run %s is left to another version of the program: %s", head.path, error)
            return False
        return True


def shares(indexes: Sequence[str], nodes: Sequence[str], me: str) -> list[list[str]]:
    """Divide runs among the nodes with these ids, so that they rarely race. That of `me` comes first."""
    ids = sorted({me, *nodes})
    rank, divided = ids.index(me), [list[str]() for _ in ids]
    for index in indexes:
        divided[(zlib.crc32(index.encode()) - rank) % len(ids)].append(index)
    return divided


async def for_each(work: Callable[[str], Awaitable[T]], indexes: Sequence[str]) -> list[T | None]:
    """Work on index entries side by side. A result is None after a lost race, or for a corrupt run."""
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
