"""`Captures`: what tells one call of a function without arguments from another, such as `lambda: pay(order)`.

It is known by the values that it has captured, so that no item of a loop is taken for another. But a client,
a cache or a service differs from one attempt to the next, and must not count. These rules tell them apart:

- A value that cannot change always counts.
- A global, what the code's own function has captured, and their attributes outlive it, and do not count.
- Any other object counts as the code has left it. What the functions do to it does not: a replay skips them.
- A class can say what its objects are known by, with a method `__coterie_identity__`.
"""

from __future__ import annotations

import dis
import inspect
import weakref
from collections import deque
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import lru_cache, partial
from itertools import dropwhile, islice, takewhile
from traceback import walk_stack
from types import CodeType, FrameType, FunctionType, MethodType, ModuleType
from typing import Any, TypeGuard

from ...errors import InvalidArgument
from .branches import Branch
from .outlines import OPAQUE, Outliner, fields_of, is_fixed, made_with, primary_key
from .records import classes_in, digest_of

__all__ = ["Captures", "words_of"]

_GLANCE = 32
"""How many items from each end of a collection show whether it has changed."""
_CONSTANTS = {"LOAD_CONST", "LOAD_SMALL_INT", "RETURN_CONST"}
_MAX_HANDLERS = 200
_RECENT = 4
"""This many objects are remembered although no function has changed them, since a digest takes time."""
_FIRST_LOOKS: dict[int, bytes] = {}
"""By `id`, for as long as the object lives."""


@dataclass(slots=True, eq=False)
class _Object:
    value: object
    """It is kept, so that no other gets its `id`."""
    digest: bytes = b""
    outline: object = None
    """As it was last seen."""
    users: int = 0
    """How many functions that have captured it are running."""
    is_changed: bool = False
    """Whether a function has changed it since its digest was made."""


