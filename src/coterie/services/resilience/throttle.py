"""Applies a policy's rate limit and concurrency limit to calls."""

import asyncio
from collections.abc import Awaitable, Callable

from coterie.errors import Overloaded, RateLimited

from .events import PolicyEventKind
from .limiter import Limiter
from .queue import Priority
from .rate import Gcra


class Throttle:
    """Runs calls under a rate limit and a concurrency limit, and reports each rejection to `emit`."""

    __slots__ = ("_emit", "_limiter", "_name", "_rate", "_time")

    def __init__(
        self, name: str, rate: Gcra | None, limiter: Limiter | None, emit: Callable[[PolicyEventKind], None]
    ) -> None:
        self._name = name
        self._rate = rate
        self._limiter = limiter
        self._emit = emit
        self._time = asyncio.get_running_loop().time

    async def run[T](self, work: Callable[[], Awaitable[T]], *, priority: Priority, until: float | None) -> T:
        """Wait until the limits admit the call, and return the result of `work()`.

        A rejected call raises `RateLimited` or `Overloaded`. A call that is still queued at `until` raises
        `DeadlineExceeded`. All three have the outcome `not_applied`.
        """
        if self._rate is not None:
            wait_s = self._rate.wait_s(self._time())
            if wait_s > 0:
                self._emit(PolicyEventKind.LIMITED)
                raise RateLimited(f"the rate limit of {self._name} was exceeded", retry_after_s=wait_s)
        if self._limiter is None:
            return await work()
        try:
            await self._limiter.enter(priority, until)
        except Overloaded:
            self._emit(PolicyEventKind.SHED)
            raise
        try:
            return await work()
        finally:
            self._limiter.leave()
