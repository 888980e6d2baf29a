"""`Text` and `Sequence`, whose order is kept by the library loro (Weidner and Kleppmann's Fugue, 2023)."""

from __future__ import annotations

import functools
import importlib.util
from collections import abc
from typing import TYPE_CHECKING, Any, Generic, TypeVar, overload

from ...errors import CorruptData, InvalidArgument, InvalidConfiguration
from . import paths
from .dots import VersionVector
from .entries import Draft, Entry
from .kinds import Kind, Mergeable, elements_of

if TYPE_CHECKING:
    from .documents import Document

__all__ = ["Ordered", "Sequence", "Text", "has_loro"]

E = TypeVar("E")

_MAX_DIFF = 4096
"""`Text.set` replaces a changed passage as a whole if it is longer, since a diff can take quadratic time."""


@functools.cache
def has_loro() -> bool:
    """Return whether the extra `text` is installed."""
    return importlib.util.find_spec("loro") is not None


@functools.cache
def _documents() -> type[Document]:
    from .documents import Document

    return Document


class Ordered(Mergeable):
    """What `Text` and `Sequence` share."""

    __slots__ = ()

    @classmethod
    def _declared(cls, kind: Kind[Any]) -> None:
        if not has_loro():
            raise InvalidConfiguration(
                f"{kind.name} needs the library loro", hint="pip install 'coterie[text]'"
            )

    def _load(self) -> Document:
        return _documents().load(self._entries, self._kind.path)

    def _read(self, read: abc.Callable[[Any], E]) -> E:
        source = self._source
        if isinstance(source, Draft) and self._kind.path in source.documents:
            return read(source.documents[self._kind.path].items)
        document = self._load()
        found = read(document.items)
        document.release()
        return found

    def _edit(self, index: int = 0, count: int = 0) -> Any:
        """Return loro's container for editing; raise unless it has `count` items from `index` on."""
        draft, path = self._draft(), self._kind.path
        if path not in draft.documents:
            document = draft.documents[path] = self._load()
            document.begin(draft)
        container = draft.documents[path].items
        length = len(container)
        if type(index) is not int or type(count) is not int or not 0 <= index <= index + count <= length:
            raise InvalidArgument(
                f"index {index!r} (count {count!r}) is outside a {self._kind.name} of length {length}",
                hint="compute positions from the draft, since other nodes may have changed the value",
            )
        return container

    def _stranded(self) -> list[Entry]:
        document = self._load()
        document.release()
        return document.stranded

    def _truncate(self, stable: VersionVector) -> None:
        if not all(stable.covers(entry[1:3]) for entry in self._own()):
            return
        draft, document = self._draft(), self._load()
        if (other := document.unrelated()) is not None:
            draft.drop(other.applied())
            self._extend(other.items)
        else:
            document.truncate(draft)

    def _extend(self, container: Any) -> None:
        """Append the content of another document."""
        raise NotImplementedError

    def _check(self) -> None:
        if self._stranded():
            raise CorruptData(f"{self._kind.name} has edits that are damaged, or whose history is missing")
        self._plain()

    def delete(self, index: int, count: int = 1) -> None:
        """Remove `count` items from `index` on; raise `InvalidArgument` if there are fewer."""
        self._edit(index, count).delete(index, count)

    def clear(self) -> None:
        """Remove everything that this node has seen. Concurrent insertions survive."""
        self.delete(0, len(self))

    def __len__(self) -> int:
        return self._read(len)

    def __bool__(self) -> bool:
        return len(self) > 0


