"""Typed records stored under a key prefix in the Store."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import NamedTuple

from ..codec import ENCODER, record_decoder
from ..errors import Conflict
from ..ports.entropy import Entropy
from ..ports.store import ABSENT, Check, Commit, Entry, Put, Store
from .contention import Attempts
from .reading import read_all


class Row[T](NamedTuple):
    """A record, with its key in the table and its version."""

    key: str
    value: T
    version: int


class Table[T]:
    """A collection of records of one type, stored under a key prefix.

    Reads raise `CorruptData` for an entry that cannot be decoded. `what` names the records in error messages.

    `put` and `delete` do not write: they return a `Commit`, which the caller commits alone or `joined` with
    others. With `expect`, the commit fails unless the record has that version.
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
        """Decode an entry from the Store into a row."""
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
        """Replace a record with `change(record)`, where `record` is None if it does not exist.

        `change` is called again after each conflict. If `send` is given, it is used instead of
        `Store.commit`.
        """
        async for _ in Attempts(entropy):
            row = await self.get(key)
            before = None if row is None else row.value
            version = ABSENT if row is None else row.version
            commit = self.put(key, change(before), expect=version)
            with suppress(Conflict):
                await (send or self._store.commit)(commit)
                return
        raise Conflict(
            f"cannot update the record of {self._what}: too many concurrent changes", hint="try again"
        )

    def _checks(self, key: str, version: int | None) -> tuple[Check, ...]:
        return () if version is None else (Check(self.prefix + key, version),)
