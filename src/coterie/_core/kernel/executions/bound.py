"""`BoundObjects`: the objects that the steps of a workflow are bound to, as in `step(mail.send)`.

A body is replayed after every long sleep, so no client may park it. The object of a method therefore counts
only by what it was given, and any object only as it was at its first step. The rest goes into `Fingerprints`,
which may differ in a replay for a harmless reason.
"""

from __future__ import annotations

import gc
import weakref
from collections import deque
from collections.abc import Container, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from itertools import chain, compress, islice
from types import (
    BuiltinMethodType,
    CodeType,
    FrameType,
    FunctionType,
    MappingProxyType,
    MethodType,
    ModuleType,
    NoneType,
)
from typing import Any, NamedTuple, TypeAlias, cast

from .attributes import attributes_of
from .captures import Captured, Captures, Seen, digest_of_outline
from .fields import carried_by, fields_of, given_to, is_fixed, primary_key
from .frames import arguments_of, loops_around, program_frames
from .items import Items, items_of, texts_in
from .lasting import Held
from .outlines import COLLECTIONS, GLANCE, Contents, Outliner
from .records import classes_in, digest_of

__all__ = ["BoundObjects", "Entry", "Fingerprints"]

Entry: TypeAlias = tuple[bytes, bytes]
"""Digests of a place in an object, and of what is there."""
_State: TypeAlias = Mapping[Entry, Mapping[int, object]]

_DEPTH = 2
"""How far within an object the changes of the body are seen."""
_MAX_REACH = 20_000
"""How many references are followed from a step."""
_NO_STATE = str, bytes, int, float, NoneType, type, ModuleType, CodeType, FrameType
_FIRST_LOOKS: dict[int, bytes] = {}
"""By `id`, for as long as the object lives."""


class Fingerprints(NamedTuple):
    """What may show that a step is for another item than its record, although its arguments are the same."""

    look: bytes = b""
    """Of its function, and of the outlines of its objects."""
    state: _State = MappingProxyType({})
    """What the body had put into its objects at their first step, and has changed since their last one.

    With each entry come some objects, by `id`. If two plays share one of them, the entry says nothing.
    """
    items: Items = Items()
    """What the loops around it are at."""


