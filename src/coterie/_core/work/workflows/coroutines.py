"""Ends what a body leaves unfinished.

Python would leave that to the garbage collector, which runs the body's code at any time and outside of its
run. A step in a `finally` would be lost there, and a loop that catches everything would block the node.
"""

from __future__ import annotations

import ctypes
import gc
import sys
from collections import deque
from collections.abc import AsyncGenerator, Callable, Iterator
from contextvars import Context
from functools import partial
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import TypeAlias, TypeVar
from weakref import ref

__all__ = ["Generators", "abandon"]

R = TypeVar("R")
T = TypeVar("T")
_Generator: TypeAlias = AsyncGenerator[object, object]

_AWAITED = {CoroutineType: "cr_await", GeneratorType: "gi_yieldfrom", AsyncGeneratorType: "ag_await"}
"""The attribute in which each kind of coroutine has what it waits for."""
_MAX_FINALIZED = 200
"""Code that retries by recursion answers the end of each coroutine with a new one."""


class Generators:
    """The async generators that a body and its branches have begun, each with the context of its branch."""

    def __init__(self) -> None:
        self._begun: dict[ref[_Generator], Context] = {}
        self._left: deque[tuple[_Generator, Context]] = deque()

    def track(self, context: Context, function: Callable[[T], R], argument: T) -> R:
        """Call a function, and take charge of the generators that it begins, in place of the event loop."""
        hooks = sys.get_asyncgen_hooks()
        sys.set_asyncgen_hooks(partial(self._begin, context), partial(self._leave, context))
        try:
            return context.run(function, argument)
        finally:
            sys.set_asyncgen_hooks(*hooks)

    def leave_all(self) -> None:
        """Count as left even those that something still refers to: the body has ended."""
        for alive, context in self._begun.copy().items():
            if (generator := alive()) is not None:
                self._leave(context, generator)

    def close_left(self) -> list[str]:
        """Close those that the body has left, and return the names of those that could not clean up."""
        names = []
        while self._left:  # Closing one may drop another.
            generator, context = self._left.popleft()
            if not self.track(context, _close_at_once, generator):
                names.append(getattr(generator, "__name__", ""))
        return names

    def _begin(self, context: Context, generator: _Generator) -> None:
        self._begun[ref(generator, self._begun.pop)] = context

    def _leave(self, context: Context, generator: _Generator) -> None:
        self._left.append((generator, context))


def _close_at_once(generator: _Generator) -> bool:
    """End a generator, and return whether its cleanup was complete without waiting for anything."""
    try:
        generator.aclose().send(None)
    except StopIteration:
        return True
    except BaseException:  # noqa: BLE001, S110 - within `aclosing`, the body will get this error
        pass
    abandon(generator)
    return False


def abandon(coroutine: object) -> None:
    """Close a coroutine and all that it awaits. Even if they ignore that, none of them ever runs again.

    Python finalizes each object only once (PEP 442), so this does it ahead of the garbage collector.
    """
    pending = deque([coroutine])
    report, sys.unraisablehook = sys.unraisablehook, lambda _: None
    try:
        for _ in range(_MAX_FINALIZED):
            outermost = pending.popleft()
            before = [*_awaited_by(outermost)]
            ctypes.pythonapi.PyObject_CallFinalizer(ctypes.py_object(outermost))
            pending = deque(dict.fromkeys([*pending, *before, *_awaited_by(outermost)]))
            if not pending:
                return
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(pending))  # To free these would overflow the stack.
    finally:
        sys.unraisablehook = report


def _awaited_by(awaitable: object) -> Iterator[object]:
    """Yield the coroutines that one waits for, the outermost first."""
    while awaitable is not None:
        if attribute := _AWAITED.get(type(awaitable)):
            awaitable = getattr(awaitable, attribute)
        elif type(awaitable).__module__ == "builtins":  # Such as what `anext` returns. It has no attributes.
            awaitable = next((each for each in gc.get_referents(awaitable) if _can_resume(each)), None)
        else:
            return
        if type(awaitable) in _AWAITED:
            yield awaitable


def _can_resume(value: object) -> bool:
    return type(value) in _AWAITED or hasattr(type(value), "__await__")
