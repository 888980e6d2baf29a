"""Shares a node's pool of threads between tasks and other plain `def` functions, such as steps and handlers.

A function takes a slot before its attempt begins, so its timeout does not count the wait for a thread. A
waiting function gets a free slot sooner than a task, which has yet to be claimed. So some slots are left to
the tasks. Each kind of work waits in its own `SlotQueue`, and the queues take turns, so that one backlog does
not delay the other kinds.
"""

import asyncio
from collections import Counter
from collections.abc import Callable
from typing import Protocol

from ..ports.usage import Usage
from .threads import SPARE_THREADS, ProgramThreads

_SHARE_FOR_TASKS = 0.25


class _TaskCapacity(Protocol):
    """The worker's count of the threads in use, by which it decides whether to claim a task."""

    def free_threads(self) -> int: ...
    def acquire_thread(self) -> None: ...
    def release_thread(self) -> None: ...


class ThreadSlots:
    """The slots in one node's pool of threads."""

    def __init__(self, threads: ProgramThreads) -> None:
        self.waiting: Counter[str] = Counter()
        """How many calls wait for a slot, by `AttemptName.function`."""
        self._threads = threads
        self._tasks: _TaskCapacity | None = None
        self._left_to_tasks = int(self.limit * _SHARE_FOR_TASKS)
        self._used = 0
        self._first_in_line = asyncio.Lock()
        self._room_freed = asyncio.Event()
        threads.on_slot_free = self.on_room

    @property
    def limit(self) -> int:
        """The number of slots. It grows while threads are blocked on other work."""
        return self._threads.size - SPARE_THREADS

    @property
    def for_functions(self) -> int:
        """How many of the slots may go to functions that are not tasks."""
        return self.limit - self._left_to_tasks

    @property
    def for_tasks(self) -> int:
        """How many slots tasks could take now."""
        return max(0, self.limit - self._used if self._tasks is None else self._tasks.free_threads())

    @property
    def usage(self) -> Usage:
        """How full the pool is. It is full as soon as steps have to wait."""
        if self._threads.busy >= self._threads.size:  # Async code uses threads without taking slots.
            return Usage("workflows", "threads", self._threads.busy, self._threads.size)
        used = self.limit - self.for_tasks
        return Usage("workflows", "threads", used, used + self.free)

    def share_with(self, tasks: _TaskCapacity) -> None:
        """Count slots together with a worker, which must call `on_room` whenever a thread becomes free."""
        self._tasks = tasks

    def on_room(self) -> None:
        """Wake the first function in each queue, because the pool may have room."""
        self._room_freed.set()

    async def wait_until(self, has_room: Callable[[], bool]) -> None:
        """Return once `has_room()` is true."""
        while not has_room():
            self._room_freed.clear()
            await self._room_freed.wait()

    @property
    def free(self) -> int:
        """How many slots `acquire` could grant now."""
        return max(0, min(self.for_functions - self._used, self.for_tasks))

    def _has_room(self) -> bool:
        return self.free > 0

    async def acquire(self) -> None:
        """Wait for a slot, and take it."""
        async with self._first_in_line:
            await self.wait_until(self._has_room)
        self.take()

    def take(self) -> None:
        """Take a slot, even if none is free."""
        self._used += 1
        if self._tasks is not None:
            self._tasks.acquire_thread()

    def release(self) -> None:
        """Free a slot."""
        self._used -= 1
        if self._tasks is not None:
            self._tasks.release_thread()
        self.on_room()


class SlotQueue:
    """Grants up to a `share` of the slots to one kind of work, in the order of the requests."""

    def __init__(self, slots: ThreadSlots, share: float = 1.0) -> None:
        self._slots = slots
        self._left_to_others = int(slots.limit * (1 - share))
        self._used = 0
        self._first_in_line = asyncio.Lock()

    def _is_below_share(self) -> bool:
        return self._used < self._slots.limit - self._left_to_others

    async def acquire(self, function: str) -> None:
        """Wait for a slot, and take it. See `ThreadSlots.waiting`."""
        self._slots.waiting[function] += 1
        try:
            async with self._first_in_line:
                await self._slots.wait_until(self._is_below_share)
                await self._slots.acquire()
        finally:
            self._slots.waiting[function] -= 1
        self._used += 1

    def release(self) -> None:
        """Free a slot."""
        self._used -= 1
        self._slots.release()
