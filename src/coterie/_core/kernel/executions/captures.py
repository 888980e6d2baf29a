"""`Captures`: what tells one call of a function without arguments from another, such as `lambda: pay(order)`.

It is known by the values that it has captured, so that no item of a loop is taken for another. But a client,
a cache or a service differs from one attempt to the next, and must not count. These rules tell them apart:

- A value that cannot change always counts.
- Of an object that outlives the code, such as a global, only its variable counts: see `Lasting`.
- Any other object counts as the code has left it. What the functions do to it does not: a replay skips them.
- Objects that hide what they hold are refused, as soon as one could be taken for another.
- A call of `once` is also known by the code around it: see `Items`.
- A class can say what its objects are known by, with a method `__coterie_identity__`.
"""

from __future__ import annotations

import dis
import inspect
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import lru_cache, partial, reduce
from itertools import islice
from types import BuiltinMethodType, CodeType, FunctionType, MethodType, ModuleType, NoneType, SimpleNamespace
from typing import Any, TypeAlias, TypeGuard

from ...errors import InvalidArgument
from .branches import Branch
from .fields import fields_of, given_fields, given_to, is_fixed, is_resource, kept_by, plain_form
from .items import texts_in
from .lasting import Held, Lasting, closure_of
from .outlines import GLANCE, OPAQUE, Contents, Met, Outliner
from .records import classes_in, digest_of

__all__ = ["Captured", "Captures", "Seen", "digest_of_outline", "words_of"]

_CONSTANTS = {"LOAD_CONST", "LOAD_SMALL_INT", "RETURN_CONST"}
_NAMED = FunctionType | MethodType | BuiltinMethodType | type
_RECENT = 4
"""This many objects are remembered although no function has changed them, since a digest takes time."""

_Function: TypeAlias = FunctionType | MethodType | BuiltinMethodType | partial  # type: ignore[type-arg] # for `isinstance`


@dataclass(slots=True, eq=False)
class Seen:
    """An object that a function has captured."""

    value: object
    """It is kept, so that no other gets its `id`."""
    digest: bytes = b""
    members: list[tuple[str, object]] = field(default_factory=list)
    """The lasting objects that it held when its digest was made, each with its place."""
    outline: object = None
    """As it was last seen."""
    users: int = 0
    """How many functions that have captured it are running."""
    is_changed: bool = False
    """Whether a function has changed it since its digest was made."""
    is_opaque: bool = False
    """Whether its digest cannot tell it from another of its kind."""


@dataclass(slots=True)
class Captured:
    """What one call has captured."""

    held: Held
    used: list[Seen] = field(default_factory=list)
    fixed: list[object] = field(default_factory=list)
    """Its values that cannot change."""
    digest: bytes = b""
    """Of `fixed` and of `used`. Empty if it has none."""

    def shows(self, item: object) -> bool:
        """Return whether the call has captured an item, or a part of it."""
        values = [*self.fixed, *(seen.value for seen in self.used)]
        if item in self.held or any(each is item and not is_fixed(item) for each in values):
            return True
        return bool(values) and not all(map(texts_in(item).isdisjoint, map(texts_in, values)))


