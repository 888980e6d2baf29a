"""`Upkeep`: runs what strong maps do beside the program's calls, such as sweeps and backfills."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Hashable
from functools import partial
from typing import Any, TypeVar

from ...errors import Outcome, Unavailable
from ...kernel import Runtime
from ...ports.background import Background, cancel_and_wait, ignore_error
from ...ports.context import CURRENT, Call
from .fencing import unapplied

__all__ = ["Upkeep"]

T = TypeVar("T")


class Upkeep:
    """The background work of the strong maps of one process. It runs as the app, whoever has caused it."""

    def __init__(self, runtime: Runtime) -> None:
        self.runtime = runtime
        self.counts: Counter[tuple[str, ...]] = Counter()
        """For metrics, by map and event."""
        self._closed = False
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._shared: dict[Hashable, asyncio.Task[Any]] = {}
        self._background = Background(runtime.ports.entropy.random, longest_pause_s=5.0)

    def spawn(self, name: str, work: Callable[[], Awaitable[object]]) -> None:
        """Run `work` in the background, unless a task of this name is running."""
        if not self._closed and (name not in self._tasks or self._tasks[name].done()):
            self._tasks[name] = self._background.run(name, partial(self._as_app, work))

    async def shared(self, key: Hashable, work: Callable[[], Awaitable[T]]) -> T:
        """Return the result of `work`. Concurrent calls with the same key share one run of it."""
        task: asyncio.Task[T] | None = self._shared.get(key)
        if task is None:
            task = self._shared[key] = asyncio.create_task(self._as_app(work))
            task.add_done_callback(lambda _: ignore_error(self._shared.pop(key)))
        await asyncio.wait((task,))
        if task.cancelled():
            raise Unavailable("the node is stopping", outcome=Outcome.NOT_APPLIED)
        return task.result()

    async def _as_app(self, work: Callable[[], Awaitable[T]]) -> T:
        """Run `work` without the deadline, the principal and the execution of the call that caused it."""
        CURRENT.set(Call(self.runtime.name, self.runtime.bindings))
        return await unapplied(work())

    async def close(self) -> None:
        """Stop all tasks."""
        self._closed = True
        await self._background.stop()
        await cancel_and_wait(tuple(self._shared.values()))
