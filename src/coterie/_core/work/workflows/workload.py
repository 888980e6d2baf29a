"""`Workload`: how many runs a node works on, and whether it takes more."""

from __future__ import annotations

import asyncio
import math
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sized
from functools import partial

from ...errors import InvalidConfiguration
from ...kernel import Runtime
from ...kernel.questions import Question
from ...ports.threads import SPARE_THREADS, ProgramThreads
from ...ports.usage import Usage
from .queues import DEFAULT, Queue
from .records import Head

__all__ = ["MAX_RUNS", "STILL", "THREADS", "WORKERS", "Workload"]

MAX_RUNS = 20_000
"""How many runs a node works on. Others wait for a node that has room."""
THREADS, WORKERS = "~threads", "~workers"
"""The pools of a node that a task may need a place in. No queue has such a name."""
STILL = Question[list[str], list[float]]("queues.still")
"""See `Workload.still_s`."""
_MAX_LINGERING = 32
"""Each of them has a watch, and thousands of those would keep any engine busy."""


class Workload:
    """The load of a node that works on `runs`. `pools` has the pool that each task needs, by its name."""

    def __init__(self, runs: Sized, runtime: Runtime, pools: Mapping[str, str]) -> None:
        self.leaving: bool = False
        """Whether the node is shutting down, and starts nothing new."""
        self.lingering: int = 0
        """How many waits for a signal keep their run in memory."""
        self.pools: Mapping[str, str] = pools
        self._runs = runs
        self._config = runtime.config
        self._threads = runtime.bindings[ProgramThreads]
        self._queues = runtime.app.declared(Queue)
        self._used: Counter[str] = Counter()
        """By pool or queue."""
        self._time = runtime.ports.clock.monotonic
        self._began = self._time()
        self._moved: dict[str, float] = {}
        self._rested: dict[str, deque[asyncio.Future[None]]] = {THREADS: deque(), WORKERS: deque()}
        """By pool: the tasks that wait for their next attempt. They come before any new run."""
        self.on_room: Callable[[], None] = lambda: None
        """Called when a pool or a queue that was full has room."""
        self._threads.on_room = partial(self.count, (THREADS,), 0)
        if unknown := set(self._config.queue_names) - {DEFAULT, *self._queues}:
            raise InvalidConfiguration(
                f"the setting `queues` names {min(unknown)!r}, and the app declares no such queue",
                hint=f"there are: {', '.join(dict.fromkeys((DEFAULT, *self._queues)))}",
            )

    @property
    def has_room(self) -> bool:
        """Whether the node takes another run."""
        return not self.leaving and len(self._runs) < MAX_RUNS

    def serves(self, queue: str) -> bool:
        """Return whether the node works on the runs of a queue; with `""`, on those that have none."""
        return not self._config.queues or (queue or DEFAULT) in self._config.queue_names

    def free(self, name: str) -> float:
        """Return for how many more runs the node has room in a pool or a queue."""
        if name == THREADS or (name == WORKERS and self._config.workers == 0):
            return self._threads.size - SPARE_THREADS - self._used[name]
        if name == WORKERS:
            return self._config.worker_count - self._used[name]
        return (((queue := self._queues.get(name)) and queue.per_node) or math.inf) - self._used[name]

    def could_take(self, workflow: str, queue: str) -> bool:
        """Return whether the node would take a new run now."""
        return (
            self.has_room
            and self.serves(queue)
            and min(map(self.free, (queue, self.pools.get(workflow, "")))) > 0
        )

    def fits(self, head: Head, besides: Iterable[Head] = ()) -> bool:
        """Return whether a run has room, even if the node takes those `besides` it."""
        also = Counter(name for each in besides for name in self.needs(each))
        return all(self.free(name) > also[name] for name in self.needs(head))

    def needs(self, head: Head) -> tuple[str, ...]:
        """Return the pool and the queue in which a run takes up room."""
        if head.cause is not None:  # It only has to be undone.
            return ()
        # One that has borrowed its place takes the room of the run that waits for it.
        queue = "" if head.has_borrowed else head.queue
        return tuple(filter(None, (self.pools.get(head.workflow), queue)))

    def count(self, needs: Iterable[str], change: int) -> None:
        """Note that a run takes up what it `needs`, with 1, or no longer does, with -1.

        With 0, only hand out the places that have become free in another way.
        """
        for name in needs:
            was_full = self.free(name) <= (not change)
            self._used[name] += change
            if change:
                self._moved[name] = self._time()
            while (rested := self._rested.get(name)) and self.free(name) > 0:
                if not (turn := rested.popleft()).done():
                    turn.set_result(None)
                    self._used[name] += 1
            if was_full and self.free(name) > 0:
                self.on_room()

    def still_s(self, names: Iterable[str]) -> list[float]:
        """Return for how long the node has neither begun nor ended a run of each of these pools or queues."""
        return [self._time() - self._moved.get(name, self._began) for name in names]

    async def rest(self, head: Head, pause: Awaitable[None]) -> None:
        """Let others have a task's place in its pool during a pause, and wait for a place afterwards."""
        if not (pool := self.pools.get(head.workflow)) or head.cause is not None:
            await pause
            return
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.count((pool,), -1)
        try:
            await pause
            self._rested[pool].append(turn)
            self.count((pool,), 0)
            await turn
        finally:
            if turn.cancel() or turn.cancelled():  # Its end gives a place back.
                self._used[pool] += 1

    @property
    def is_crowded(self) -> bool:
        """Whether the node is close to its limit of runs."""
        return len(self._runs) > 0.9 * MAX_RUNS

    @property
    def may_linger(self) -> bool:
        """Whether another run may wait for a signal in memory."""
        return self.lingering < _MAX_LINGERING and not self.is_crowded

    @property
    def usage(self) -> Usage:
        """How many runs the node works on, and how many it may."""
        return Usage("workflows", "runs", len(self._runs), MAX_RUNS)
