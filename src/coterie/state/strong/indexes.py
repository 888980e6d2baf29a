"""Secondary indexes of strong maps: what a program declares, and how it looks entries up."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing
from functools import partial
from typing import Generic, TypeVar

from ...errors import CorruptData, InvalidArgument, Unsupported
from ...kernel.executions import recorded_scan, recording
from ...kernel.synchronous import Synchronous
from ...ports.context import current
from . import terms
from .binding import binding_of
from .catalog import Catalog
from .index_binding import END
from .index_records import IndexDefinition
from .values import Item

__all__ = ["Index"]

K = TypeVar("K")
V = TypeVar("V")

_Found = tuple[bytes, int, float | None]
"""An `Item` without its key, as a journal has it."""


class Index(IndexDefinition[V], Synchronous, Generic[K, V]):
    """Finds the entries of a map by a term of type `K`. Declared with `StrongMap.index` or `multi_index`.

    A lookup returns every entry that has the term throughout the lookup, once, and no entry without it. It
    needs permission to scan the map. While the index is being built, a lookup scans the map instead, or
    raises `Unavailable` if that has more than 10,000 entries. Lookups and writes also raise it if the
    function gives other terms than the one that has built the index.
    """

    async def get(self, term: K) -> Item[V] | None:
        """Return the entry that has `term`, or None. If several have it, return the first by key.

        A unique index raises `CorruptData` instead. It can have duplicates from before it was enforced.
        """
        found = [item async for item in self.find(term, limit=2 if self.unique else 1)]
        if len(found) < 2:
            return found[0] if found else None
        first, second = found
        for item, other in ((first, second), (second, first)):
            if (now := await binding_of(self.mapping).get(item.key)) is None or now.version != item.version:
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
        return self._lookup(low, END if stop is None else terms.encode(stop), limit)

    async def wait_ready(self, timeout_s: float = 60.0) -> None:
        """Return when the backfill is complete. Raises `Unavailable` after `timeout_s`."""
        await current().bindings[Catalog].index(self).wait_ready(timeout_s)

    async def _lookup(self, low: str, high: str | None, limit: int | None) -> AsyncGenerator[Item[V], None]:
        """Yield the entries with the term `low`, or with one from `low` up to `high`."""
        if limit is not None and (type(limit) is not int or limit < 0):
            raise InvalidArgument(f"limit must be a whole number of 0 or more, not {limit!r}")
        mapping, binding = self.mapping, binding_of(self.mapping)
        scope = binding.locate_prefix("")
        lookup = partial(current().bindings[Catalog].index(self).lookup, scope, low, high, limit)
        if recording() is None:
            async with aclosing(lookup()) as items:
                async for _, item in items:
                    yield item
            return

        async def encoded(after: str) -> AsyncGenerator[tuple[str, str, _Found], None]:
            async with aclosing(lookup(after)) as items:
                async for place, item in items:
                    yield place, item.key, (mapping.codec.encode(item.value), item.version, item.expires_at)

        name = binding.named(f"find {self.name} in", scope)
        found = recorded_scan(name, encoded, _Found, low, high, limit=limit, keys=mapping.encrypt)
        async with aclosing(found):
            async for key, (value, version, expires_at) in found:
                yield Item(key, mapping.codec.read(value), version, expires_at)
