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
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import TypeAlias, TypeVar
from weakref import ref

__all__ = ["Generators", "abandon", "close_at_once"]

R = TypeVar("R")
T = TypeVar("T")
_Generator: TypeAlias = AsyncGenerator[object, object]

_AWAITED = {CoroutineType: "cr_await", GeneratorType: "gi_yieldfrom", AsyncGeneratorType: "ag_await"}
"""The attribute in which each kind of coroutine has what it waits for."""
_MAX_FINALIZED = 200
"""Code that retries by recursion answers the end of each coroutine with a new one."""


class Generators:
    """The async generators that a body and its branches have begun."""

    def __init__(self) -> None:
        self._begun: dict[ref[_Generator], None] = {}
        self._dropped: deque[_Generator] = deque()

    def track(self, function: Callable[[T], R], argument: T) -> R:
        """Call a function, and take charge of the generators that it begins, in place of the event loop."""
        hooks = sys.get_asyncgen_hooks()
        sys.set_asyncgen_hooks(self._note, self._dropped.append)
        try:
            return function(argument)
        finally:
            sys.set_asyncgen_hooks(*hooks)

    def take_left(self, *, has_ended: bool) -> Iterator[_Generator]:
        """Yield those that the body has dropped. If it `has_ended`, yield all others too."""
        for alive in [*self._begun] if has_ended else ():
            if (generator := alive()) is not None:
                self._dropped.append(generator)
        while self._dropped:  # Closing one may drop another.
            yield self._dropped.popleft()

    def _note(self, generator: _Generator) -> None:
        self._begun[ref(generator, self._begun.pop)] = None


def close_at_once(generator: _Generator) -> bool:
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
            pending += [
                each for each in dict.fromkeys((*before, *_awaited_by(outermost))) if each not in pending
            ]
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
