"""`Lasting`: the objects that outlive an attempt, such as a global client, and the variables that hold them.

The state of such an object says nothing about which one it is, but its variable does. So a record names the
variables of the lasting objects that its function held. If these now hold *another* object than the function
does, the record is not for this call. If they are gone, the program has renamed them, which is harmless.
"""

from __future__ import annotations

import dis
import inspect
import math
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from itertools import islice, pairwise
from types import BuiltinFunctionType, CodeType, FrameType, FunctionType, ModuleType
from typing import Any, TypeAlias, TypeGuard
from zlib import crc32

from .branches import Branch
from .frames import of_the_program, program_frames

__all__ = ["Held", "Lasting", "Variables", "closure_of"]

Variables: TypeAlias = dict[str, tuple[str, ...]]
"""For each place in a function, such as a captured variable, the dotted names of the object that is there."""

_MAX_ITEMS = 200
_MAX_NAMES = 4


class Lasting:
    """The `id`s of what outlives an attempt: globals, what its code has captured, and their attributes."""

    def __init__(self, function: object = None) -> None:
        self._function = function
        self._objects: dict[int, object] = {}
        self._modules: dict[int, Mapping[str, object]] = {}
        self._closures: set[FunctionType] = set()
        self._namespaces: dict[str, Mapping[str, object]] = {}
        """Globals, attributes and closures, by the dotted name of their owner."""
        self._names: dict[int, tuple[str, ...]] = {}
        self._listed: dict[int, object] | None = None
        self._assigned: set[tuple[str, str]] = set()
        """What the running functions of the program assign: see `_assigned_by`."""

    def __contains__(self, id_: object) -> bool:
        return id_ in self._objects

    def note_frames(self, root: Branch | None) -> None:
        """Note what outlives the running code, which began in the outermost frame of `root`."""
        self._note("the code", self._function)
        stack = _coroutines_in(program_frames())
        outermost = (_coroutines_in(of_the_program(root.waiting_frames())) or stack)[-1:] if root else []
        self._assigned = set()
        for frame in (*outermost, *stack):
            self.note_globals(frame.f_globals)
            code, variables = frame.f_code, frame.f_locals
            if code.co_freevars and (frame in outermost or "self" in code.co_varnames):
                self._note_all(code.co_qualname, {name: variables.get(name) for name in code.co_freevars})
            if hasattr(type(instance := variables.get("self")), "__coterie_identity__"):
                self._note(type(instance).__qualname__, instance)
            for each in (code, *_setters_of(code, frame.f_globals, instance)):
                self._assigned |= _assigned_by(each)

    def is_assigned(self, value: object) -> bool:
        """Return whether only variables that the running code assigns hold it: `state.current = item`."""
        names = self.names_of(value) if self._assigned and not _home_of(value) else ()
        return bool(names) and all(map(self._is_assigned, names))

    def _is_assigned(self, dotted: str) -> bool:
        owner, _, name = dotted.rpartition(".")
        if id(self._namespaces.get(owner)) in self._modules:
            return ("", name.removesuffix("()")) in self._assigned  # `adopts` adds those.
        places = ("self", name), (owner.rpartition(".")[2], name)
        return not self._assigned.isdisjoint(places) or (bool(owner) and self._is_assigned(owner))

    def note_globals(self, names: Mapping[str, object]) -> None:
        """Note the globals of a module."""
        if id(names) not in self._modules:
            self._modules[id(names)] = names
            self._note_all(str(names.get("__name__")), names)

    def adopts(self, value: object) -> bool:
        """Return whether a global has it by now, or the cache of a global function without parameters."""
        for names in self._modules.values():
            for name, each in tuple(names.items()):
                if each is value or (_is_singleton(each) and each() is value):
                    self._note_all(f"{names.get('__name__')}.{name}()", {"value": value})
                    return True
        return False

    def lists(self, value: object) -> bool:
        """Return whether an object is an item of a list or a tuple that outlives the attempt."""
        if self._listed is None:
            tables = (each for each in self._objects.values() if type(each) is list or type(each) is tuple)
            self._listed = {id(each): each for table in tables for each in table[:_MAX_ITEMS]}
        return id(value) in self._listed

    def names_of(self, value: object) -> tuple[str, ...]:
        """Return the shortest few of the dotted names of an object."""
        if home := _home_of(value):
            return (home,)
        if id(value) in self._objects and id(value) not in self._names:
            found = [
                f"{owner}.{name}"
                for owner, names in self._namespaces.items()
                for name, each in tuple(names.items())
                if each is value
            ]
            self._names[id(value)] = tuple(sorted(found, key=lambda each: each.count("."))[:_MAX_NAMES])
        return self._names.get(id(value), ())

    def find(self, dotted: str) -> object:
        """Return what a variable holds now, or None."""
        owner, _, name = dotted.rpartition(".")
        names = self._namespaces.get(owner) or getattr(sys.modules.get(owner), "__dict__", {})
        return names.get(name, sys.modules.get(dotted))

    def _note_all(self, owner: str, names: Mapping[str, object]) -> None:
        self._namespaces[owner] = names
        for name, value in tuple(names.items()):
            self._note(f"{owner}.{name}", value)

    def _note(self, dotted: str, value: object) -> None:
        self._objects[id(value)] = value
        with suppress(Exception):  # A global may be a proxy for something that is not there.
            if attributes := dict(names := getattr(value, "__dict__", {})):
                self._namespaces[dotted] = names
                self._objects.update({id(each): each for each in attributes.values()})
            closures = () if type(value) is ModuleType else _closures_in({"": value} | attributes)
            for place, function in closures:
                if function not in self._closures:
                    self._closures.add(function)
                    self._note_all(f"{dotted}({place})", closure_of(function))