class Captures:
    """The objects that the functions of one attempt have captured. `lasting` outlive the attempt."""

    def __init__(self, *lasting: object) -> None:
        self._objects: dict[int, _Object] = {}
        self._lasting: dict[int, object] = {}
        self._given = lasting
        self._modules: dict[int, Mapping[str, object]] = {}
        self._closures: set[FunctionType] = set()
        self._recent: deque[_Object] = deque()
        self._opaque: dict[tuple[object, bytes], list[_Object]] = {}
        self._namespaces: dict[int, Mapping[str, object]] = {}
        """The attributes and the closures of what outlives the attempt."""
        self._marks: dict[int, tuple[object, object]] = {}
        """By its `id`, each object of a step, and what it adds to a fingerprint."""

    @contextmanager
    def running(self, function: object, root: Branch) -> Iterator[bytes]:
        """Yield a digest of what `function` has captured, for the time in which it may run.

        It is empty if the function outlives the code. Raises `InvalidArgument` if items cannot be told apart.
        """
        self._note_frames(root)
        used: list[_Object] = []
        try:
            digest = self._digest(function, used, ())
            opaque = [each for each in used if each.outline is OPAQUE]
            call = getattr(function, "__code__", None), digest
            if opaque and self._opaque.setdefault(call, opaque) != opaque:
                raise InvalidArgument(
                    f"{function!r} has captured a {type(opaque[0].value).__name__} that cannot be told from "
                    "an earlier one, so another attempt could take one for the other",
                    hint="let the function also use a value that differs, such as the item's id",
                )
            yield digest
        finally:
            for each in used:
                self._release(each)

    def _release(self, used: _Object) -> None:
        before, used.outline = used.outline, Outliner(self._lasting, _GLANCE).of(used.value)
        used.is_changed |= used.outline != before
        used.users -= 1
        if used not in self._recent:
            self._recent.append(used)
        if len(self._recent) > _RECENT:
            oldest = self._recent.popleft()
            if not (oldest.users or oldest.is_changed or oldest.outline is OPAQUE):
                del self._objects[id(oldest.value)]

    def of_step(self, function: object) -> bytes:
        """Return a digest as `running` does, for a step of a workflow, which may run at any later time.

        In place of the function, it takes an object that the step is bound to as well.
        """
        self._note_frames(None)
        owner = function.__self__ if isinstance(function, MethodType) else function
        owner = None if isinstance(owner, FunctionType | partial) else owner
        if not (is_fixed(owner) or id(owner) in self._lasting or id(owner) in self._objects):
            # It may be a client that steps have changed since the body last ran.
            known_by = digest_of(owner) or primary_key(owner) or made_with(owner)
            self._objects[id(owner)] = _Object(owner, digest_of((classes_in(owner), known_by)), users=1)
        return self._digest(function, [], ())

    def fingerprint(self, name: str, parts: Iterable[object]) -> bytes:
        """Return a digest of the objects that the `parts` of the step `name` hold, or nothing if none do.

        It has what `of_step` leaves out: what an object showed at first, or the variables that hold it.
        """
        marks = [self._mark_of(each) for part in parts for each in self._objects_in(part, ())]
        return digest_of((name, marks)) if marks else b""

    def _objects_in(self, value: object, within: tuple[object, ...]) -> Iterator[object]:
        if isinstance(value, FunctionType | MethodType | partial) and id(value) not in self._lasting:
            for each in () if value in within else self._parts_of(value):
                yield from self._objects_in(each, (*within, value))
        elif not (is_fixed(value) or hasattr(type(value), "__coterie_identity__")):
            yield value

    def _mark_of(self, value: object) -> object:
        if inspect.isclass(value) or inspect.ismodule(value):
            return value.__name__
        if id(value) not in self._marks:
            mark = self._variables_of(value) if id(value) in self._lasting else self._content_of(value)
            self._marks[id(value)] = value, (type(value).__name__, mark)
        return self._marks[id(value)][1]

    def _content_of(self, value: object) -> list[object]:
        held = (each for each in fields_of(value).values() if id(each) in self._lasting)
        marks = (self._mark_of(each) for each in held if not is_fixed(each))
        return [_first_look(value, self._lasting), *marks]

    def _variables_of(self, value: object) -> list[str]:
        """Return the globals that hold a lasting value, or else the attributes and captured variables."""
        for namespaces in (self._modules, self._namespaces):
            variables = (each for names in namespaces.values() for each in tuple(names.items()))
            if found := {name for name, each in variables if each is value}:
                return sorted(map(str, found))
        return []

    def _note_frames(self, root: Branch | None) -> None:
        """Note what outlives the running code, which began in the outermost frame of `root`."""
        self._note_lasting(self._given)
        stack = _of_the_program(frame for frame, _ in walk_stack(inspect.currentframe()))
        outermost = [] if root is None else (_of_the_program(root.waiting_frames()) or stack)[-1:]
        for frame in (*outermost, *stack):
            self._note_globals(frame.f_globals)
            if frame in outermost or "self" in frame.f_code.co_varnames:
                self._note_lasting(map(frame.f_locals.get, frame.f_code.co_freevars))
            if hasattr(type(instance := frame.f_locals.get("self")), "__coterie_identity__"):
                self._note_lasting([instance])

    def _note_globals(self, names: Mapping[str, object]) -> None:
        if id(names) not in self._modules:
            self._modules[id(names)] = names
            self._note_lasting(tuple(names.values()))

    def _note_lasting(self, values: Iterable[object]) -> None:
        for value in values:
            self._lasting[id(value)] = value
            with suppress(Exception):  # A global may be a proxy for something that is not there.
                attributes = [*(names := getattr(value, "__dict__", {})).values()]
                self._namespaces[id(value)] = names
                self._lasting.update({id(each): each for each in attributes})
                for function in () if type(value) is ModuleType else _closures_in([value, *attributes]):
                    if function not in self._closures:
                        self._closures.add(function)
                        closure = self._namespaces[id(function.__closure__)] = _closure_of(function)
                        self._note_lasting(closure.values())

    def _digest(self, value: Any, used: list[_Object], within: tuple[object, ...]) -> bytes:
        if (identity := getattr(type(value), "__coterie_identity__", None)) is not None:
            return digest_of(identity(value))
        if is_fixed(value):
            return digest_of((classes_in(value), value))
        if id(value) in self._lasting or inspect.ismodule(value) or inspect.isclass(value):
            return b""
        if isinstance(value, FunctionType | MethodType | partial):
            parts = () if value in within else self._parts_of(value)  # It may refer to itself.
            digests = [*filter(None, (self._digest(each, used, (*within, value)) for each in parts))]
            return digest_of(digests) if digests else b""
        if id(value) not in self._objects and self._is_made_on_demand(value):
            self._note_lasting([value])
            return b""
        known = self._objects.setdefault(id(value), _Object(value))
        if not known.users:
            outline = Outliner(self._lasting, _GLANCE).of(value)
            if not known.digest or outline != known.outline:
                known.outline, known.digest = outline, self._digest_of_all(value)
        known.users += 1
        used.append(known)
        return known.digest

    def _is_made_on_demand(self, value: object) -> bool:
        """Return whether a global has it by now, or the cache of a global function without parameters."""
        found = (each for names in self._modules.values() for each in tuple(names.values()))
        return any(each is value or (_is_singleton(each) and each() is value) for each in found)

    def _digest_of_all(self, value: object) -> bytes:
        return digest_of((classes_in(value), value)) or _digest_of_outline(value, Outliner(self._lasting))

    def _parts_of(self, function: FunctionType | MethodType | partial[object]) -> Iterator[object]:
        if isinstance(function, partial):
            yield from (function.func, *function.args, *function.keywords.values())
        elif isinstance(function, MethodType):
            yield function.__self__
        else:
            self._note_globals(function.__globals__)
            yield from (*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values())
            for name, value in _closure_of(function).items():
                is_flag = value is None or isinstance(value, bool)
                if not is_flag and name not in _assigned_by(function.__code__):
                    yield value


