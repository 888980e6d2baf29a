"""Scopes, and the handles and tasks that run in them.

A scope says which process a callback belongs to: each process of a host has one, and so has the world.
"""

import asyncio
import ctypes
from _thread import get_ident
from collections import deque
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

from coterie._core.replay.event_loop import DeterministicLoop

SCOPE: ContextVar[ProcessScope] = ContextVar("coterie_scope")
"""The simulated process that the current context belongs to. Tasks inherit it."""
THREADS: dict[int, Any] = {}
"""Each `SimulatedThread`, by the identity of its real thread."""


def running_loop() -> Any:
    """Return the loop of the simulated thread that this code runs in, or else the running loop, or None."""
    if THREADS:
        thread = THREADS.get(get_ident())
        if thread is not None:
            return thread.loop
    loop = asyncio._get_running_loop()
    return loop.outer if type(loop) is DeterministicLoop else loop  # A workflow's body belongs to its host.


class ProcessScope:
    """One process of a host, as the loop sees it.

    While `gate` is set, the loop passes callbacks to it instead of running them.
    """

    __slots__ = ("backlog", "gate", "name")

    def __init__(self, name: str) -> None:
        self.name: str = name
        self.gate: Callable[[ProcessScope, ScopedHandle], None] | None = None
        self.backlog: deque[ScopedHandle] = deque()

    def __repr__(self) -> str:
        return f"Scope({self.name!r})"


def drop(scope: ProcessScope, handle: ScopedHandle) -> None:
    """Discard a callback. This is the `ProcessScope.gate` of a process that has ended."""


def hold(scope: ProcessScope, handle: ScopedHandle) -> None:
    """Queue a callback until its process resumes. This is the `ProcessScope.gate` of a paused process."""
    scope.backlog.append(handle)


def leak(thing: object) -> None:
    """Never free `thing`: a coroutine that is freed runs its `finally` blocks, and a killed one must not."""
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(thing))


# The indexes of the fields of a handle.
WHEN, ORDER, CALLBACK, ARGS, CONTEXT, SCOPE_OF, LOOP = range(7)


class ScopedHandle(list[Any]):
    """A callback that will run in the scope (the host's process) that scheduled it.

    The fields are stored as a list: `[when_s, order, callback, args, context, scope]`. A list costs half as
    much to create as an object with attributes, and timers then compare in C, by time and then by order.
    `order` is the handle's sequence number, which identifies it in the trace. `callback` is None once the
    handle is cancelled.
    """

    __slots__ = ("__weakref__",)

    # Hashed by identity, as asyncio's own are. (Two with the same order do not exist.)
    __hash__ = object.__hash__  # type: ignore[assignment]

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self[CALLBACK]!r} in {self[SCOPE_OF].name}>"

    @property
    def scope(self) -> ProcessScope:
        scope: ProcessScope = self[SCOPE_OF]
        return scope

    def cancel(self) -> None:
        self[CALLBACK] = None
        self[ARGS] = ()

    def cancelled(self) -> bool:
        return self[CALLBACK] is None


class TimerHandle(ScopedHandle):
    """A callback that is scheduled for a given virtual time. An extra field holds its loop."""

    __slots__ = ()

    def when(self) -> float:
        when_s: float = self[WHEN]
        return when_s

    def cancel(self) -> None:
        if self[CALLBACK] is not None:
            self[CALLBACK] = self[CONTEXT] = None  # It may stay in the heap for long.
            self[ARGS] = ()
            self[LOOP].timer_cancelled()


class SimulatedTask[T](asyncio.Task[T]):
    """A task that knows the scope it runs in, and hashes by the order of first use.

    A set of tasks, such as `asyncio.wait` returns, therefore has the same order in every run. Futures are not
    subclassed, because asyncio awaits plain futures faster, and they are seldom put into sets.
    """

    __slots__ = ("_order", "scope")

    _order: int

    def __init__(self, coro: Any, scope: ProcessScope, **options: Any) -> None:
        self.scope: ProcessScope = scope  # First, since an eager task takes its first step while it is made.
        super().__init__(coro, **options)

    def __hash__(self) -> int:
        try:
            order = self._order
        except AttributeError:
            loop: Any = self.get_loop()
            if not hasattr(loop, "next_order"):  # It is the loop of a thread.
                loop = running_loop()
            order = self._order = loop.next_order()
        return order
