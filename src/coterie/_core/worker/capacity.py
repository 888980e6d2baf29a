"""Tracks how many runs a node works on, and decides whether the node has room for more."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence, Sized
from contextlib import contextmanager
from functools import partial
from typing import Protocol

from ..cluster.node_requests import NodeRequest
from ..concurrency.threads import SPARE_THREADS, ProgramThreads
from ..errors import InvalidConfiguration
from ..kernel.runtime import Runtime
from ..ports.usage import Usage
from ..runs.queues import DEFAULT, Queue, run_queues_of, served_as
from ..runs.state import ASIDE, CANCELLED, RunHead
from ..telemetry.recent import RecentCount

__all__ = ["ASYNC", "MAX_RUNS", "PACE", "THREADS", "WORKERS", "RunLoad", "pool_for"]

MAX_RUNS = 20_000
"""The most runs that one node works on. Further runs wait for a node that has room."""
MAX_ASYNC_TASKS = 100
"""The most `async` tasks without a queue that run on a node.

Otherwise a whole backlog would begin at once.
"""
ASYNC, THREADS, WORKERS = "~async", "~threads", "~workers"
"""The per-node pools in which a task may need a slot. These names cannot clash with a queue's name."""
PACE = NodeRequest[list[str], list[tuple[float, float]]]("queues.pace")
"""See `RunLoad.pace`."""
_RATE_S = 30.0
_MAX_LINGERING = 32
"""The most runs that wait for a signal in memory.

Each holds a watch, and thousands would overload any engine.
"""


class _Definition(Protocol):
    @property
    def pool(self) -> str: ...


def pool_for(workflow: _Definition, queue: str) -> str:
    """Return the pool in which a run needs a slot. A queue's limits replace the limit of `ASYNC`."""
    return "" if queue and workflow.pool == ASYNC else workflow.pool


class RunLoad:
    """The load and the remaining capacity of a node that works on `runs`."""

    def __init__(self, runs: Sized, runtime: Runtime, workflows: Mapping[str, _Definition]) -> None:
        self.leaving: bool = False
        """Whether the node is shutting down, and therefore starts nothing new."""
        self.lingering: int = 0
        """How many waits for a signal are keeping their run in memory."""
        self._workflows = workflows
        self._waiting: Counter[str] = Counter()
        """By the path of an `async` task, how many other runs the task is waiting for."""
        self._runs = runs
        self._config = runtime.config
        self._threads = runtime.bindings[ProgramThreads]
        self._queues = run_queues_of(runtime.app)
        self._used: Counter[str] = Counter()
        """The number of slots in use on this node, by pool or queue."""
        self._time = runtime.ports.clock.monotonic
        self._began = self._time()
        self._last_activity: dict[str, float] = {}
        self._begun: defaultdict[str, RecentCount] = defaultdict(partial(RecentCount, _RATE_S))
        self.on_slot_free: Callable[[], None] = lambda: None
        """Called when a pool or a queue that was full has room again."""
        self._threads.on_slot_free = partial(self.count, (THREADS,), 0)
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
        """Whether the node can claim another run."""
        return not self.leaving and len(self._runs) < MAX_RUNS

    def serves(self, queue: str) -> bool:
        """Return whether the node works on the runs of `queue`. `""` stands for runs without a queue."""
        return not self._config.queues or served_as(queue) in self._config.queue_names

    def free(self, name: str) -> float:
        """Return how many more runs the node has room for in a pool or a queue."""
        if name == ASYNC:
            return MAX_ASYNC_TASKS - self._used[name]
        if name == THREADS or (name == WORKERS and self._config.workers == 0):
            return self._threads.size - SPARE_THREADS - self._used[name]
        if name == WORKERS:
            return self._config.worker_count - self._used[name]
        return (((queue := self._queues.get(name)) and queue.per_node) or math.inf) - self._used[name]

    def room_in(self, ready_queue: str) -> float:
        """Return how many runs the node would claim from a `RunHead.ready_queue` now."""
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
        """Return whether the node has room for a run, in addition to the runs in `besides`."""
        for name in self.needs(head):
            if self.free(name) <= (sum(name in self.needs(each) for each in besides) if besides else 0):
                return False
        return self.has_room

    def needs(self, head: RunHead) -> tuple[str, ...]:
        """Return the pool and the queue in which a run takes up room."""
        if head.cause is not None:  # A run that only has to be undone needs no room.
            return ()
        pool = self.pool_of(head)
        # A run with a borrowed slot uses the room of the lender, which is waiting for it.
        if not head.queue or head.has_borrowed:
            return (pool,) if pool else ()
        return (pool, head.queue) if pool else (head.queue,)

    def pool_of(self, head: RunHead) -> str:
        """Return the pool that a run needs on this node, if any.

        `head.pool` may differ, because the process that started the run may have had another version of the
        code.
        """
        return pool_for(self._workflows[head.workflow], head.queue)

    def count(self, needs: Iterable[str], change: int) -> None:
        """Occupy (`change` is 1) or free (`change` is -1) a slot in each pool or queue in `needs`.

        With 0, only announce slots that have become free in some other way.
        """
        for name in needs:
            was_full = self.free(name) <= (not change)
            self._used[name] += change
            if change:
                self._last_activity[name] = now = self._time()
                if change > 0:
                    self._begun[name].add(now)
            if was_full and self.free(name) > 0:
                self.on_slot_free()

    def pace(self, names: Iterable[str]) -> list[tuple[float, float]]:
        """For each pool or queue, return the seconds since a run began or ended, and the start rate.

        The rate is in runs per second.
        """
        now = self._time()
        return [
            (now - self._last_activity.get(name, self._began), self._begun[name].per_s(now)) for name in names
        ]

    @contextmanager
    def lending(self, head: RunHead) -> Generator[None, None, None]:
        """Free the slot of an `async` task while it waits for another run, which may need that slot."""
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
        """How many runs the node works on, and its limit."""
        return Usage("workflows", "runs", len(self._runs), MAX_RUNS)