def _first_look(value: object, lasting: Container[int]) -> bytes:
    """Return a digest of an object as it was when a step of this process was first bound to it.

    Two clients may look alike until one is used. The other must not then be taken for what that one was.
    """
    if not (digest := _FIRST_LOOKS.get(id(value), b"")):
        with suppress(Exception):  # It may refuse to list its items, or to be referred to weakly.
            digest = _digest_of_outline(value, Outliner(lasting, _GLANCE))
            weakref.finalize(value, _FIRST_LOOKS.pop, id(value), None)
            _FIRST_LOOKS[id(value)] = digest
    return digest


def _digest_of_outline(value: object, outliner: Outliner) -> bytes:
    outline = classes_in(value), outliner.of(value)
    return digest_of(outline) or digest_of(repr(outline))


def _closure_of(function: FunctionType) -> dict[str, object]:
    """Return the variables that a function has captured, in the order in which it uses them."""
    values = {}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # The variable has no value yet.
            values[name] = cell.cell_contents
    return {name: values[name] for name in _in_order_of_use(function.__code__) if name in values}


def _closures_in(values: list[Any]) -> list[FunctionType]:
    """Return the closures among `values` and their first items, such as those of a table of handlers."""
    tables = [each.values() if type(each) is dict else each for each in values if type(each) in {dict, list}]
    items = (*values, *(item for table in tables for item in islice(table, _MAX_HANDLERS)))
    return [each for each in items if type(each) is FunctionType and each.__closure__]


def _is_singleton(value: Any) -> TypeGuard[Callable[[], object]]:
    if type(value) is not type(_assigned_by):  # It is not wrapped in `functools.cache`, as that function is.
        return False
    return value.cache_info().currsize == 1 and not inspect.signature(value).parameters


def _of_the_program(frames: Iterable[FrameType]) -> list[FrameType]:
    """Return the program's coroutines that lie between two frames of Coterie. The innermost comes first."""

    def is_ours(frame: FrameType) -> bool:
        return str(frame.f_globals.get("__name__")).startswith("coterie.")

    frames = (frame for frame in frames if frame.f_globals.get("__name__") != "contextlib")
    between = takewhile(lambda frame: not is_ours(frame), dropwhile(is_ours, frames))
    return [frame for frame in between if frame.f_code.co_flags & inspect.CO_COROUTINE]


@lru_cache(maxsize=1024)
def words_of(code: CodeType) -> list[str]:
    """Return the names and the constants that a lambda uses. They stand for the name that it lacks."""
    loaded = (each.argval for each in dis.get_instructions(code) if each.opname in _CONSTANTS)
    return sorted({*code.co_names, *(repr(each) for each in loaded if type(each) in {str, int, float})})


@lru_cache(maxsize=1024)
def _in_order_of_use(code: CodeType) -> list[str]:
    used = [each.argval for each in dis.get_instructions(code) if each.opname == "LOAD_DEREF"]
    return [name for name in dict.fromkeys((*used, *code.co_freevars)) if name in code.co_freevars]


@lru_cache(maxsize=1024)
def _assigned_by(code: CodeType) -> set[str]:
    return {each.argval for each in dis.get_instructions(code) if each.opname == "STORE_DEREF"}
