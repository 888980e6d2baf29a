"""Limits how many runs of a workflow a node takes before it can execute them.

A task's claim reserves its thread. A workflow's cannot, because only the body knows whether a step needs one.
So a run is *pending* from its claim until its first call, and again whenever a step waits for a thread. A
node takes another run if a thread is free for it, or if the pending runs of its workflow get theirs soon.

Runs that sleep, wait for a child or a signal, or are in an `async` step are not pending. A workflow without
pending runs can always have one. So no run holds room that the work which it waits for would need.
If many such runs need threads afterwards, the node hands the surplus back.
"""

import math
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass

from ..concurrency.thread_slots import SlotQueue, ThreadSlots

_SOON_S = 0.25
"""How much work a node takes ahead for its threads, so that quick steps need not wait for claims."""
_MAX_PENDING = 100
_DECAY = 0.9
"""The share of the estimated thread time that remains after a quicker run."""


@dataclass(slots=True)
class _Load:
    """The runs of one workflow on this node."""

    pending: int = 0
    on_threads: int = 0
    thread_s: float = math.inf
    """For how long a run uses threads, at worst among the recent runs. Infinite until that is known."""


class Prefetch:
    """Counts the pending runs of each workflow, by the name of its pool, and gives threads to their steps."""

    def __init__(self, slots: ThreadSlots, on_room: Callable[[], None]) -> None:
        self._slots = slots
        self._threads = SlotQueue(slots)
        self._on_room = on_room
        self._loads = defaultdict[str, _Load](_Load)
        self._pending = 0
        self._full: set[str] = set()
        """The pools for which `room` has returned 0. A fetcher may be waiting for them."""

    def room(self, pool: str) -> int:
        """Return how many more runs the node should take. After a 0, `on_room` announces new room."""
        load = self._loads[pool]
        room = max(self._slots.free - self._pending, self._ahead(load) - load.pending, 0)
        if not room:
            self._full.add(pool)
        return room

    def is_overfull(self, pool: str) -> bool:
        """Return whether a whole round of steps is pending beyond what `room` would have admitted."""
        load = self._loads[pool]
        return load.pending > self._slots.limit + self._ahead(load)

    def _ahead(self, load: _Load) -> int:
        """Return how many runs may be pending although no thread is free."""
        if not load.thread_s:
            return _MAX_PENDING
        soon = int((self._slots.free + load.on_threads) * _SOON_S / load.thread_s)
        return min(max(1, soon), _MAX_PENDING)

    def add(self, pool: str) -> None:
        """Count a pending run or step."""
        self._loads[pool].pending += 1
        self._pending += 1

    def remove(self, pool: str) -> None:
        """Stop counting what `add` has counted."""
        self._loads[pool].pending -= 1
        self._pending -= 1
        if pool in self._full and self.room(pool):
            self._full.remove(pool)
            self._on_room()

    async def acquire_thread(self, pool: str, function: str) -> None:
        """Wait for a slot in the pool of threads, and take it for a step."""
        await self._threads.acquire(function)
        self._loads[pool].on_threads += 1

    def release_thread(self, pool: str) -> None:
        """Free the slot of a step."""
        self._loads[pool].on_threads -= 1
        self._threads.release()

    def record_thread_time(self, pool: str, seconds: float) -> None:
        """Record for how long a run has used threads between its claim and its leaving this node."""
        load = self._loads[pool]
        if load.thread_s != math.inf:
            seconds = max(seconds, load.thread_s * _DECAY)
        load.thread_s = seconds
