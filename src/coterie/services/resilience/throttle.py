"""Admits calls by the rate and the limit of a policy."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TypeVar

from coterie.errors import Overloaded, RateLimited

from .events import PolicyEventKind
from .limiter import Limiter
from .queue import Priority
from .rate import Gcra

__all__ = ["Throttle"]

T = TypeVar("T")


class Throttle:
    """Runs each call once a rate and a limit admit it. `tell` gets the event when they refuse one."""

    __slots__ = ("_limiter", "_name", "_rate", "_tell", "_time")

    def __init__(
        self, name: str, rate: Gcra | None, limiter: Limiter | None, tell: Callable[[PolicyEventKind], None]
    ) -> None:
        self._name = name
        self._rate = rate
        self._limiter = limiter
        self._tell = tell
        self._time = asyncio.get_running_loop().time

    async def run(self, work: Callable[[], Awaitable[T]], *, priority: Priority, until: float | None) -> T:
        """Return the result of `work()`, which begins at once or after a wait.

        If it does not begin, raises `RateLimited`, `Overloaded` or, at `until`, `DeadlineExceeded`: all not
        applied.
        """
        if self._rate is not None:
            wait_s = self._rate.wait_s(self._time())
            if wait_s > 0:
                self._tell(PolicyEventKind.LIMITED)
                raise RateLimited(f"the rate of {self._name} is used up", retry_after_s=wait_s)
        if self._limiter is None:
            return await work()
        try:
            await self._limiter.enter(priority, until)
        except Overloaded:
            self._tell(PolicyEventKind.SHED)
            raise
        try:
            return await work()
        finally:
            self._limiter.leave()
