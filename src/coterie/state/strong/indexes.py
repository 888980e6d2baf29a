"""Secondary indexes of strong maps: what a program declares, and how it looks entries up."""

from __future__ import annotations

import inspect
from collections.abc import AsyncGenerator, Callable, Iterable
from contextlib import aclosing
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from ...errors import CorruptData, InvalidArgument, InvalidConfiguration, Unsupported
from ...kernel.declarations import checked_name
from ...ports.context import current
from . import terms
from .catalog import Catalog
from .index_records import IndexRecords
from .values import Item

if TYPE_CHECKING:
    from .maps import StrongMap

__all__ = ["Index"]

K = TypeVar("K")
V = TypeVar("V")

_END = "~"
"""Sorts after every term."""


class Index(Generic[K, V]):
    """Finds the entries of a map by a term of type `K`. Declared with `StrongMap.index` or `multi_index`.

    A lookup returns every entry that has the term throughout the lookup, once, and no entry without it. It
    needs permission to scan the map. While the index is being built, a lookup scans the map instead, or
    raises `Unavailable` if that has more than 10,000 entries.
    """

    def __init__(
        self,
        mapping: StrongMap[V],
        name: str,
        function: Callable[[V], Any],
        *,
        multi: bool,
        unique: bool,
        version: int,
    ) -> None:
        self.mapping: StrongMap[V] = mapping
        self.name: str = checked_name("an index", name)
        self.unique: bool = unique
        given: object = function
        if not callable(given) or inspect.iscoroutinefunction(given):
            raise InvalidConfiguration(
                f"{self!r} needs a plain function of a value, not {given!r}",
                hint="for example: lambda user: user.email",
            )
        if name in mapping.indexes:
            raise InvalidConfiguration(f"{self!r} is declared twice", hint="give one of them another name")
        self.id: str = f"{name}.{terms.fingerprint(function, multi, version, mapping.encrypt is not None)}"
        """Changes with the definition, so two versions of a program never share records by mistake."""
        self.path: str = f"{mapping.name}/{self.id}"
        self._function = function
        self._multi = multi
        mapping.indexes[name] = self

    def __repr__(self) -> str:
        return f"the index {self.name!r} of the map {self.mapping.name!r}"

    async def get(self, term: K) -> Item[V] | None:
        """Return the entry that has `term`, or None. If several have it, return the first by key.

        A unique index raises `CorruptData` instead. It can have duplicates from before it was enforced.
        """
        found = [item async for item in self.find(term, limit=2 if self.unique else 1)]
        if len(found) < 2:
            return found[0] if found else None
        first, second = found
        for item, other in ((first, second), (second, first)):
            if (now := await self.mapping.get_item(item.key)) is None or now.version != item.version:
                return other  # The term may have moved during the lookup.
        raise CorruptData(
            f"{first.key!r} and {second.key!r} have the same term in {self!r}, which is unique",
            hint="change or delete one of them; find(term) returns all",
        )

    def find(self, term: K, *, limit: int | None = None) -> AsyncGenerator[Item[V], None]:
        """Iterate over the entries that have `term`, ordered by the first 256 bytes of their keys."""
        if term is None:
            raise InvalidArgument(f"None is not a term: {self!r} leaves such entries out")
        return self._lookup(terms.encode(term), None, limit)

    def range(
        self, start: K | None = None, stop: K | None = None, *, limit: int | None = None
    ) -> AsyncGenerator[Item[V], None]:
        """Iterate over the entries with `start <= term < stop`, in the order of their terms.

        Terms that agree in their first 127 bytes come in any order. Raises `Unsupported` for encrypted maps.
        """
        if self.mapping.encrypt is not None:
            raise Unsupported(
                f"{self!r} has no order, because that would reveal the encrypted values",
                hint="use find(term), with a coarse term such as the day",
            )
        low = "" if start is None else terms.encode(start)
        return self._lookup(low, _END if stop is None else terms.encode(stop), limit)

    async def wait_ready(self, timeout_s: float = 60.0) -> None:
        """Return when the backfill is complete. Raises `Unavailable` after `timeout_s`."""
        await self.records(current().bindings[Catalog]).wait_ready(timeout_s)

    async def _lookup(self, low: str, high: str | None, limit: int | None) -> AsyncGenerator[Item[V], None]:
        """Yield the entries with the term `low`, or with one from `low` up to `high`."""
        if limit is not None and (type(limit) is not int or limit < 0):
            raise InvalidArgument(f"limit must be a whole number of 0 or more, not {limit!r}")
        _, scope = self.mapping.locate_prefix("")
        records = self.records(current().bindings[Catalog])

        def matches(term: str) -> bool:
            return term == low if high is None else low <= term < high

        if limit == 0:
            return
        if not await records.prepare_lookup(scope):
            found = records.scan_map(scope, matches)
        elif high is None:
            first = f"{await records.token(scope, low)}/"
            found = records.scan(scope, first, first + _END, matches, limit)
        else:
            first, last = low[: terms.MAX_LENGTH], high
            if len(high) > terms.MAX_LENGTH:
                last = high[: terms.MAX_LENGTH] + _END
            found = records.scan(scope, first, last, matches, limit)
        seen: set[str] = set()
        async with aclosing(found):
            async for entry, value in found:
                if entry.key not in seen:
                    seen.add(entry.key)
                    yield Item(entry.key.removeprefix(scope), value, entry.version)
                    if len(seen) == limit:
                        return

    def records(self, catalog: Catalog) -> IndexRecords:
        """Return what keeps this index in the Store."""
        return catalog.part(IndexRecords, self)

    def terms_of(self, value: V) -> set[str]:
        """Return the encoded terms of a value."""
        found = self._function(value)
        if found is None or not self._multi:
            found = (found,)
        elif isinstance(found, str | bytes) or not isinstance(found, Iterable):
            raise InvalidArgument(
                f"the function of {self!r} must return a collection, not a {type(found).__name__}",
                hint="for one term per entry, use index instead of multi_index",
            )
        return {terms.encode(term) for term in found if term is not None}
