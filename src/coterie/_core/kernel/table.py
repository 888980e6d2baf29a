"""`Table`: records of one type under a prefix of the Store."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Generic, NamedTuple, TypeVar

from ..errors import Conflict
from ..ports.codec import ENCODER, record_decoder
from ..ports.entropy import Entropy
from ..ports.store import ABSENT, Check, Commit, Entry, Put, Store
from .contention import Attempts
from .reading import read_all

__all__ = ["Row", "Table"]

T = TypeVar("T")


class Row(NamedTuple, Generic[T]):
    """A record, with its key in the table and its version."""

    key: str
    value: T
    version: int


class Table(Generic[T]):
    """Reads raise `CorruptData` for bytes that are no record of `what`.

    Writes are values, which the caller commits, alone or `joined` with others. One with `expect` fails unless
    the record has that version.
    """

    def __init__(self, store: Store, prefix: str, kind: type[T], what: str) -> None:
        self.prefix = prefix
        self._store = store
        self._what = what
        self._decode = record_decoder(kind, what)

    async def get(self, key: str) -> Row[T] | None:
        """Return the row of `key`, or None."""
        entry = await self._store.get(self.prefix + key)
        return None if entry is None else self.row(entry)

    async def all(self, start: str = "") -> dict[str, T]:
        """Return the records whose keys begin with `start`, in the order of their keys."""
        return {row.key: row.value for row in map(self.row, await read_all(self._store, self.prefix + start))}

    def row(self, entry: Entry) -> Row[T]:
        """Return the row in an entry of the Store."""
        return Row(entry.key.removeprefix(self.prefix), self._decode(entry.value), entry.version)

    def put(self, key: str, value: T, *, expect: int | None = None, lease: int = 0) -> Commit:
        """Return the commit that writes a record."""
        return Commit((Put(self.prefix + key, ENCODER.encode(value), lease),), (), self._checks(key, expect))

    def delete(self, key: str, *, expect: int | None = None) -> Commit:
        """Return the commit that deletes a record."""
        return Commit((), (self.prefix + key,), self._checks(key, expect))

    async def update(
        self,
        key: str,
        change: Callable[[T | None], T],
        entropy: Entropy,
        *,
        send: Callable[[Commit], Awaitable[int]] | None = None,
    ) -> None:
        """Replace a record, or None, by what `change` makes of it. It may run several times.

        `send` makes the commit, in place of the Store.
        """
        async for _ in Attempts(entropy):
            _, before, version = await self.get(key) or (key, None, ABSENT)
            commit = self.put(key, change(before), expect=version)
            with suppress(Conflict):
                await (send or self._store.commit)(commit)
                return
        raise Conflict(
            f"the record of {self._what} changed during each attempt to update it", hint="try again"
        )

    def _checks(self, key: str, version: int | None) -> tuple[Check, ...]:
        return () if version is None else (Check(self.prefix + key, version),)
