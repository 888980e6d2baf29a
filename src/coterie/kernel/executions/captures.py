"""`Captures`: what tells one call of a function without arguments from another, such as `lambda: pay(order)`.

It is known by the values that it has captured, so that no item of a loop is taken for another. But a client,
a cache or a service differs from one attempt to the next, and must not count. These rules tell them apart:

- A value that cannot change always counts.
- A global, a variable from outside of the running code, and their attributes outlive it, and do not count.
- Any other object counts as it was when the attempt first captured it. A replay skips what changes it later.
- A class can say what its objects are known by, with a method `__coterie_identity__`.
"""

from __future__ import annotations

import dis
import inspect
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from functools import lru_cache, partial
from itertools import dropwhile, takewhile
from traceback import walk_stack
from types import CodeType, FrameType, FunctionType, MemberDescriptorType, MethodType
from typing import Any

from ...ports.codec.immutable import is_immutable
from .records import classes_in, digest_of

__all__ = ["Captures"]


class Captures:
    """The objects that the functions of one attempt have captured."""

    def __init__(self) -> None:
        self._known: dict[int, tuple[object, bytes]] = {}
        """By `id`. It keeps each object, so that no other gets its `id`."""
        self._lasting: dict[int, object] = {}
        self._modules: set[int] = set()
        self._in_task = False

    def of(self, function: object, *, in_task: bool = False) -> bytes:
        """Return a digest of what `function` has captured; empty if it outlives the running code.

        `in_task` says that the variables from outside may be those of the task's creator.
        """
        self._in_task = in_task
        frames = dropwhile(_is_ours, (frame for frame, _ in walk_stack(inspect.currentframe())))
        running = [
            frame
            for frame in takewhile(lambda frame: not _is_ours(frame), frames)
            if frame.f_code.co_flags & inspect.CO_COROUTINE
        ]
        own = {name for frame in running for name in frame.f_code.co_cellvars}
        for frame in running:
            self._note_globals(frame.f_globals)
            outer = () if in_task else (name for name in frame.f_code.co_freevars if name not in own)
            self._note_lasting(map(frame.f_locals.get, outer))
            if hasattr(type(instance := frame.f_locals.get("self")), "__coterie_identity__"):
                self._note_lasting([instance])
        return self._digest(function)

    def _note_globals(self, names: Mapping[str, object]) -> None:
        if id(names) not in self._modules:
            self._modules.add(id(names))
            self._note_lasting(tuple(names.values()))

    def _note_lasting(self, values: Iterable[object]) -> None:
        for value in values:
            self._lasting[id(value)] = value
            if not inspect.isroutine(value):
                with suppress(Exception):  # A global may be a proxy for something that is not there.
                    self._lasting.update({id(each): each for each in vars(value).values()})

    def _digest(self, value: Any) -> bytes:
        if (identity := getattr(type(value), "__coterie_identity__", None)) is not None:
            return digest_of(identity(value))
        if _is_fixed(value):
            return digest_of((classes_in(value), value))
        if id(value) in self._lasting or inspect.ismodule(value) or inspect.isclass(value):
            return b""
        if isinstance(value, FunctionType | MethodType | partial):  # Its variables may have other values now.
            if id(value) in self._known:  # It refers to itself.
                return b""
            self._known[id(value)] = value, b""
            try:
                parts = [*filter(None, map(self._digest, self._parts_of(value)))]
                return digest_of(parts) if parts else b""
            finally:
                del self._known[id(value)]
        if id(value) not in self._known:
            self._known[id(value)] = value, digest_of((classes_in(value), value)) or _roughly(value)
        return self._known[id(value)][1]

    def _parts_of(self, function: FunctionType | MethodType | partial[object]) -> Iterator[object]:
        if isinstance(function, partial):
            yield from (function.func, *function.args, *function.keywords.values())
        elif isinstance(function, MethodType):
            yield function.__self__
        else:
            self._note_globals(function.__globals__)
            yield from (*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values())
            ignored = (bool, type(None), list, set) if self._in_task else (bool, type(None))  # Likely state.
            for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
                with suppress(ValueError):  # The variable has no value yet.
                    value = cell.cell_contents
                    if name not in _assigned_by(function.__code__) and not isinstance(value, ignored):
                        yield value


def _roughly(value: object) -> bytes:
    """Return a digest of the plain parts of what cannot be encoded, such as a row of an ORM."""
    if isinstance(value, list | tuple):
        return digest_of([digest_of(each) or _fields_of(each) for each in value])
    return digest_of(_fields_of(value))


def _fields_of(value: object) -> dict[str, object]:
    if isinstance(value, Mapping):
        return {str(key): each for key, each in value.items() if _is_fixed(each)}
    kind, fields = type(value), dict(getattr(value, "__dict__", {}))
    for name, slot in inspect.getmembers_static(kind, lambda each: isinstance(each, MemberDescriptorType)):
        fields[name] = getattr(value, slot.__name__, None)
    plain = {name: each for name, each in fields.items() if _is_fixed(each)}
    # A private attribute counts if a property shows it, or if there is nothing else.
    return {name: plain[name] for name in plain if name[0] != "_" or hasattr(kind, name[1:])} or plain


def _is_ours(frame: FrameType) -> bool:
    return str(frame.f_globals.get("__name__")).startswith("coterie.")


@lru_cache(maxsize=1024)
def _assigned_by(code: CodeType) -> set[str]:
    return {each.argval for each in dis.get_instructions(code) if each.opname == "STORE_DEREF"}


def _is_fixed(value: Any) -> bool:
    return all(map(_is_fixed, value)) if isinstance(value, tuple | frozenset) else is_immutable(type(value))
