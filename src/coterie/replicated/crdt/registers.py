"""Types that hold one value: `Register`, `MultiValue` and `Flag`."""

from collections.abc import Iterable
from typing import Any

from coterie.errors import InvalidArgument

from . import paths
from .kinds import Kind, Mergeable
from .paths import STAMP_BYTES


class Register[T](Mergeable):
    """A single value, where the last writer wins.

    A write always replaces the writes that its node has seen, regardless of clocks. Timestamps only choose
    the winner among concurrent writes, and the other writes are lost. Use `MultiValue` to keep them all.
    """

    __slots__ = ()
    _tag = paths.REGISTER

    @property
    def value(self) -> T | None:
        """The value, or None if it is not set."""
        contents = [entry[3] for entry in self._entries.at(self._kind.path)]
        return self._decode(max(contents)[STAMP_BYTES:]) if contents else None

    def set(self, value: T) -> None:
        """Replace the value; raise `InvalidArgument` if it does not match the declared type."""
        draft = self._draft()
        stamp = max(int(draft.now_s * 1000), 0).to_bytes(STAMP_BYTES)
        draft.put(self._kind.path, stamp + self._kind.encode(value))

    def clear(self) -> None:
        """Unset the value. A concurrent `set` wins."""
        self._draft().put(self._kind.path, None)

    @classmethod
    def _plain_type(cls, kind: Kind[Any]) -> Any:
        return kind.codec.type | None

    def _assign(self, plain: T | None) -> None:
        if plain is None:
            self.clear()
        else:
            self.set(plain)

    def _check(self) -> None:
        for entry in self._own():  # Check losing writes too: one becomes visible if the winner is cleared.
            self._kind.decode(entry[3][STAMP_BYTES:])

    def _plain(self) -> T | None:
        return self.value


class MultiValue[T](Mergeable):
    """A register that keeps all concurrent writes, until a later write resolves the conflict."""

    __slots__ = ()
    _tag = paths.MULTI_VALUE

    @property
    def values(self) -> list[T]:
        """The distinct concurrent values, in the same order on every node; empty if none is set."""
        return [self._decode(content) for content in sorted({entry[3] for entry in self._own()})]

    def set(self, value: T) -> None:
        """Replace all values that this node has seen; raise `InvalidArgument` for a wrong type."""
        self._draft().put(self._kind.path, self._kind.encode(value))

    def clear(self) -> None:
        """Remove all values that this node has seen."""
        self._draft().put(self._kind.path, None)

    def _assign(self, plain: T) -> None:
        self.set(plain)

    def _copy(self, other: MultiValue[T]) -> None:
        if len(other.values) > 1:
            raise InvalidArgument(
                "a MultiValue with a conflict cannot be copied", hint="choose one of its values"
            )
        draft = self._draft()
        content = self._kind.encode(other.values[0]) if other else None
        draft.put(self._kind.path, content)

    def _restore(self, plain: Iterable[T]) -> None:
        for at, value in enumerate(plain):
            self._draft().put(self._kind.path + b"%d" % at, self._kind.encode(value))

    def _plain(self) -> list[T]:
        return self.values


class Flag(Mergeable):
    """A boolean that starts off. If one node enables it while another disables it, enabling wins."""

    __slots__ = ()
    _tag = paths.FLAG

    @property
    def on(self) -> bool:
        """Whether the flag is on."""
        return bool(self._own())

    def enable(self) -> None:
        """Turn the flag on."""
        self._draft().put(self._kind.path, b"")

    def disable(self) -> None:
        """Turn the flag off."""
        self._draft().put(self._kind.path, None)

    @classmethod
    def _plain_type(cls, kind: Kind[Any]) -> type[bool]:
        return bool

    def _assign(self, plain: object) -> None:
        if not isinstance(plain, bool):
            raise InvalidArgument(f"a Flag must be True or False, got {plain!r}")
        self._draft().put(self._kind.path, b"" if plain else None)

    def _plain(self) -> bool:
        return self.on
