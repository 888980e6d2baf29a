"""The variables that may hold the item which the running code is at: those of loops, and arguments."""

from __future__ import annotations

import inspect
from collections.abc import Container, Iterable, Iterator
from itertools import dropwhile, takewhile
from traceback import walk_stack
from types import FrameType
from typing import NamedTuple

from .fields import is_fixed, package_of
from .loops import Loop, loops_at

__all__ = [
    "Variable",
    "arguments_in",
    "arguments_of",
    "loops_around",
    "of_the_program",
    "program_frames",
]

_RESUMABLE = inspect.CO_COROUTINE | inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR


class Variable(NamedTuple):
    """A local variable, as it is now."""

    function: str
    name: str
    value: object
    fields: frozenset[str] = frozenset()
    """Its keys or attributes that the code reads, unless the code also uses it as a whole."""


def program_frames() -> list[FrameType]:
    """Return the frames of the program that has called Coterie, the innermost first."""
    return of_the_program(frame for frame, _ in walk_stack(inspect.currentframe()))


def of_the_program(frames: Iterable[FrameType]) -> list[FrameType]:
    """Return the program's frames that lie between two of Coterie, the innermost first."""
    frames = (frame for frame in frames if not _is_in(frame, "asyncio", "contextlib"))
    between = [*takewhile(lambda frame: not _is_ours(frame), dropwhile(_is_ours, frames))]
    while between and not between[-1].f_code.co_flags & _RESUMABLE:  # These run the event loop.
        between.pop()
    return between


def loops_around(frames: Iterable[FrameType]) -> Iterator[list[Variable]]:
    """Yield the variables of each loop that some frames are in, the innermost first."""
    callee: FrameType | None = None
    for frame in frames:
        for loop in loops_at(frame.f_code, frame.f_lasti):
            named = [each._replace(fields=loop.names[each.name]) for each in _variables(frame, loop.names)]
            passed = arguments_of(callee) if callee and frame.f_lineno in loop.passes else []
            yield named or [*_indexed_items(frame, loop)] or passed
        callee = frame


def arguments_in(frames: list[FrameType], lasting: Container[int]) -> Iterator[Variable]:
    """Yield the arguments in a stack that may be an item, the outermost first."""
    for frame in reversed(frames):
        loops = loops_at(frame.f_code, frame.f_lasti)
        is_worker = any(loop.counts and loop.names for loop in loops)  # It takes any item that comes.
        for each in () if is_worker else arguments_of(frame):
            if id(each.value) not in lasting or is_fixed(each.value):
                yield each
        passes_its_item_on = any(loop.counts and loop.has_items and not loop.names for loop in loops)
        if loops and not passes_its_item_on:
            return  # What else a loop passes on may differ each time.


def arguments_of(frame: FrameType) -> list[Variable]:
    """Return the named parameters of a frame."""
    code = frame.f_code
    return _variables(frame, code.co_varnames[: code.co_argcount + code.co_kwonlyargcount])


def _variables(frame: FrameType, names: Iterable[str]) -> list[Variable]:
    values = frame.f_locals
    return [Variable(frame.f_code.co_name, name, values[name]) for name in names if name in values]


def _indexed_items(frame: FrameType, loop: Loop) -> Iterator[Variable]:
    for name, index in loop.indexed:
        items, at = frame.f_locals.get(name, frame.f_globals.get(name)), frame.f_locals.get(index)
        if (type(items) is list or type(items) is tuple) and type(at) is int and 0 <= at < len(items):
            yield Variable(frame.f_code.co_name, f"{name}[{index}]", items[at])


def _is_ours(frame: FrameType) -> bool:
    return _is_in(frame, "coterie")


def _is_in(frame: FrameType, *packages: str) -> bool:
    return package_of(frame.f_globals.get("__name__")) in packages