class Captures:
    """The objects that the functions of one attempt have captured. The `function` of the code outlives it."""

    def __init__(self, function: object = None) -> None:
        self._lasting = Lasting(function)
        self._objects: dict[int, Seen] = {}
        self._recent: deque[Seen] = deque()
        self._opaque: dict[tuple[object, bytes], list[Seen]] = {}
        self._assigned: dict[int, bytes] = {}
        self._met: dict[int | None, Met] = {GLANCE: {}, None: {}}
        """By the width of the outlines."""
        self._clients: dict[int, bytes] = {}
        """By `id`, a digest of each idle client as the last function has left it."""

    @contextmanager
    def running(self, function: object, root: Branch) -> Iterator[Captured]:
        """Yield what `function` has captured, for the time in which it may run.

        Raises `InvalidArgument` if items cannot be told apart.
        """
        self._lasting.note_frames(root)
        captured = Captured(Held(self._lasting))
        try:
            captured.digest = self._digest(function, "", captured, ())
            opaque = [each for each in captured.used if each.is_opaque]
            call = getattr(function, "__code__", None), captured.digest
            if opaque and self._opaque.setdefault(call, opaque) != opaque:
                raise InvalidArgument(
                    f"{function!r} has captured a {type(opaque[0].value).__name__} that cannot be told from "
                    "an earlier one, so another attempt could take one for the other",
                    hint="let the function also use a value that differs, such as the item's id",
                )
            yield captured
        finally:
            for each in captured.used:
                self._release(each)

    def _release(self, used: Seen) -> None:
        held = (self._objects.get(id(each)) for each in fields_of(used.value).values())
        for each in (used, *filter(None, held)):  # A function may change a client through what holds it.
            before, each.outline = each.outline, self._outline(each.value, GLANCE)
            each.is_changed |= each.outline != before
        self._clients.update(self._clients_in(used.value))
        used.users -= 1
        if used not in self._recent:
            self._recent.append(used)
        if len(self._recent) > _RECENT:
            oldest = self._recent.popleft()
            if not (oldest.users or oldest.is_changed or oldest.is_opaque):
                del self._objects[id(oldest.value)]

    def _digest(self, value: Any, place: str, captured: Captured, within: tuple[object, ...]) -> bytes:
        if (identity := getattr(type(value), "__coterie_identity__", None)) is not None:
            return digest_of(identity(value))
        if is_fixed(value):
            captured.fixed.append(value)
            return digest_of((classes_in(value), value))
        if type(value) is FunctionType:  # Its own module may hold it, whichever frames can be seen from here.
            self._lasting.note_globals(value.__globals__)
        if issubclass(type(value), _Function) and id(value) not in self._lasting:
            captured.held.add(place, value, _name_of(value) if within else "")
            parts = () if value in within else self._parts_of(value)  # It may refer to itself.
            digests = [self._digest(each, f"{place}.{at}", captured, (*within, value)) for at, each in parts]
            return digest_of([*filter(None, digests)]) if any(digests) else b""
        if self._outlives(value):
            captured.held.add(place, value, _name_of(value) if within else "")
            return self._digest_of_assigned(value) if self._lasting.is_assigned(value) else b""
        seen = self._objects.setdefault(id(value), Seen(value))
        if not seen.users and self._look_at(seen):
            self._look_into(seen)
        seen.users += 1
        captured.used.append(seen)
        for at, member in seen.members:
            captured.held.add(f"{place}.{at}", member, _name_of(member))
        return seen.digest

    def _outlives(self, value: object) -> bool:
        if id(value) in self._lasting or issubclass(type(value), ModuleType | type):
            return True
        return id(value) not in self._objects and self._lasting.adopts(value)

    def _digest_of_assigned(self, value: object) -> bytes:
        """Return a digest of what the code has put into a global: an item, or a client that it has made."""
        if id(value) not in self._assigned:
            self._assigned[id(value)] = digest_of_outline(value, Contents(()).of(value, levels=1))
        return self._assigned[id(value)]

    def _look_at(self, seen: Seen) -> bool:
        """Make the digest of an object that is new, or that the code has changed; return whether it was."""
        for id_, contents in self._clients_in(seen.value):
            if self._clients.pop(id_, contents) != contents:  # The code has set a header, say.
                for met in self._met.values():
                    met.pop(id_, None)
        outline = self._outline(seen.value, GLANCE)
        if is_new := not seen.digest or outline != seen.outline:
            seen.outline, seen.digest = outline, self._digest_of_all(seen.value)
            seen.is_opaque = outline is OPAQUE or _hides_its_items(seen.value, outline)
        return is_new

    def _clients_in(self, value: object) -> Iterator[tuple[int, bytes]]:
        """Yield the `id` and a digest of an object and of those in its fields, if they can be closed."""
        for each in filter(is_resource, (value, *fields_of(value).values())):
            yield id(each), digest_of_outline(each, Contents(self._lasting, GLANCE).of(each, levels=1))

    def _look_into(self, seen: Seen) -> None:
        """Note the members of an object. Its item may be hidden in a callback: `Job(lambda: send(item))`."""
        seen.members, items = [*self._members_of(seen.value)], list[bytes]()
        is_plain = isinstance(seen.value, dict | list | tuple | SimpleNamespace)
        given = None if is_plain else given_fields(seen.value)
        for at, member in [*seen.members]:
            if id(member) in self._lasting or (given is not None and at not in given):
                continue
            for inner, part in self._parts_of(member) if _is_made_at_run_time(member) else ():
                if id(part) in self._lasting and not is_fixed(part):
                    seen.members.append((f"{at}.{inner}", part))
                elif (plain := plain_form(part)) is not None or (plain := given_to(part)):
                    items.append(digest_of(plain))
        if items:  # A dict may have been filled in any order.
            seen.digest = digest_of((seen.digest, sorted(items)))

    def _digest_of_all(self, value: object) -> bytes:
        return digest_of((classes_in(value), value)) or digest_of_outline(value, self._outline(value))

    def _outline(self, value: object, width: int | None = None) -> object:
        outline = Outliner(self._lasting, width).of(value)
        contents = Contents(self._lasting, width, self._met[width]).of(value)
        return [outline, contents] if contents and contents is not OPAQUE else outline

    def _members_of(self, value: Any, levels: int = 2) -> Iterator[tuple[str, object]]:
        """Yield the lasting objects and the functions that an object holds, each with its place."""
        kind: type = type(value)  # `isinstance` would make a lazy proxy load its object.
        members: Iterable[tuple[object, object]]
        if issubclass(kind, dict):  # Its keys may be secret.
            items = [*islice(dict.items(value), GLANCE)]
            members = ((digest_of(key).hex()[:8], each) for key, each in items if is_fixed(key))
        else:
            members = enumerate(value) if issubclass(kind, list | tuple) else kept_by(value).items()
        for at, each in islice(members, GLANCE):
            if is_fixed(each):
                continue
            if id(each) in self._lasting or issubclass(type(each), _NAMED | ModuleType):
                yield str(at), each
            elif levels > 1:
                yield from ((f"{at}.{inner}", member) for inner, member in self._members_of(each, levels - 1))

    def _parts_of(self, function: _Function) -> Iterator[tuple[object, object]]:
        """Yield the objects that a function holds, each with its place."""
        if isinstance(function, partial):
            yield from (("func", function.func), *enumerate(function.args), *function.keywords.items())
        elif isinstance(function, FunctionType):
            self._lasting.note_globals(function.__globals__)
            yield from (*enumerate(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).items())
            for name, value in closure_of(function).items():
                is_unknown = value is None or (isinstance(value, bool) and _may_be_set(name, function))
                if not is_unknown and name not in _nonlocals_in(function.__code__):
                    yield name, value
        elif not _only_passes_values(function) or id(function.__self__) in self._lasting:
            yield "self", function.__self__


