"""A node's registry of the runtime objects that it has built for its app, looked up by type."""

from collections.abc import Callable, Mapping
from threading import get_ident
from typing import cast

from ..errors import InvalidArgument, NotRunning

type Key[T] = type[T] | tuple[type[T], object]
"""A type, or a pair of a type and a declaration.

`Runs` finds the node's only `Runs`. `(MapBinding, stock)` finds the `MapBinding` for the declaration
`stock`.
"""


class Bindings:
    """The objects that blocks register for handles and other blocks. A key includes the type of its value."""

    __slots__ = ("_entries", "_refusals", "_suspended", "_thread")

    def __init__(self, entries: Mapping[object, object] | None = None) -> None:
        self._entries = dict(entries or {})
        self._refusals: dict[object, Callable[[], Exception]] = {}
        self._suspended: dict[object, object] = {}
        self._thread = get_ident()

    def __setitem__[T](self, key: Key[T], value: T) -> None:
        self._entries[key] = value

    def __getitem__[T](self, key: Key[T]) -> T:
        """Return the entry. If there is none, raise the error registered by `refuse`, or `NotRunning`."""
        if (found := self._entries.get(key)) is not None:
            return cast("T", found)
        self.get(key)  # Raises the error that `refuse` registered for this key, if any.
        if isinstance(key, tuple):
            raise NotRunning(
                f"{key[1]!r} is not declared by the running app",
                hint="declare it before the node starts, and use the same app",
            )
        raise NotRunning(f"no running node has a {key.__name__}")

    def get[T](self, key: Key[T]) -> T | None:
        """Return the entry. If there is none, raise the error registered by `refuse`, or return None."""
        found = self._entries.get(key)
        if found is None:
            error = self._refusals.get(_subject_of(key))
            if error:
                raise error()
        return cast("T | None", found)

    def is_of_this_thread(self) -> bool:
        """Return whether the node of these bindings runs on the current thread."""
        return get_ident() == self._thread

    def check_loop(self) -> None:
        """Raise `InvalidArgument` unless the caller is on the thread of the node's event loop."""
        if get_ident() != self._thread:
            raise InvalidArgument(
                "this handle was used outside the thread of its node's event loop",
                hint="in a plain function, use .sync: stock.sync.get(key)",
            )

    def copy(self) -> Bindings:
        """Return bindings with the same entries."""
        return Bindings(self._entries)

    def refuse(self, subject: object, error: Callable[[], Exception]) -> None:
        """Make every lookup of `subject`, a type or declaration that this node lacks, raise `error()`."""
        self._refusals[subject] = error

    def suspend(self, kind: type, error: Callable[[], Exception]) -> None:
        """Until `resume`, make the lookups of `kind` and of all declarations raise `error()`."""
        for key in [key for key in self._entries if key is kind or isinstance(key, tuple)]:
            self.refuse(_subject_of(key), error)
            self._suspended[key] = self._entries.pop(key)

    def resume(self) -> None:
        """Undo `suspend`."""
        while self._suspended:
            key, value = self._suspended.popitem()
            self._entries[key] = value
            self._refusals.pop(_subject_of(key), None)


def _subject_of(key: object) -> object:
    return key[1] if isinstance(key, tuple) else key
