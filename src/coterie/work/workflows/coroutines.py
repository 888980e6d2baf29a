"""Ends what a body leaves unfinished.

Python would leave that to the garbage collector, which runs the body's code at any time and outside of its
run. A step in a `finally` would be lost there, and a loop that catches everything would block the node.
"""

from __future__ import annotations

import ctypes
import gc
import sys
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import TypeVar, TypeVarTuple

__all__ = ["Generators", "abandon"]

R = TypeVar("R")
Ts = TypeVarTuple("Ts")

_AWAITED = {CoroutineType: "cr_await", GeneratorType: "gi_yieldfrom", AsyncGeneratorType: "ag_await"}
"""The attribute in which each kind of coroutine has what it waits for."""
_MAX_FINALIZED = 200
"""Code that retries by recursion answers the end of each coroutine with a new one."""


class Generators:
    """The async generators that a body and its branches have begun.

    They are kept until the body ends: when Python would drop one may differ in a replay.
    """

    def __init__(self) -> None:
        self._begun: list[AsyncGenerator[object, object]] = []

    def track(self, function: Callable[[*Ts], R], *arguments: *Ts) -> R:
        """Call a function, and take charge of the generators that it begins, in place of the event loop."""
        hooks = sys.get_asyncgen_hooks()
        sys.set_asyncgen_hooks(self._begun.append, _ignore)
        try:
            return function(*arguments)
        finally:
            sys.set_asyncgen_hooks(*hooks)

    async def close_after(self, body: Awaitable[R]) -> R:
        """Await a body, and then close the generators that it has left early."""
        try:
            return await body
        finally:
            if self._begun:
                await self.close_after(self._close())  # Their cleanup may begin others.

    async def _close(self) -> None:
        async with AsyncExitStack() as stack:  # The oldest first: it may have to close later ones itself.
            while self._begun:
                stack.push_async_callback(self._begun.pop().aclose)


def abandon(coroutine: object) -> None:
    """Close a coroutine and all that it awaits. Even if they ignore that, none of them ever runs again.

    Python finalizes each object only once (PEP 442), so this does it ahead of the garbage collector.
    """
    pending = deque([coroutine])
    report, sys.unraisablehook = sys.unraisablehook, _ignore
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


def _ignore(_: object) -> None:
    pass