class BoundObjects(Captures):
    """The objects that the steps of one body have captured, in one replay."""

    def __init__(self, function: object) -> None:
        super().__init__(function)
        self._owner: object = None
        """The object of the method that is being looked at."""
        self._first: dict[Seen, Fingerprints] = {}
        self._left: dict[Seen, set[Entry]] = {}
        """How the last step has left each object."""
        self._touched: dict[int, object] = {}
        """What an earlier step may have changed, by `id`."""
        self._has_lost_track = False
        """Whether a step could reach too much for that to be known."""

    def __contains__(self, id_: object) -> bool:
        """Return whether the state of an object depends on more than the body."""
        return id_ in self._lasting or id_ in self._touched

    def begin(self) -> Captured:
        """Return where to gather what a step has captured. Call `end` once the step has its result."""
        self._lasting.note_frames(None)
        return Captured(Held(self._lasting))

    def digest(self, part: object, place: str, captured: Captured) -> bytes:
        """Return a digest of the function of a step, or of an object that a `partial` gives to it."""
        self._owner = part.__self__ if isinstance(part, MethodType | BuiltinMethodType) else part
        return self._digest(part, place, captured, ())

    def fingerprints(
        self, name: str, captured: Captured, arguments: object, *, in_branch: bool
    ) -> Fingerprints:
        """Return the fingerprints of a step, once it has its digests."""
        used, state = captured.used, dict[Entry, Mapping[int, object]]()
        for number, seen in enumerate(used):
            entries = dict(self._first[seen].state)
            if seen in self._left and seen.users == used.count(seen):  # No other step is using it.
                changes = {*_entries_of(seen.value)} - self._left[seen]
                entries |= {each: {id(seen.value): seen.value} for each in changes}
            state |= {(digest_of((number, at)), held): each for (at, held), each in entries.items()}
        looks = [self._first[seen].look for seen in used]
        items = self._items(captured, arguments, in_branch=in_branch) if used else Items()
        return Fingerprints(digest_of((name, looks)), {} if self._has_lost_track else state, items)

    def _items(self, captured: Captured, arguments: object, *, in_branch: bool) -> Items:
        """Return what the code around a step is working on, unless the step is known by a part of that.

        That is in the variables of its loops, or in the first argument of its branch.
        """
        frames = program_frames()
        given = arguments_of(frames[-1])[:1] if in_branch and frames else []
        variables = [
            each
            for each in chain(*loops_around(frames), given)
            if is_fixed(each.value) or not (self._has_lost_track or id(each.value) in self)
        ]
        shown = arguments, captured.fixed, *(given_to(seen.value) for seen in captured.used)
        texts = set[object]().union(*(texts_in(each.value) for each in variables))
        if texts and any(texts & texts_in(each) for each in shown):
            return Items()
        return items_of(variables, self)

    def touch(self, *held: object) -> None:
        """Note that a step may change all that it can reach from some functions and objects."""
        reached, level = dict[int, object](), [*held]
        while level and not self._has_lost_track:
            kinds: Iterable[type] = map(type, level)
            new = {id(each): each for each in compress(level, map(_has_state, kinds))}
            new = {id_: new[id_] for id_ in new.keys() - reached.keys() if id_ not in self._lasting}
            reached |= new
            level = gc.get_referents(*map(_captured_by, new.values()))
            self._has_lost_track = len(reached) + len(level) > _MAX_REACH
        self._touched |= reached
        for id_ in reached.keys() & self._objects.keys():
            self._left.pop(self._objects[id_], None)

    def end(self, captured: Captured) -> None:
        """Note how a step has left its objects."""
        for seen in captured.used:
            seen.users -= 1
            if not seen.users:
                self._left[seen] = {*_entries_of(seen.value)}

    def _look_at(self, seen: Seen) -> bool:
        if seen.digest:
            return False
        value = seen.value
        self._first[seen] = Fingerprints(_first_look(value, self._lasting), self._contents_of(value))
        if value is self._owner and not digest_of(value):
            seen.digest = digest_of((classes_in(value), primary_key(value) or given_to(value)))
        else:
            seen.digest = self._digest_of_all(value)
        return True

    def _contents_of(self, value: object) -> _State:
        """Return an entry for each field of an object, unless a step may have changed something in it."""
        state, kind = dict[Entry, Mapping[int, object]](), type(value)
        is_whole = issubclass(kind, COLLECTIONS) or primary_key(value)
        fields = {"": value} if is_whole else carried_by(value, since_made=True)
        for name, held in () if id(value) in self._touched else fields.items():
            contents = Contents(self)
            outline = contents.of_field(value, name, held) if name else contents.of(held)
            if not contents.has_skipped:
                excuses = self._excuses(value, name, held, contents.seen.values())
                entry = digest_of(name), digest_of_outline(None, outline)
                state[entry] = {id(each): each for each in excuses}
        return state

    def _excuses(self, owner: object, name: str, held: object, within: Iterable[object]) -> list[object]:
        """Return the objects whose use by others could change a field, if they are shared."""
        kind: type = type(owner)
        if is_fixed(held):
            return [] if name in carried_by(owner, since_made=False) else [owner]
        if name in attributes_of(kind).filled:
            return [owner, held]
        # A row of a global table is shared, too, but is no cache.
        return [each for each in within if not (type(each) in COLLECTIONS and self._lasting.lists(each))]

    def _outline(self, value: object, width: int | None = None) -> object:
        return Outliner(self._lasting, width).of(value)


@lru_cache(maxsize=1024)
def _has_state(kind: type) -> bool:
    return not (issubclass(kind, _NO_STATE) or str(kind.__module__).startswith("coterie."))


def _captured_by(value: object) -> object:
    """Return what a function has captured, without its globals; anything else as it is."""
    if type(value) is FunctionType:
        return value.__closure__, value.__defaults__, value.__kwdefaults__
    return value


def _entries_of(value: object, place: tuple[object, ...] = ()) -> Iterator[Entry]:
    """Yield the plain values in an object, and in what that holds. A long dict is no item of work."""
    kind: type = type(value)
    if is_fixed(value):
        yield digest_of(place), digest_of(value)
    elif len(place) < _DEPTH and kind in {list, deque}:
        for each in [*islice(reversed(cast("list[object]", value)), GLANCE)]:
            yield from _entries_of(each, (*place, None))
    elif len(place) < _DEPTH and not issubclass(kind, _NO_STATE):
        fields: Any = value if issubclass(kind, dict) else fields_of(value)
        items = dict[object, object].items(fields)  # Not the method of a subclass.
        for name, each in [*items] if len(items) <= GLANCE else ():
            yield from _entries_of(each, (*place, name))


def _first_look(value: object, lasting: Container[int]) -> bytes:
    """Return a digest of an object as it was when a step of this process was first bound to it.

    Two clients may look alike until one is used. The other must not then be taken for what that one was.
    """
    if not (digest := _FIRST_LOOKS.get(id(value), b"")):
        digest = digest_of_outline(value, Outliner(lasting, GLANCE).of(value))
        with suppress(TypeError):  # It cannot be referred to weakly.
            weakref.finalize(value, _FIRST_LOOKS.pop, id(value), None)
            _FIRST_LOOKS[id(value)] = digest
    return digest
