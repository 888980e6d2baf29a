"""`Catalog`: puts together the strong maps of one process, with their indexes and their expiry."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, TypeVar

from ...errors import NotRunning, Unavailable
from ...kernel import Runtime
from ...ports.store import Commit, Store
from .binding import MapBinding
from .expiry import Expiry
from .foreign_indexes import CLAIM_TERMS, ForeignIndexes
from .index_binding import IndexBinding
from .index_records import IndexDefinition, IndexRecords
from .layout import CODE, UNIQUE, Layout, entries_prefix, maps_prefix
from .lines import Lines
from .observed import ObservedStore
from .upkeep import Upkeep
from .values import MapValues

__all__ = ["Catalog"]

V = TypeVar("V")

_PROBE_S = 300.0


class Catalog:
    """The strong maps of one process. `maps` has those that the app declares, each with its indexes."""

    def __init__(
        self, runtime: Runtime, maps: Mapping[MapValues[Any], Collection[IndexDefinition[Any]]]
    ) -> None:
        app, ports, operations = runtime.app.name, runtime.ports, runtime.operations
        self.runtime = runtime
        self.upkeep: Upkeep = Upkeep(runtime)
        self.store: Layout = Layout(
            app, ports.store, ports.clock, ports.entropy, ForeignIndexes(runtime, maps)
        )
        self.observed: Store = self.store
        """The same Store, for what the program itself reads and writes: observers see that."""
        if operations.observed("read") or operations.observed("commit"):
            self.observed = ObservedStore(self.store, maps_prefix(app), operations)
        self.lines: Lines = Lines(runtime, self.observed)
        self.indexes: dict[str, IndexBinding] = {}
        """By their paths."""
        self._records: list[IndexRecords] = []
        self._expiries = [self.bind(mapping, indexes) for mapping, indexes in maps.items()]
        unique = [path + UNIQUE for path, index in self.indexes.items() if index.definition.unique]
        codes = [path + CODE + index.definition.code for path, index in self.indexes.items()]
        runtime.indexes = (*self.indexes, *unique, *codes)
        if unique:
            CLAIM_TERMS.answer(runtime, self._claim_terms)

    def bind(self, mapping: MapValues[V], definitions: Collection[IndexDefinition[V]] = ()) -> Expiry:
        """Make the handle of a map work in this process, and return what expires its entries."""
        runtime, store, upkeep = self.runtime, self.store, self.upkeep
        records = [IndexRecords(upkeep, store, each, of=len(definitions)) for each in definitions]
        self._records += records
        expiry = Expiry(upkeep, store, mapping.name, records)
        indexes = [IndexBinding(upkeep, store, self.observed, each, expiry) for each in records]
        self.indexes |= {each.definition.path: each for each in indexes}
        root = entries_prefix(runtime.app.name, mapping.name)
        runtime.bindings[MapBinding, mapping] = MapBinding(
            mapping,
            self.observed,
            root,
            runtime.ports.entropy,
            runtime.operations,
            expiry,
            indexes,
            self.lines,
        )
        return expiry

    def index(self, definition: IndexDefinition[Any]) -> IndexBinding:
        """Return an index as this process has it."""
        if definition.path not in self.indexes:
            raise NotRunning(
                f"{definition!r} was declared too late", hint="declare it before the node starts"
            )
        return self.indexes[definition.path]

    async def _claim_terms(self, question: tuple[str, Commit]) -> Commit | str:
        path, writes = question
        return await self.upkeep.shared(object(), partial(self.indexes[path].amendment, writes))

    async def run(self) -> None:
        """Start what a node does by itself."""
        for index in self.indexes.values():
            await self.runtime.with_engine(index.begin)
        if self._expiries:
            self.upkeep.spawn("looking for entries that expire", self._probe)

    async def _probe(self) -> None:
        """Find expiring entries and stale index records that no living process knows of."""
        while True:
            await asyncio.sleep(_PROBE_S)
            for records in self._records:
                records.start_tidying()
            for expiry in self._expiries:
                with suppress(Unavailable):
                    await expiry.probe()
