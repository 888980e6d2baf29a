"""`RunLoad`: how many runs a node works on, and whether it takes more."""

from __future__ import annotations

import asyncio
import math
from collections import Counter, defaultdict, deque
from collections.abc import Awaitable, Callable, Generator, Iterable, Mapping, Sequence, Sized
from contextlib import contextmanager
from functools import partial
from typing import Protocol

from ...errors import InvalidConfiguration
from ...kernel import Runtime
from ...kernel.node_requests import NodeRequest
from ...kernel.telemetry.recent import RecentCount
from ...ports.threads import SPARE_THREADS, ProgramThreads
from ...ports.usage import Usage
from .queues import DEFAULT, Queue, run_queues_of, served_as
from .records import ASIDE, CANCELLED, RunHead

__all__ = ["ASYNC", "MAX_RUNS", "PACE", "THREADS", "WORKERS", "RunLoad", "pool_for"]

MAX_RUNS = 20_000
"""How many runs a node works on. Others wait for a node that has room."""
MAX_ASYNC_TASKS = 100
"""How many `async` tasks without a queue run on a node. A backlog would otherwise begin all at once."""
ASYNC, THREADS, WORKERS = "~async", "~threads", "~workers"
"""The pools of a node that a task may need a slot in. No queue has such a name."""
PACE = NodeRequest[list[str], list[tuple[float, float]]]("queues.pace")
"""See `RunLoad.pace`."""
_RATE_S = 30.0
_MAX_LINGERING = 32
"""Each of them has a watch, and thousands of those would keep any engine busy."""


class _Definition(Protocol):
    @property
    def pool(self) -> str: ...


def pool_for(workflow: _Definition, queue: str) -> str:
    """Return the pool in which a run needs a slot. The limits of a queue replace that of `ASYNC`."""
    return "" if queue and workflow.pool == ASYNC else workflow.pool


