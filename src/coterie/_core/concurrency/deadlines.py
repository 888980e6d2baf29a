"""Deadlines: how much time the current call has left, and how user code can shorten it.

A deadline is an absolute time on the event loop's clock. It belongs to the current call
(`ports.context.Call`) and is inherited by all nested calls. It is sent over the wire as the remaining time,
so the clocks of different machines are never compared.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import cast

from ..errors import InvalidArgument
from ..ports.context import CURRENT, Call, enter, is_detached, leave
from ..ranges import in_seconds
from .synchronous import has_loop
from .synchronous.presence import detached_time, join_only_app
from .threads import ProgramThreads


@contextmanager
def deadline(seconds: float | timedelta) -> Iterator[float]:
    """Limit the calls inside the `with` block to `seconds` in total. An earlier deadline still applies.

    Yields the deadline as a time on the event loop's clock. The deadline limits calls to other nodes, and
    waiting for runs and locks: a call that would start after it raises `DeadlineExceeded`. Other code that
    waits is not interrupted; use `asyncio.timeout` for that.
    """
    seconds = in_seconds(seconds)
    if not 0 <= seconds < float("inf"):
        raise InvalidArgument(f"a deadline must be a finite number of seconds from now, got {seconds!r}")
    join_only_app()
    entered = enter(_now() + seconds)
    try:
        yield cast("float", entered[0].deadline)
    finally:
        leave(*entered)


class StoppableTimer:
    """The `timeout_s` of one attempt. Its clock stops while the attempt waits for its turn."""

    def __init__(self, timeout_s: float) -> None:
        self._time = asyncio.get_running_loop().time
        self.deadline: float = self._time() + timeout_s
        """When the attempt times out, unless the clock stops."""
        self._own: dict[Call, float] = {}
        """The calls of the attempt, each with the deadline that it has regardless of this timer."""
        self._scope: asyncio.Timeout | None = None
        self._stops = 0
        self._stopped_at = 0.0

    def follow(self, call: Call, outer: Call | None, deadline: float | None) -> None:
        """Implement `AttemptTimer`."""
        inherited = math.inf if outer is None else self._own.get(outer, outer.deadline or math.inf)
        self._own[call] = inherited if deadline is None else min(inherited, deadline)
        call.timer = self
        self._update(call, self._own[call])

    def forget(self, call: Call) -> None:
        """Implement `AttemptTimer`."""
        self._own.pop(call, None)

    async def limit[T](self, work: Awaitable[T], late: Callable[[], Exception]) -> T:
        """Return the result of `work`, or cancel it when the time is up, and raise `late()`."""
        scope = asyncio.timeout_at(self.deadline)
        try:
            async with scope:
                self._scope = scope
                return await work
        except TimeoutError as error:
            if scope.expired():
                raise late() from error.__context__  # The cancellation shows where `work` was waiting.
            raise
        finally:
            self._scope = None
            self._own.clear()

    @contextmanager
    def stopped(self) -> Iterator[None]:
        """Stop the clock for as long as any `with` block of this method lasts."""
        self._stops += 1
        if self._stops == 1:
            self._stopped_at = self._time()
            self._update_all()
        try:
            yield
        finally:
            self._stops -= 1
            if not self._stops:
                self.deadline += self._time() - self._stopped_at
                self._update_all()

    def _update_all(self) -> None:
        if self._scope is not None and not self._scope.expired():
            self._scope.reschedule(None if self._stops else self.deadline)
        for call, own in self._own.copy().items():  # A thread may be adding one.
            self._update(call, own)

    def _update(self, call: Call, own: float) -> None:
        until = own if self._stops else min(own, self.deadline)
        call.deadline = None if until == math.inf else until


def remaining_s() -> float | None:
    """Return the seconds that the current call has left (at least 0), or None if it has no deadline."""
    here = CURRENT.get(None)
    if here is None or here.deadline is None:
        return None
    return max(here.deadline - _now(), 0.0)


def _now() -> float:
    """Return the time of the node's event loop. Also works on a thread."""
    here = CURRENT.get(None)
    if has_loop() or here is None or is_detached(here):
        return detached_time()
    return here.bindings[ProgramThreads].loop.time()
