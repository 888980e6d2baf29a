"""Local caches of strong maps, with bounded staleness.

A watch evicts an entry as soon as it changes. But a silent watch looks the same as one that is cut off, so
the bound does not depend on it: a read from the Store is used only for `max_staleness_s` after it began.
"""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass, field
from functools import partial
from typing import Annotated, Any, Generic, TypeVar, overload

from ...kernel.executions import recorded
from ...kernel.reading import follow
from ...kernel.synchronous import Presence, Synchronous
from ...ports.context import current
from ...ports.ranges import Count, Range, check_fields
from ...ports.store import Batch, Entry
from .binding import MapBinding, binding_of
from .catalog import Catalog
from .values import MapValues

__all__ = ["MapCache"]

V = TypeVar("V")
D = TypeVar("D")


@dataclass(frozen=True)
class MapCache(Synchronous, Generic[V]):
    """Answers reads of a map from the memory of each process. Declared with `StrongMap.cache`.

    Caches with the same settings share their contents.

    Not promised: that a process sees its own write at once, or that two keys are from the same moment.
    """

    mapping: MapValues[V]
    max_staleness_s: Annotated[float, Range(above=0)]
    max_entries: Count
    max_bytes: Count
    watch: bool
    presence: Presence = field(default=Synchronous.presence, repr=False, compare=False)

    def __post_init__(self) -> None:
        check_fields(self)

    @overload
    async def get(self, key: str) -> V | None: ...
    @overload
    async def get(self, key: str, default: V) -> V: ...
    @overload
    async def get(self, key: str, default: D) -> V | D: ...
    async def get(self, key: str, default: Any = None) -> Any:
        """Return what `key` held at most `max_staleness_s` before this call, or `default` if it was absent.

        Raises `Unavailable` if the cache has nothing that recent and the Store does not answer.
        """
        binding = binding_of(self.mapping)
        stored = binding.locate(key)
        read = partial(self._contents(binding).get, stored)
        entry = await recorded(binding.named("get", stored), read, Entry | None)
        return default if entry is None else self.mapping.decode(entry)  # A copy that the caller may change.

    def _contents(self, binding: MapBinding[V]) -> _Contents:
        """Return what this process has cached. The first use makes it, and starts the watch."""
        catalog = current().bindings[Catalog]
        bindings = catalog.runtime.bindings  # The node's own: the code of a test runs with a copy.
        if (contents := bindings.get((_Contents, self))) is None:
            contents = bindings[_Contents, self] = _Contents(catalog, binding, self)
            if self.watch:
                if (watch := bindings.get((_Watch, self.mapping))) is None:
                    watch = bindings[_Watch, self.mapping] = _Watch(catalog, binding)
                watch.caches.append(contents)
        return contents


@dataclass(slots=True, eq=False)
class _Slot:
    valid_until: float
    loaded: bool = False
    entry: Entry | None = None
    size: int = 0


class _Contents:
    """What one process has cached. The least recently used entry is the first."""

    def __init__(self, catalog: Catalog, binding: MapBinding[Any], cache: MapCache[Any]) -> None:
        self._upkeep = catalog.upkeep
        self._store = catalog.store
        self._binding = binding
        self._cache = cache
        self._time = catalog.runtime.ports.clock.boottime
        self._slots: OrderedDict[str, _Slot] = OrderedDict()
        self._bytes = 0
        self._hit, self._miss = (cache.mapping.name, "cache_hit"), (cache.mapping.name, "cache_miss")

    async def get(self, stored: str) -> Entry | None:
        slot, now = self._slots.get(stored), self._time()
        if slot is None or now >= slot.valid_until:
            self._evict(stored)
            slot = self._slots[stored] = _Slot(now + self._cache.max_staleness_s)
            self._shrink()
        elif slot.loaded:
            self._slots.move_to_end(stored)
            self._upkeep.counts[self._hit] += 1
            return slot.entry
        self._upkeep.counts[self._miss] += 1
        return await self._upkeep.shared(slot, partial(self._load, stored, slot))

    async def _load(self, stored: str, slot: _Slot) -> Entry | None:
        entry = await self._binding.unexpired(await self._store.get(stored))
        if self._binding.expiry is not None:
            expires_at = self._time() + await self._binding.expiry.remaining_s(entry)
            slot.valid_until = min(slot.valid_until, expires_at)
        if self._slots.get(stored) is slot:
            slot.loaded, slot.entry, slot.size = True, entry, len(stored) + (len(entry.value) if entry else 0)
            self._bytes += slot.size
            self._shrink()
        return entry

    def _shrink(self) -> None:
        while len(self._slots) > self._cache.max_entries or self._bytes > self._cache.max_bytes:
            self._evict(next(iter(self._slots)))

    def _evict(self, stored: str) -> None:
        if (slot := self._slots.pop(stored, None)) is not None:
            self._bytes -= slot.size

    def invalidate(self, batch: Batch) -> None:
        # Values count too: an engine that was restored from a backup gives versions out again.
        states = {
            each.key: None if each.value is None else (each.version, each.value)
            for each in batch.changes
            if each.key in self._slots
        }
        for stored in list(self._slots) if batch.snapshot else states:
            slot = self._slots[stored]
            held = None if slot.entry is None else (slot.entry.version, slot.entry.value)
            if not slot.loaded or held != states.get(stored):
                self._evict(stored)


class _Watch:
    """The watch that all caches of a map share."""

    def __init__(self, catalog: Catalog, binding: MapBinding[Any]) -> None:
        self.caches: list[_Contents] = []
        following = partial(follow, catalog.store, binding.prefix, self._apply)
        catalog.upkeep.spawn(f"refreshing the cache of the map {binding.values.name!r}", following)

    def _apply(self, batch: Batch) -> None:
        for cache in self.caches:
            cache.invalidate(batch)