def digest_of_outline(value: object, outline: object) -> bytes:
    """Return a digest of the class and the outline of an object."""
    outline = classes_in(value), outline
    with suppress(NameError):  # An annotation names what is only imported for types.
        if digest := digest_of(outline):
            return digest
    with suppress(ValueError):  # A number may be too long to be written.
        return digest_of(repr(outline))
    return digest_of(classes_in(value))


def _name_of(value: Any) -> str:
    """Return the name of a function or a class; for anything else, nothing."""
    if type(value) is FunctionType and value.__name__ == "<lambda>":
        return f"lambda {digest_of(words_of(value.__code__)).hex()[:8]}"
    return str(getattr(value, "__name__", "")) if issubclass(type(value), _NAMED) else ""


def _is_made_at_run_time(value: object) -> TypeGuard[FunctionType | MethodType]:
    return isinstance(value, MethodType) or (isinstance(value, FunctionType) and "<" in value.__qualname__)


def _hides_its_items(value: Any, outline: object) -> bool:
    """Return whether it holds what cannot be seen without taking it out, as a future or an iterator does."""
    kind: type = type(value)
    with suppress(Exception):  # The program's own methods.
        if hasattr(kind, "fetchall"):  # A cursor is a client, until it has rows.
            return value.description is not None
        if hasattr(kind, "__next__"):
            return not outline or (bool(fields_of(value)) and kind.__module__ != "_io")
    return hasattr(kind, "add_done_callback")


def _only_passes_values(method: MethodType | BuiltinMethodType) -> bool:
    """Return whether a method is like `queue.pop` or `log.append`, whose object is no item."""
    kind: type = type(method.__self__)
    is_no_item = issubclass(kind, deque | dict | list | set | NoneType) or hasattr(kind, "getrandbits")
    return is_no_item and isinstance(method, BuiltinMethodType)


def _may_be_set(flag: str, function: FunctionType) -> bool:
    """Return whether a function that is defined beside this one may set a flag, which a replay would skip."""
    first, *rest = function.__code__.co_qualname.partition(".<locals>")[0].split(".")
    with suppress(Exception):  # The outermost function may be out of reach.
        code = inspect.unwrap(reduce(getattr, rest, function.__globals__[first])).__code__
        return code.co_name != (first, *rest)[-1] or flag in _nonlocals_in(code)
    return True


@lru_cache(maxsize=1024)
def words_of(code: CodeType) -> list[str]:
    """Return the names and the constants that a lambda uses. They stand for the name that it lacks."""
    loaded = (each.argval for each in dis.get_instructions(code) if each.opname in _CONSTANTS)
    return sorted({*code.co_names, *(repr(each) for each in loaded if type(each) in {str, int, float})})


@lru_cache(maxsize=1024)
def _nonlocals_in(code: CodeType) -> set[str]:
    """Return the captured variables that a function assigns, or any function within it."""
    stored = {each.argval for each in dis.get_instructions(code) if each.opname == "STORE_DEREF"}
    inner = map(_nonlocals_in, filter(inspect.iscode, code.co_consts))
    return stored.intersection(code.co_freevars).union(*inner)
