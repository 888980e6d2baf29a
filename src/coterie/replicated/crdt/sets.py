"""The mergeable set types, `AddWinsSet` and `RemoveWinsSet`.

The path of an entry ends in the canonical encoding of its element, which omits fields that have their default
value. An element therefore keeps its identity when its type gains a field. The entry's content is the full
encoding, if that differs from the canonical one.
"""

from collections.abc import Iterable, Iterator, Mapping, Set
from typing import Any, ClassVar, Self

from coterie._core.codec.digests import canonical
from coterie._core.codec.hooks import ENCODER, UNENCODABLE
from coterie._core.codec.tags import as_plain_data
from coterie.errors import InvalidArgument

from . import paths, tree
from .kinds import Mergeable
from .paths import TOMBSTONE

_SCALARS = frozenset({str, int, bytes})


class _Set[E](Mergeable, Set[E]):  # noqa: PLW1641 - not hashable
    __slots__ = ()
    _removal: ClassVar[bytes | None]

    def add(self, *elements: E) -> None:
        """Add elements; raise `InvalidArgument` if an element does not match the declared type."""
        draft = self._draft()
        for element in elements:
            draft.put(*self._entry(element))

    def remove(self, *elements: E) -> None:
        """Remove elements. They need not be in the set."""
        draft = self._draft()
        for element in elements:
            path = self._entry(element)[0]
            if self._kind.codec.has_objects and not draft.entries.at(path):
                for other in self._aliases(element, path):
                    draft.put(other, self._removal)
            draft.put(path, self._removal)

    def _aliases(self, element: E, path: bytes) -> list[bytes]:
        """Return the other paths under which `element` is stored.

        Another version of the application may have added it with fields that this version does not know.
        """
        kind = self._kind
        start = len(self._kind.path)
        # Filter by a byte substring first, because decoding every element would be slow.
        clue = _longest_scalar(as_plain_data(path[start:]))
        candidates = [entry for entry in self._own() if entry[0].find(clue) >= 0]
        return [
            other
            for other, _, _, content in candidates
            if content != TOMBSTONE and kind.decode(content or other[start:]) == element
        ]

    # Without these four methods, `cart |= {...}` would only rebind the name and store nothing.
    def __ior__(self, other: Set[E]) -> Self:  # type: ignore[override,misc]
        self.add(*other)
        return self

    def __isub__(self, other: Set[Any]) -> Self:
        self.remove(*other)
        return self

    def __iand__(self, other: Set[Any]) -> Self:
        self.remove(*[each for each in self if each not in other])
        return self

    def __ixor__(self, other: Set[E]) -> Self:  # type: ignore[override,misc]
        for each in list(other):
            if each in self:
                self.remove(each)
            else:
                self.add(each)
        return self

    def clear(self) -> None:
        """Remove all elements that this node has seen."""
        draft = self._draft()
        if self._removal is None:
            draft.clear(self._kind.path)
        for path in self._members():
            draft.put(path, self._removal)

    def _entry(self, element: object) -> tuple[bytes, bytes]:
        """Return the path and the content of the CRDT entry that stores `element`."""
        kind = self._kind
        encoded = kind.encode(element)
        if type(element) in _SCALARS:
            return kind.path + encoded, b""
        stored = kind.decode(encoded)
        try:
            identity = canonical(stored + 0.0 if type(stored) is float else stored)  # -0.0 becomes 0.0.
        except UNENCODABLE as error:
            raise InvalidArgument(
                f"{kind.name} cannot compare this value with others: {error}",
                hint="do not nest it so deeply",
            ) from error
        if kind.codec.has_objects and encoded != identity:
            return kind.path + identity, encoded
        return kind.path + identity, b""

    def _members(self) -> dict[bytes, bytes]:
        """Return the encoded elements by their paths."""
        entries = self._own()
        start = len(self._kind.path)
        removed = {path for path, _, _, content in entries if content == TOMBSTONE}
        return {path: content or path[start:] for path, _, _, content in entries if path not in removed}

    def __contains__(self, element: object) -> bool:
        try:
            contents = [entry[3] for entry in self._entries.at(self._entry(element)[0])]
        except InvalidArgument:
            return False
        return bool(contents) and TOMBSTONE not in contents

    def __iter__(self) -> Iterator[E]:
        return map(self._decode, self._members().values())

    def __len__(self) -> int:
        return len(self._members())

    def __bool__(self) -> bool:
        entries = self._entries
        prefix = self._kind.path
        low = prefix
        while (entry := tree.first(entries.root, (low,))) and entry[0].startswith(prefix):
            if all(each[3] != TOMBSTONE for each in entries.at(entry[0])):
                return True
            low = entry[0] + b"\0"
        return False

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Set) and len(self) == len(other) and all(each in self for each in other)

    @classmethod
    def _from_iterable(cls, elements: Iterable[Any], /) -> frozenset[Any]:
        return frozenset(elements)  # The result of `|`, `&`, `-` and `^`.

    def _assign(self, plain: object) -> None:
        if not isinstance(plain, Iterable) or isinstance(plain, (str, bytes, Mapping)):
            raise InvalidArgument(
                f"{self._kind.name} requires a set or list of elements, got {type(plain).__name__}"
            )
        elements = list(plain)
        self.clear()
        self.add(*elements)

    def _check(self) -> None:
        for path, _, _, content in self._own():
            if content != TOMBSTONE:
                self._kind.decode(content or path[len(self._kind.path) :])

    def _plain(self) -> list[E]:
        return list(self)

    def __repr__(self) -> str:
        elements = ", ".join(map(repr, self))
        if elements:
            elements = "{" + elements + "}"
        return f"{self._name()}({elements})"


def _longest_scalar(plain: object) -> bytes:
    """Return the encoding of the longest string or integer among the values within plain data."""
    if isinstance(plain, (dict, list)):
        inside = plain.values() if isinstance(plain, dict) else plain
        return max(map(_longest_scalar, inside), key=len, default=b"")
    return ENCODER.encode(plain) if type(plain) in _SCALARS else b""


class AddWinsSet[E](_Set[E]):
    """A set in which an addition wins over a concurrent removal: an observed-remove set.

    It supports the read operations of a `frozenset`, and iterates in the same order on every node. `add`,
    `remove` and `in` take O(log n), and `len` takes O(n). A removed element leaves no tombstone.
    """

    __slots__ = ()
    _tag = paths.ADD_WINS
    _removal = None


class RemoveWinsSet[E](_Set[E]):
    """A set in which a removal wins over a concurrent addition. Otherwise it is like `AddWinsSet`.

    A node that has seen the removal can add the element again. A removal leaves a tombstone until every
    replica has seen it.
    """

    __slots__ = ()
    _tag = paths.REMOVE_WINS
    _removal = TOMBSTONE