class Held:
    """The lasting objects and the functions that one call holds."""

    def __init__(self, lasting: Lasting) -> None:
        self.variables: Variables | None = None
        """What its record keeps of them, if there are any."""
        self.lasting: Lasting = lasting
        self._objects: dict[str, tuple[object, str]] = {}

    def __contains__(self, value: object) -> bool:
        return any(each is value for each, _ in self._objects.values())

    def add(self, place: str, value: object, name: str = "") -> None:
        """Note what is at a place. A function that no variable holds is known by its `name`."""
        if names := self.lasting.names_of(value) or ((f"{name}()",) if name else ()):
            self.variables = (self.variables or {}) | {place: names}
            self._objects[place] = value, f"{name}()"

    def difference(self, recorded: Mapping[str, tuple[str, ...]] | None) -> str:
        """Return which other object a record is for, such as "for app.eu, and not for app.us", or nothing."""
        for place, names in (recorded or {}).items():
            if not self.variables or place not in self.variables:
                continue
            own, (value, name) = self.variables[place], self._objects[place]
            if {*own, name}.isdisjoint(names):
                found = [each if each.endswith("()") else self.lasting.find(each) for each in names]
                if any(each is not None for each in found) and not any(each is value for each in found):
                    return f"for {names[0]}, and not for {own[0]}"
        return ""


def _setters_of(code: CodeType, names: Mapping[str, object], instance: object) -> Iterator[CodeType]:
    """Yield the global functions, and the methods of globals and of `instance`, that a function may call."""
    called, kinds = _calls_of(code), {type(instance), *(type(names.get(name)) for name in code.co_names)}
    methods = (vars(kind).get(name) for kind in kinds for name in called)
    for implicit, functions in enumerate((map(names.get, called), methods)):
        for each in (inspect.unwrap(each) for each in functions if type(each) is FunctionType):
            if (
                type(each) is FunctionType and each.__code__.co_argcount > implicit
            ):  # It may be given an item.
                yield each.__code__


