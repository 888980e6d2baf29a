"""`BoundObjects`: the objects that the steps of a workflow are bound to, as in `step(mail.send)`.

A body is replayed after every long sleep, so no client may park it. The object of a method therefore counts
only by what it was given, and any object only as it was at its first step. The rest goes into *fingerprints*,
which may differ in a replay.
"""

from __future__ import annotations

import weakref
from collections.abc import Container, Sequence
from contextlib import suppress
from types import MethodType
from typing import cast

from .captures import GLANCE, Captured, Captures, Seen, digest_of_outline
from .lasting import Held
from .outlines import Outliner, fields_of, given_to, is_fixed, primary_key
from .records import classes_in, digest_of

__all__ = ["BoundObjects"]

_FIRST_LOOKS: dict[int, bytes] = {}
"""By `id`, for as long as the object lives."""


class BoundObjects(Captures):
    """The objects that the steps of one body have captured, in one replay."""

    def __init__(self, function: object) -> None:
        super().__init__(function)
        self._owner: object = None
        """The object of the method that is being looked at."""
        self._looks: dict[Seen, bytes] = {}
        self._changes: list[tuple[bytes, bytes]] = []

    def begin(self) -> Captured:
        """Return where to gather what a step has captured. Call `end` once the step has its result."""
        self._lasting.note_frames(None)
        self._changes = []
        return Captured(Held(self._lasting))

    def digest(self, part: object, place: str, captured: Captured) -> bytes:
        """Return a digest of the function of a step, or of an object that a `partial` gives to it."""
        self._owner = part.__self__ if isinstance(part, MethodType) else part
        return self._digest(part, place, captured, ())

    def fingerprints(self, name: str, captured: Captured) -> tuple[bytes, ...]:
        """Return a digest of how the objects of a step looked at first, if it has any.

        If the body has assigned to them, three follow: of the fields, of their values, and of the result.
        """
        shown: list[Sequence[object]] = [[self._looks[seen] for seen in captured.used]]
        if changes := self._changes:
            now = [_look(seen.value, self._lasting) for seen in captured.used]
            shown += [field for field, _ in changes], changes, now
        return tuple(digest_of((name, each)) for each in shown if each)

    def end(self, captured: Captured) -> None:
        """Note how a step has left its objects."""
        for seen in captured.used:
            seen.users -= 1
            if not seen.users:
                seen.outline = _entries_of(seen.value)

    def _look_at(self, seen: Seen) -> bool:
        value = seen.value
        if seen.digest:
            self._changes += sorted(_entries_of(value) - cast("set[tuple[bytes, bytes]]", seen.outline))
            return False
        self._looks[seen] = _first_look(value, self._lasting)
        if value is self._owner and not digest_of(value):
            seen.digest = digest_of((classes_in(value), primary_key(value) or given_to(value)))
        else:
            seen.digest = self._digest_of_all(value)
        return True


def _entries_of(value: object) -> set[tuple[bytes, bytes]]:
    """Return digests of the plain attributes or items of an object. A long dict is no item of work."""
    fields = value if isinstance(value, dict) else fields_of(value)
    items = [*fields.items()] if len(fields) <= GLANCE else []
    return {(digest_of(name), digest_of(each)) for name, each in items if is_fixed(each)}


def _look(value: object, lasting: Container[int]) -> bytes:
    with suppress(Exception):  # It may refuse to list its items.
        return digest_of_outline(value, Outliner(lasting, GLANCE))
    return b""


def _first_look(value: object, lasting: Container[int]) -> bytes:
    """Return a digest of an object as it was when a step of this process was first bound to it.

    Two clients may look alike until one is used. The other must not then be taken for what that one was.
    """
    if not (digest := _FIRST_LOOKS.get(id(value), b"")):
        digest = _look(value, lasting)
        with suppress(TypeError):  # It cannot be referred to weakly.
            weakref.finalize(value, _FIRST_LOOKS.pop, id(value), None)
            _FIRST_LOOKS[id(value)] = digest
    return digest
