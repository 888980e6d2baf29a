"""Strong maps: typed, linearizable, versioned."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator, Mapping
from contextlib import aclosing
from typing import TYPE_CHECKING, Any, Generic, TypeVar, overload

import msgspec

from ...errors import InvalidArgument
from ...kernel.synchronous import Synchronous, forms
from ...ports.background import AT_ONCE
from ...ports.codec import PLAIN_PAYLOADS, PayloadHook, type_name
from ...ports.guarantees import Consistency, Durability
from ...ports.store import Change, ChangeBatch, Entry
from .binding import binding_of
from .deadlines import Ttl, deadline_of, expires_at
from .fencing import Fencing
from .values import Item, MapValues

__all__ = ["MapChange", "StrongMap"]

V = TypeVar("V")
D = TypeVar("D")

_PAGE = 500


class MapChange(msgspec.Struct, Generic[V], frozen=True):
    """A key's new state; when it is `deleted`, `value` is None and `version` that of the deletion."""

    key: str
    value: V | None
    version: int
    deleted: bool = False


class StrongMap(MapValues[V], Synchronous):
    """A map from text to values of one type, shared by all nodes, linearizable.

    Declared with `app.map(name, type)` and used from any code that runs on a node or within
    `app.connect()`. Keys are non-empty text of up to about 1,000 bytes. Every method may raise
    `Unavailable`: its `outcome` says whether a write may have been applied.

    Not promised: a `scan` of more than one page is not one snapshot, and `watch` shows the newest
    state of each key, not each state in between, when the watcher falls behind.
    """

    description: str = "strong"
    """What `coterie maps list` calls its consistency."""

    def __init__(
        self,
        name: str,
        tp: type[V],
        *,
        durability: Durability = Durability.NONE,
        payload_hook: PayloadHook = PLAIN_PAYLOADS,
    ) -> None:
        super().__init__(name, tp, payload_hook)
        self.consistency = Consistency.LINEARIZABLE
        self.durability = durability

    if TYPE_CHECKING:

        @property
        def sync(self) -> forms.BlockingStrongMap[V]: ...

    def __repr__(self) -> str:
        return f"StrongMap({self.name!r}, {type_name(self.type)})"

    @overload
    async def get(self, key: str) -> V | None: ...
    @overload
    async def get(self, key: str, default: V) -> V: ...  # So that `[]` is of the map's type.
    @overload
    async def get(self, key: str, default: D) -> V | D: ...
    async def get(self, key: str, default: Any = None) -> Any:
        """Return the value of `key`, or `default` when it is absent."""
        entry = await binding_of(self).get(key)
        return default if entry is None else self.decode(entry)

    async def get_many(self, keys: Iterable[str], *, atomic: bool = False) -> dict[str, V]:
        """Return the values of the `keys` that exist, in the given order. Each read is linearizable.

        With `atomic`, all values are from the same moment. Then more than 128 keys raise `TooLarge`.
        """
        if isinstance(keys, str | bytes) or not hasattr(keys, "__iter__"):
            raise InvalidArgument(
                f"get_many takes a list of keys, not {keys!r:.60}", hint="use get for one key"
            )
        entries = await binding_of(self).get_many(keys, atomic=atomic)
        return {key: self.decode(entry) for key, entry in entries.items()}

    async def get_item(self, key: str) -> Item[V] | None:
        """Return the value of `key` with its version and when it expires, or None when it is absent."""
        entry = await binding_of(self).get(key)
        return None if entry is None else Item(key, self.decode(entry), entry.version, expires_at(entry))

    async def put(
        self,
        key: str,
        value: V,
        *,
        expect: int | None = None,
        fence: Fencing | None = None,
        ttl_s: Ttl = None,
    ) -> int:
        """Write `value` under `key` and return its version.

        With `expect`, only if the entry's version is that one, or, with `expect=0`, if there is no
        entry; otherwise raises `Conflict`. With `fence`, a lease, only if that lease is still held; otherwise
        raises `Fenced`. With `ttl_s`, the entry is deleted after so many seconds. Without, it stays, even if
        the value that it replaces had a time to live. With `ttl_s="keep"`, it expires when that value would
        have.

        The fields that a later version of the program has added to the entry are kept with `expect`, and
        also if this process has read the entry before. Otherwise the whole entry is replaced.
        """
        return await binding_of(self).put(key, value, expect=expect, fence=fence, ttl_s=ttl_s)

    async def put_many(
        self,
        items: Mapping[str, V],
        *,
        atomic: bool = True,
        fence: Fencing | None = None,
        ttl_s: Ttl = None,
    ) -> None:
        """Write all `items` or none. Raises `TooLarge` if they do not fit one commit, otherwise as `put`.

        A commit holds 128 keys, including expiry timers. `atomic=False` writes any number of
        items in several commits. If one of these fails after others, the error's outcome is `unknown`.
        """
        if not hasattr(items, "keys"):
            raise InvalidArgument(f"put_many takes a dict of values by key, not a {type(items).__name__}")
        await binding_of(self).put_many(dict(items), atomic=atomic, fence=fence, ttl_s=ttl_s)

    async def delete(self, key: str, *, expect: int | None = None, fence: Fencing | None = None) -> None:
        """Remove the entry of `key`, if there is one. With `expect` and `fence`, as `put`."""
        await binding_of(self).delete(key, expect=expect, fence=fence)

    @overload
    async def update(
        self,
        key: str,
        fn: Callable[[V | None], V],
        *,
        fence: Fencing | None = None,
        ttl_s: float | None = None,
    ) -> V: ...
    @overload
    async def update(
        self,
        key: str,
        fn: Callable[[V], V],
        *,
        default: V,
        fence: Fencing | None = None,
        ttl_s: float | None = None,
    ) -> V: ...
    async def update(
        self,
        key: str,
        fn: Callable[[Any], V],
        *,
        default: V | None = None,
        fence: Fencing | None = None,
        ttl_s: float | None = None,
    ) -> V:
        """Replace the value of `key` by `fn(value)`, atomically, and return the new one.

        `fn` gets `default` when the key is absent. It may be called several times, so it must have no
        other effect. Raises `Conflict` when it loses every race of many, `Fenced` as `put` does, and
        whatever `fn` raises. `ttl_s` sets a new time to live. Without it, the entry keeps its deadline.
        """

        def change(entry: Entry | None) -> V:
            return fn(default if entry is None else self.decode(entry))

        return await binding_of(self).update(key, change, fence=fence, ttl_s=ttl_s)

    async def scan(self, prefix: str = "", *, limit: int | None = None) -> AsyncGenerator[Item[V], None]:
        """Iterate over the entries whose keys start with `prefix`, in the order of their keys.

        Entries that are there throughout the scan are all seen, each once. Those written or deleted
        meanwhile may or may not be.
        """
        binding = binding_of(self)
        start, skipped = binding.locate_prefix(prefix), len(binding.prefix)
        left, after = limit, ""
        observed = binding.operations.observed("scan")
        with binding.operations.begin("scan", self.name, (prefix, limit)) as operation:
            while left is None or left > 0:
                entries, after = await binding.page(start, after, _PAGE if left is None else min(_PAGE, left))
                for entry, value in self.readable(entries):
                    item = Item(entry.key[skipped:], value, entry.version, expires_at(entry))
                    if observed:
                        operation.progress(Item(item.key, value, entry.version))
                    yield item
                    left = None if left is None else left - 1
                if not after:
                    return

    async def watch(self, prefix: str = "", *, initial: bool = True) -> AsyncGenerator[MapChange[V], None]:
        """Yield each change of the keys that start with `prefix`, beginning with the entries that exist.

        `initial=False` leaves those out. No key's newest state is missed. Endless: leave the loop, or close
        the generator, to stop.
        """
        binding = binding_of(self)
        start, skipped = binding.locate_prefix(prefix), len(binding.prefix)
        known: dict[str, int] = {}
        first = True
        async with aclosing(binding.store.watch(start)) as batches:
            async for batch in batches:
                for count, change in enumerate(_with_deletions(batch, known), 1):
                    if count % AT_ONCE == 0:
                        await asyncio.sleep(0)
                    if not _is_news(change, known):
                        continue
                    if binding.expiry and deadline_of(Entry(change.key, change.value or b"", change.version)):
                        binding.expiry.start_sweeping()
                    if initial or not first:
                        for seen in self._map_changes(change, change.key[skipped:]):
                            yield seen
                first = False

    def _map_changes(self, change: Change, key: str) -> Iterator[MapChange[V]]:
        """Yield a change of the Store as one of the map, unless its value cannot be read."""
        if change.value is None:
            yield MapChange(key, None, change.version, deleted=True)
        else:
            for entry, value in self.readable([Entry(change.key, change.value, change.version)]):
                yield MapChange(key, value, entry.version)


def _with_deletions(batch: ChangeBatch, known: Iterable[str]) -> Iterator[Change]:
    """Yield the changes of `batch`. If it is a snapshot, the `known` keys that it lacks were deleted."""
    missing = dict.fromkeys(known) if batch.snapshot else {}
    for change in batch.changes:
        missing.pop(change.key, None)
        yield change
    yield from (Change(key, None, batch.revision) for key in missing)


def _is_news(change: Change, known: dict[str, int]) -> bool:
    """Return whether `change` differs from what is `known` of its key, and remember it.

    The version alone does not tell: once an engine is restored from a backup, it gives versions out again.
    """
    if change.value is None:
        return known.pop(change.key, None) is not None
    before, known[change.key] = known.get(change.key), hash((change.version, change.value))
    return before != known[change.key]
