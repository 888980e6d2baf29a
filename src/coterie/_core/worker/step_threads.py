"""Gives the plain `def` steps of workflows their slots in the pool of threads, which they share with tasks.

A step takes a slot before its attempt begins, so its timeout does not count the wait for a thread. A waiting
step gets a free slot sooner than a task, which has yet to be claimed. So steps leave some slots to the tasks.
"""

from __future__ import annotations

import asyncio
from typing import Protocol

from ..runs.ready_queues import THREADS

__all__ = ["StepThreads"]

_SHARE_FOR_TASKS = 0.25


class _Pools(Protocol):
    """The methods of `Capacity` that this module needs."""

    def limit(self, name: str) -> float: ...
    def free(self, name: str) -> float: ...
    def acquire(self, needs: list[str]) -> None: ...
    def release(self, needs: list[str]) -> None: ...


class StepThreads:
    """The slots of one node's plain steps. They are granted in the order of the requests."""

    def __init__(self, pools: _Pools) -> None:
        self._pools = pools
        self._left_to_tasks = int(pools.limit(THREADS) * _SHARE_FOR_TASKS)
        self._used = 0
        self._first_in_line = asyncio.Lock()
        self._room_freed = asyncio.Event()

    def on_room(self) -> None:
        """Wake the first waiting step, because the pool may have room."""
        self._room_freed.set()

    def _has_room(self) -> bool:
        return self._pools.free(THREADS) > 0 and self._used < self._pools.limit(THREADS) - self._left_to_tasks

    async def acquire(self) -> None:
        """Wait for a slot, and take it."""
        async with self._first_in_line:
            while not self._has_room():
                self._room_freed.clear()
                await self._room_freed.wait()
        self._used += 1
        self._pools.acquire([THREADS])

    def release(self) -> None:
        """Free a slot."""
        self._used -= 1
        self._pools.release([THREADS])
