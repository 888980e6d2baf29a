"""A hash of all the code of the program that a function can reach. No I/O."""

from __future__ import annotations

import enum
import hashlib
import operator
import re
import sys
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from decimal import Decimal
from functools import partial
from inspect import get_annotations
from pathlib import PurePath
from types import CodeType, FunctionType, ModuleType
from typing import Any, get_args

__all__ = ["fingerprint"]

_PLAIN = (str, bytes, int, float, Decimal, enum.Enum, operator.attrgetter, operator.itemgetter)
_WRAPPED = ("__func__", "__wrapped__", "fget", "func")
"""Where methods, decorators and properties keep their function."""


def fingerprint(function: Any, argument: Any = None) -> str:
    """Return a hash that changes with `function`, which is called with values of the type `argument`.

    It covers the variables that the function reads, and the functions, methods and properties that it names,
    in any module of the program. Of a library it covers only the version. It cannot see what the function
    learns from the environment or from a file.
    """
    walk = _Walk({_package_of(function), _package_of(argument)})
    return hashlib.sha256(repr([*walk.words(function, argument)]).encode()).hexdigest()[:8]


class _Walk:
    """A walk over code and data. Code does not say whose attribute it reads, so every owner is asked."""

    def __init__(self, own: set[str]) -> None:
        self._own = own
        """Packages that belong to the program, even if they are installed as libraries are."""
        self._names: dict[str, None] = {}
        self._owners: list[dict[str, Any]] = []
        """The attributes of the program's modules, classes and objects that were passed."""

    def words(self, *roots: object) -> Iterator[object]:
        """Yield the plain values that can be reached from `roots`."""
        left, seen = deque(roots), dict[int, object]()
        while left:
            if isinstance(part := left.popleft(), _PLAIN):
                yield part
            elif isinstance(part, tuple):
                left += part
            elif part is not None and id(part) not in seen:
                seen[id(part)] = part
                left += self._parts(part)
            if not left:
                left += (owner.pop(name) for owner in self._owners for name in self._names if name in owner)

    def _parts(self, part: Any) -> Iterable[object]:
        match part:
            case FunctionType() | type() | ModuleType() if library := self._library_of(part):
                return library, part.__name__
            case FunctionType():
                return self._parts_of_function(part)
            case set() | frozenset():
                return sorted(repr(each) for each in part if isinstance(each, (*_PLAIN, tuple)))
            case dict() | list():
                return [*(part.items() if isinstance(part, dict) else part)]
            case slice() | re.Pattern() | partial():
                fields = ("start", "stop", "step", "pattern", "flags", "func", "args", "keywords")
                return [getattr(part, name, None) for name in fields]
        return self._parts_of_object(part)

    def _parts_of_function(self, function: FunctionType) -> Iterator[object]:
        yield from (function.__defaults__, function.__kwdefaults__)
        for cell in function.__closure__ or ():
            with suppress(ValueError):  # The variable has no value yet.
                yield cell.cell_contents
        codes = [function.__code__]
        for code in codes:
            codes += (each for each in code.co_consts if isinstance(each, CodeType))
            self._names |= dict.fromkeys(code.co_names)
            yield from (code.co_code, code.co_names, code.co_consts)
            yield from map(function.__globals__.get, code.co_names)

    def _parts_of_object(self, part: Any) -> Iterable[object]:
        if isinstance(part, type | ModuleType) or not self._library_of(type(part)):
            self._owners.append(dict(getattr(part, "__dict__", {})))
        if isinstance(part, type):
            with suppress(NameError):  # A type that is imported only for type checkers.
                self._owners.append(get_annotations(part, eval_str=True))
            return part.__bases__
        if isinstance(part, ModuleType):
            return ()
        named = (getattr(part, name, None) for name in (*_WRAPPED, "__qualname__") if name in dir(part))
        return *named, *get_args(part), type(part)

    def _library_of(self, part: object) -> str:
        """Return the name and version of the library that has defined `part`; empty if the program has."""
        if (name := _package_of(part)) in sys.stdlib_module_names or name == "coterie":
            return name
        package = sys.modules.get(name)
        is_installed = "site-packages" in PurePath(getattr(package, "__file__", None) or "").parts
        if not is_installed or name in self._own:
            return ""
        return f"{name} {getattr(package, '__version__', '')}"


def _package_of(part: object) -> str:
    module = part.__name__ if isinstance(part, ModuleType) else getattr(part, "__module__", None)
    return (module or "").partition(".")[0]