@lru_cache(maxsize=1024)
def _calls_of(code: CodeType) -> set[str]:
    """Return the names of the globals and methods that a function calls, and does not merely pass on."""
    return {
        str(each.argval)
        for before, each in pairwise(dis.get_instructions(code))
        if each.opname == "LOAD_METHOD"
        or "NULL" in each.argrepr
        or (each.opname == "LOAD_ATTR" and "NULL" in before.argrepr)
    }


@lru_cache(maxsize=1024)
def _assigned_by(code: CodeType) -> set[tuple[str, str]]:
    """Return what a function assigns: `("state", "current")`, or `("", "current")` for a global.

    Not what it reads first, to assign it only if there is none: that is a client or a cache.
    """
    assigned, read = set[tuple[str, str]](), dict[str, int]()
    jumps: dict[int, float] = {}  # From where to where it may skip ahead.
    for before, each in pairwise(dis.get_instructions(code)):
        if each.opname in {"LOAD_ATTR", "LOAD_CONST", "LOAD_GLOBAL"}:  # A constant may be for `getattr`.
            read.setdefault(str(each.argval), each.offset)
        elif "JUMP" in each.opname or each.opname in {"RETURN_CONST", "RETURN_VALUE"}:
            jumps[each.offset] = each.argval if "JUMP" in each.opname else math.inf
        elif each.opname in {"STORE_ATTR", "STORE_GLOBAL"}:
            first_read = read.get(each.argval, math.inf)
            if any(first_read < at and before.offset <= to for at, to in jumps.items()):
                continue
            owner = before.argval[-1] if type(before.argval) is tuple and before.argval else before.argval
            assigned.add((str(owner) if each.opname == "STORE_ATTR" else "", each.argval))
    return assigned


def _home_of(value: Any) -> str:
    """Return the dotted name of a module, or of a function or a class that is defined at the top of one."""
    if issubclass(type(value), ModuleType):
        return str(value.__name__)
    if not issubclass(type(value), type | FunctionType | BuiltinFunctionType):
        return ""
    module, name = str(value.__module__), value.__name__
    names: Mapping[str, object] = getattr(sys.modules.get(module), "__dict__", {})
    return f"{module}.{name}" if names.get(name) is value else ""


def closure_of(function: FunctionType) -> dict[str, object]:
    """Return the variables that a function has captured, in the order in which it uses them."""
    values = {}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # The variable has no value yet.
            values[name] = cell.cell_contents
    return {name: values[name] for name in _in_order_of_use(function.__code__) if name in values}


@lru_cache(maxsize=1024)
def _in_order_of_use(code: CodeType) -> list[str]:
    used = [each.argval for each in dis.get_instructions(code) if each.opname == "LOAD_DEREF"]
    return [name for name in dict.fromkeys((*used, *code.co_freevars)) if name in code.co_freevars]


def _closures_in(values: Mapping[str, Any]) -> Iterator[tuple[str, FunctionType]]:
    """Yield the closures among `values` and their first items, as in a table, each with its place."""
    for name, value in values.items():
        if type(value) is FunctionType and value.__closure__:
            yield name, value
        elif type(value) is dict or type(value) is list:
            items = value.items() if type(value) is dict else enumerate(value)
            for key, item in [*islice(items, _MAX_ITEMS)]:
                if type(item) is FunctionType and item.__closure__:
                    yield f"{name}[{crc32(repr(key).encode()):x}]", item  # The key may be secret.


def _is_singleton(value: Any) -> TypeGuard[Callable[[], object]]:
    if type(value) is not type(_in_order_of_use):  # It is not wrapped in `functools.cache`, as that one is.
        return False
    return value.cache_info().currsize == 1 and not inspect.signature(value).parameters


def _coroutines_in(frames: Iterable[FrameType]) -> list[FrameType]:
    return [frame for frame in frames if frame.f_code.co_flags & inspect.CO_COROUTINE]