class RunLoad:
    """The load of a node that works on `runs`."""

    def __init__(self, runs: Sized, runtime: Runtime, workflows: Mapping[str, _Definition]) -> None:
        self.leaving: bool = False
        """Whether the node is shutting down, and starts nothing new."""
        self.lingering: int = 0
        """How many waits for a signal keep their run in memory."""
        self._workflows = workflows
        self._waiting: Counter[str] = Counter()
        """By path: for how many other runs an `async` task waits."""
        self._runs = runs
        self._config = runtime.config
        self._threads = runtime.bindings[ProgramThreads]
        self._queues = run_queues_of(runtime.app)
        self._used: Counter[str] = Counter()
        """By pool or queue."""
        self._time = runtime.ports.clock.monotonic
        self._began = self._time()
        self._moved: dict[str, float] = {}
        self._begun: defaultdict[str, RecentCount] = defaultdict(partial(RecentCount, _RATE_S))
        self._rested: dict[str, deque[asyncio.Future[None]]] = {
            pool: deque() for pool in (ASYNC, THREADS, WORKERS)
        }
        """By pool: the tasks that wait for their next attempt. They come before any new run."""
        self.on_room: Callable[[], None] = lambda: None
        """Called when a pool or a queue that was full has room."""
        self._threads.on_room = partial(self.count, (THREADS,), 0)
        names = dict.fromkeys((DEFAULT, *runtime.app.declared(Queue)))
        if unknown := [
            name for name in self._config.queue_names if name != DEFAULT and name not in self._queues
        ]:
            raise InvalidConfiguration(
                f"the setting `queues` names {min(unknown)!r}, and the app declares no such queue",
                hint=f"there are: {', '.join(names)}",
            )

    @property
    def has_room(self) -> bool:
        """Whether the node takes another run."""
        return not self.leaving and len(self._runs) < MAX_RUNS

    def serves(self, queue: str) -> bool:
        """Return whether the node works on the runs of a queue; with `""`, on those that have none."""
        return not self._config.queues or served_as(queue) in self._config.queue_names

    def free(self, name: str) -> float:
        """Return for how many more runs the node has room in a pool or a queue."""
        if name == ASYNC:
            return MAX_ASYNC_TASKS - self._used[name]
        if name == THREADS or (name == WORKERS and self._config.workers == 0):
            return self._threads.size - SPARE_THREADS - self._used[name]
        if name == WORKERS:
            return self._config.worker_count - self._used[name]
        return (((queue := self._queues.get(name)) and queue.per_node) or math.inf) - self._used[name]

    def room_in(self, ready_queue: str) -> float:
        """Return how many runs the node would take from a `RunHead.ready_queue` now."""
        queue, tilde, _ = ready_queue.partition("~")
        if ready_queue.startswith(ASIDE):
            room = math.inf if ready_queue[1:] in self._workflows else 0
        elif ready_queue != CANCELLED and not self.serves(queue):
            room = 0
        elif tilde:
            room = self.free(ready_queue[len(queue) :])
        else:
            room = self.free(queue) if queue in self._queues else 0
        return 0 if self.leaving else min(room, MAX_RUNS - len(self._runs))

    def fits(self, head: RunHead, besides: Sequence[RunHead] = ()) -> bool:
        """Return whether a run has room, even if the node takes those `besides` it."""
        for name in self.needs(head):
            if self.free(name) <= (sum(name in self.needs(each) for each in besides) if besides else 0):
                return False
        return self.has_room

    def needs(self, head: RunHead) -> tuple[str, ...]:
        """Return the pool and the queue in which a run takes up room."""
        if head.cause is not None:  # It only has to be undone.
            return ()
        pool = self.pool_of(head)
        # One that has borrowed its slot takes the room of the run that waits for it.
        if not head.queue or head.has_borrowed:
            return (pool,) if pool else ()
        return (pool, head.queue) if pool else (head.queue,)

    def pool_of(self, head: RunHead) -> str:
        """Return the pool that a run needs here, if any. Its starter may have had another version."""
        return pool_for(self._workflows[head.workflow], head.queue)

    def count(self, needs: Iterable[str], change: int) -> None:
        """Note that a run takes up what it `needs`, with 1, or no longer does, with -1.

        With 0, only hand out the slots that have become free in another way.
        """
        for name in needs:
            was_full = self.free(name) <= (not change)
            self._used[name] += change
            if change:
                self._moved[name] = now = self._time()
                if change > 0:
                    self._begun[name].add(now)
            while (rested := self._rested.get(name)) and self.free(name) > 0:
                if not (turn := rested.popleft()).done():
                    turn.set_result(None)
                    self._used[name] += 1
            if was_full and self.free(name) > 0:
                self.on_room()

    def pace(self, names: Iterable[str]) -> list[tuple[float, float]]:
        """For each pool or queue, return the seconds since a run began or ended, and the runs a second."""
        now = self._time()
        return [(now - self._moved.get(name, self._began), self._begun[name].per_s(now)) for name in names]

    async def rest(self, head: RunHead, pause: Awaitable[None]) -> None:
        """Let others have a task's slot in its pool during a pause, and wait for a slot afterwards."""
        if not (pool := self.pool_of(head)) or head.cause is not None:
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
            if turn.cancel() or turn.cancelled():  # Its end gives a slot back.
                self._used[pool] += 1

    @contextmanager
    def lending(self, head: RunHead) -> Generator[None, None, None]:
        """Let others have the slot of an `async` task while it waits for a run, which may need that slot."""
        if ASYNC not in self.needs(head):
            yield
            return
        self._waiting[path := head.path] += 1
        if self._waiting[path] == 1:
            self.count((ASYNC,), -1)
        try:
            yield
        finally:
            self._waiting[path] -= 1
            if not self._waiting[path]:
                del self._waiting[path]
                self.count((ASYNC,), 1)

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
