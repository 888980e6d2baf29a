"""The API of strong maps, which are typed, linearizable and versioned."""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator, Mapping
from contextlib import aclosing
from datetime import timedelta
from typing import TYPE_CHECKING, Any, TypeForm, overload

import msgspec

from ..codec import PLAIN_PAYLOADS, PayloadHook, type_name
from ..concurrency.background import YIELD_EVERY
from ..concurrency.synchronous import Synchronous, sync_types
from ..errors import CorruptData, InvalidArgument
from ..ports.guarantees import Consistency, Durability
from ..ports.store import Change, ChangeBatch, Entry
from ..ranges import in_seconds
from .binding import binding_of
from .deadlines import Ttl, deadline_of, expires_at
from .fencing import Fencing
from .values import Item, MapValues

_PAGE = 500


class MapChange[V](msgspec.Struct, frozen=True):
    """The new state of a key. If `deleted` is true, `value` is None and `version` is that of the deletion."""

    key: str
    value: V | None
    version: int
    deleted: bool = False


class StrongMap[V](MapValues[V], Synchronous):
    """A linearizable map from strings to values of one type, shared by all nodes.

    Declare it with `app.map(name, type)`, and use it from any code that runs on a node or inside
    `app.connect()`. Keys are non-empty strings of up to about 1,000 bytes. Every method may raise
    `Unavailable`, whose `outcome` says whether a write may have been applied.

    A `scan` of more than one page is not a single snapshot. A `watch` that falls behind yields the newest
    state of each key, and skips the states in between.
    """

    _description: str = "strong"
    """The map's consistency, as shown by `coterie maps list`."""

    def __init__(
        self,
        name: str,
        tp: TypeForm[V],
        *,
        durability: Durability = Durability.NONE,
        payload_hook: PayloadHook = PLAIN_PAYLOADS,
    ) -> None:
        """Only Coterie calls this constructor."""
        super().__init__(name, tp, payload_hook)
        self.consistency = Consistency.LINEARIZABLE
        """The map's consistency level."""
        self.durability = durability
        """What the engine's writes must survive."""

    if TYPE_CHECKING:

        @property
        def sync(self) -> sync_types.BlockingStrongMap[V]:
            """The same object for code that is not `async`. Its methods block."""
            ...

    def __repr__(self) -> str:
        return f"StrongMap({self.name!r}, {type_name(self.type)})"

    @overload
    async def get(self, key: str) -> V | None: ...
    @overload
    async def get(self, key: str, default: V) -> V: ...  # Lets a default of `[]` take the map's value type.
    @overload
    async def get[D](self, key: str, default: D) -> V | D: ...
    async def get(self, key: str, default: Any = None) -> Any:
        """Return the value of `key`, or `default` when it is absent."""
        entry = await binding_of(self).get(key)
        return default if entry is None else self._decode(entry)

    async def get_many(self, keys: Iterable[str], *, atomic: bool = False) -> dict[str, V]:
        """Return the values of the `keys` that exist, in the given order. Each read is linearizable.

        Args:
            keys: The keys to read.
            atomic: Whether all values come from one snapshot.

        Raises:
            TooLarge: `atomic` is set, and there are more than 128 keys.
        """
        if isinstance(keys, (str, bytes)) or not hasattr(keys, "__iter__"):
            raise InvalidArgument(
                f"get_many requires a list of keys, got {keys!r:.60}", hint="use get for one key"
            )
        entries = await binding_of(self).get_many(keys, atomic=atomic)
        return {key: self._decode(entry) for key, entry in entries.items()}

    async def get_item(self, key: str) -> Item[V] | None:
        """Return the value of `key` with its version and expiry time, or None when it is absent."""
        entry = await binding_of(self).get(key)
        if entry is None:
            return None
        return Item(key, self._decode(entry), entry.version, expires_at(entry))

    async def put(
        self,
        key: str,
        value: V,
        *,
        expect: int | None = None,
        fence: Fencing | None = None,
        ttl_s: Ttl | timedelta = None,
    ) -> int:
        """Write `value` under `key` and return its version.

        Fields that a later version of the application added to the entry are preserved if `expect` is given,
        or if this process has read the entry before. Otherwise the whole entry is replaced.

        Args:
            key: The key of the entry.
            value: A value of the map's type.
            expect: Write only if the entry has this version or, for 0, only if there is no entry.
            fence: Write only if this lease is still held.
            ttl_s: Seconds until the entry is deleted. With "keep", it expires when the previous value would
                have. By default it never expires, even if the previous value had a time to live.

        Raises:
            Conflict: The entry does not have the expected version.
            Fenced: The lease has ended.
        """
        return await binding_of(self).put(key, value, expect=expect, fence=fence, ttl_s=in_seconds(ttl_s))

    async def put_many(
        self,
        items: Mapping[str, V],
        *,
        atomic: bool = True,
        fence: Fencing | None = None,
        ttl_s: Ttl | timedelta = None,
    ) -> None:
        """Write all `items` or none. Raises `TooLarge` if they do not fit in one commit. See also `put`.

        Args:
            items: The values, by key. A commit holds 128 keys, including expiry timers.
            atomic: If False, any number of items is written in several commits. If one of those fails after
                others have succeeded, the error's outcome is `unknown`.
            fence: A lease. The write is refused once it has ended.
            ttl_s: Seconds after which the entries are deleted, as in `put`.
        """
        if not hasattr(items, "keys"):
            raise InvalidArgument(f"put_many requires a dict of values by key, got a {type(items).__name__}")
        await binding_of(self).put_many(dict(items), atomic=atomic, fence=fence, ttl_s=in_seconds(ttl_s))

    async def delete(self, key: str, *, expect: int | None = None, fence: Fencing | None = None) -> None:
        """Remove the entry of `key`, if there is one. `expect` and `fence` work as in `put`.

        Args:
            key: The key to remove.
            expect: Remove the entry only if it has this version.
            fence: A lease. The write is refused once it has ended.
        """
        await binding_of(self).delete(key, expect=expect, fence=fence)

    @overload
    async def update(
        self,
        key: str,
        fn: Callable[[V | None], V],
        *,
        fence: Fencing | None = None,
        ttl_s: float | timedelta | None = None,
    ) -> V: ...
    @overload
    async def update(
        self,
        key: str,
        fn: Callable[[V], V],
        *,
        default: V,
        fence: Fencing | None = None,
        ttl_s: float | timedelta | None = None,
    ) -> V: ...
    async def update(
        self,
        key: str,
        fn: Callable[[Any], V],
        *,
        default: V | None = None,
        fence: Fencing | None = None,
        ttl_s: float | timedelta | None = None,
    ) -> V:
        """Atomically replace the value of `key` with `fn(value)`, and return the new value.

        Args:
            key: The key of the entry.
            fn: Computes the new value. It may be called several times, so it must have no side effects. Its
                errors are passed on.
            default: What `fn` receives if the key is absent.
            fence: Write only if this lease is still held.
            ttl_s: A new time to live, in seconds. By default, the entry keeps its deadline.

        Raises:
            Conflict: Each of many attempts conflicted with another write.
            Fenced: The lease has ended.
        """

        def change(entry: Entry | None) -> V:
            return fn(default if entry is None else self._decode(entry))

        return await binding_of(self).update(key, change, fence=fence, ttl_s=in_seconds(ttl_s))

    async def scan(self, prefix: str = "", *, limit: int | None = None) -> AsyncGenerator[Item[V]]:
        """Iterate over the entries whose keys start with `prefix`, in key order.

        Every entry that exists throughout the scan is yielded exactly once. Entries that are written or
        deleted during the scan may or may not be yielded. If one is not of the map's type, the scan yields
        the others, and then raises `CorruptData`.

        Args:
            prefix: Only keys that start with this.
            limit: The most entries to yield. None means all.
        """
        binding = binding_of(self)
        start = binding.locate_prefix(prefix)
        skipped = len(binding.prefix)
        left = limit
        after = ""
        unreadable = deque[CorruptData](maxlen=1)
        observed = binding.operations.observed("scan")
        with binding.operations.begin("scan", self.name, (prefix, limit)) as operation:
            while left is None or left > 0:
                entries, after = await binding.page(start, after, _PAGE if left is None else min(_PAGE, left))
                for entry, value in self._readable(entries, unreadable.append):
                    item = Item(entry.key[skipped:], value, entry.version, expires_at(entry))
                    if observed:
                        operation.progress(Item(item.key, value, entry.version))
                    yield item
                    left = None if left is None else left - 1
                if not after:
                    break
            if unreadable:
                raise unreadable[0]

    async def watch(self, prefix: str = "", *, initial: bool = True) -> AsyncGenerator[MapChange[V]]:
        """Yield each change to the keys that start with `prefix`, beginning with the existing entries.

        The newest state of a key is never missed. The generator never finishes: to stop, leave the loop or
        close the generator.

        Args:
            prefix: Only keys that start with this.
            initial: Whether to yield the existing entries first.
        """
        binding = binding_of(self)
        start = binding.locate_prefix(prefix)
        skipped = len(binding.prefix)
        known: dict[str, int] = {}
        first = True
        async with aclosing(binding.store.watch(start)) as batches:
            async for batch in batches:
                for count, change in enumerate(_with_deletions(batch, known), 1):
                    if count % YIELD_EVERY == 0:
                        await asyncio.sleep(0)
                    if not _is_new_state(change, known):
                        continue
                    if binding.expiry and deadline_of(Entry(change.key, change.value or b"", change.version)):
                        binding.expiry.start_sweeping()
                    if initial or not first:
                        for seen in self._map_changes(change, change.key[skipped:]):
                            yield seen
                first = False

    def _map_changes(self, change: Change, key: str) -> Iterator[MapChange[V]]:
        """Convert a Store change to a `MapChange`. Yield nothing if the value cannot be decoded."""
        if change.value is None:
            yield MapChange(key, None, change.version, deleted=True)
        else:
            for entry, value in self._readable([Entry(change.key, change.value, change.version)]):
                yield MapChange(key, value, entry.version)


def _with_deletions(batch: ChangeBatch, known: Iterable[str]) -> Iterator[Change]:
    """Yield the changes in `batch`. For a snapshot, also yield a deletion for each missing `known` key."""
    missing = dict.fromkeys(known) if batch.snapshot else {}
    for change in batch.changes:
        missing.pop(change.key, None)
        yield change
    yield from (Change(key, None, batch.revision) for key in missing)


def _is_new_state(change: Change, known: dict[str, int]) -> bool:
    """Return whether `change` differs from the state of its key in `known`, and update `known`.

    Comparing versions is not enough, because an engine that was restored from a backup reuses versions.
    """
    if change.value is None:
        return known.pop(change.key, None) is not None
    before = known.get(change.key)
    known[change.key] = hash((change.version, change.value))
    return before != known[change.key]