class Text(Ordered):
    """A string that many nodes edit at once. Passages that are typed concurrently do not interleave.

    Positions count Unicode code points, as those of `str` do. Needs `pip install 'coterie[text]'`.
    """

    __slots__ = ()
    _tag = paths.TEXT

    @property
    def value(self) -> str:
        """The text."""
        return self._read(lambda text: str(text.to_string()))

    def insert(self, index: int, text: str) -> None:
        """Insert `text` before `index`; raise `InvalidArgument` unless `0 <= index <= len(self)`."""
        self._edit(index).insert(index, self._valid(text))

    def append(self, text: str) -> None:
        """Insert `text` at the end."""
        self.insert(len(self._edit()), text)

    def set(self, text: str) -> None:
        """Change the value to `text` by editing what differs, so concurrent edits keep their place."""
        container = self._edit()
        start, count, passage = _difference(self.value, self._valid(text))
        if count and passage and max(count, len(passage)) <= _MAX_DIFF:
            container.update(text)
        else:
            container.splice(start, count, passage)

    def _valid(self, text: object) -> str:
        if not isinstance(text, str):
            raise InvalidArgument(f"a Text holds a str, not {type(text).__name__}")
        if not text.isascii():
            self._kind.encode(text)  # Refuses lone surrogates.
        return text

    def _extend(self, container: Any) -> None:
        self.append(container.to_string())

    @classmethod
    def _plain_type(cls, kind: Kind[Any]) -> Any:
        return str

    def _plain(self) -> str:
        return self.value

    def _assign(self, plain: Any) -> None:
        self.set(plain)

    def __contains__(self, text: str) -> bool:
        return text in self.value

    def __str__(self) -> str:
        return self.value


class Sequence(Ordered, abc.Sequence[E], Generic[E]):
    """A list that many nodes edit at once. It reads like a tuple. Needs `pip install 'coterie[text]'`.

    If several nodes move or replace one element at once, one of them wins, and the element is not duplicated.
    Edits raise `InvalidArgument` for an element of another type, and an index that is negative or too large.
    """

    __slots__ = ()
    _tag = paths.SEQUENCE

    def insert(self, index: int, *elements: E) -> None:
        """Insert elements before `index`."""
        container = self._edit(index)
        for at, element in enumerate(elements, index):
            container.insert(at, self._kind.encode(element))

    def append(self, *elements: E) -> None:
        """Insert elements at the end."""
        self.insert(len(self), *elements)

    def move(self, index: int, to: int) -> None:
        """Move the element at `index`, so that its index becomes `to`."""
        self._edit(index, 1)
        self._edit(to, 1).mov(index, to)

    def __setitem__(self, index: int, element: E) -> None:
        self._edit(index, 1).set(index, self._kind.encode(element))

    @overload
    def __getitem__(self, index: int) -> E: ...
    @overload
    def __getitem__(self, index: slice) -> list[E]: ...
    def __getitem__(self, index: int | slice) -> Any:
        if isinstance(index, slice):
            return self._plain()[index]
        length = len(self)
        if not -length <= index < length:
            raise IndexError(f"index {index} is outside this {self._kind.name} of length {length}")
        return self._decode(self._read(lambda items: items.get(index % length).value))

    def __iter__(self) -> abc.Iterator[E]:
        return iter(self._plain())

    def _extend(self, container: Any) -> None:
        for encoded in container.get_value():
            self._edit().push(encoded)

    def _plain(self) -> list[E]:
        return list(map(self._decode, self._read(lambda items: items.get_value())))

    def _assign(self, plain: Any) -> None:
        start, count, elements = _difference(self._plain(), elements_of(self._kind, plain))
        self.delete(start, count)
        self.insert(start, *elements)


def _difference(old: abc.Sequence[Any], new: abc.Sequence[Any]) -> tuple[int, int, Any]:
    """Return where `new` starts to differ from `old`, how many items it replaces there, and with what."""
    start = _common(old, new)
    end = _common(old[start:][::-1], new[start:][::-1])
    return start, len(old) - start - end, new[start : len(new) - end]


def _common(old: abc.Sequence[Any], new: abc.Sequence[Any]) -> int:
    """Return the length of the common prefix."""
    at, step, end = 0, 4096, min(len(old), len(new))
    while step:  # Comparing slices is much faster than comparing items.
        while at + step <= end and old[at : at + step] == new[at : at + step]:
            at += step
        step //= 8
    return at
