"""Strong maps: typed, linearizable, versioned."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import aclosing, suppress
from functools import partial
from operator import methodcaller
from typing import TYPE_CHECKING, Any, Generic, Literal, TypeVar, overload

import msgspec

from ...errors import AlreadyExists, Conflict, CoterieError, Fenced, InvalidArgument
from ...kernel import Attempts, Operations, current_step
from ...kernel.tenancy import tenant_prefix
from ...ports.codec import UNENCODABLE, type_name
from ...ports.codec.encryption import EncryptionKeys
from ...ports.context import CURRENT, bound, current, note_failure
from ...ports.entropy import Entropy
from ...ports.guarantees import Consistency, Durability
from ...ports.store import ABSENT, Batch, Change, Check, Commit, Entry, Put, Store, version_of
from .catalog import Catalog
from .deadlines import MARKER, check_ttl, deadline_of
from .fencing import Fencing, all_of, commit_fenced, commit_step
from .values import Item, MapValues

if TYPE_CHECKING:
    from .caches import MapCache
    from .indexes import Index

__all__ = ["Item", "MapBinding", "MapChange", "StrongMap"]

V = TypeVar("V")
D = TypeVar("D")
K = TypeVar("K")

_PAGE = 500


class MapChange(msgspec.Struct, Generic[V], frozen=True):
    """A key's new state; when it is `deleted`, `value` is None and `version` that of the deletion."""

    key: str
    value: V | None
    version: int
    deleted: bool = False


class MapBinding(msgspec.Struct, frozen=True, kw_only=True):
    """Where a node keeps the entries of a map."""

    store: Store
    prefix: str
    """What the keys of this map begin with in the store."""
    entropy: Entropy
    operations: Operations = msgspec.field(default_factory=Operations)
    indexed: bool = False
    """Whether writes have to maintain indexes. An edge node leaves that to the centre."""
    expiring: Container[object] = ()
    """The maps in which this process has come across a time to live."""


class StrongMap(MapValues[V]):
    """A map from text to values of one type, shared by all nodes, linearizable.

    Declared with `app.map(name, type)` and used from any code that runs on a node or within
    `app.connect()`. Keys are non-empty text of up to about 1,000 bytes. Every method may raise
    `Unavailable`: its `outcome` says whether a write may have been applied.

    Not promised: a `scan` of more than one page is not one snapshot, and `watch` shows the newest
    state of each key, not each state in between, when the watcher falls behind.
    """

    def __init__(
        self,
        name: str,
        tp: type[V],
        *,
        durability: Durability = Durability.NONE,
        encrypt: EncryptionKeys | None = None,
        per_tenant: bool = False,
    ) -> None:
        super().__init__(name, tp, encrypt, per_tenant=per_tenant)
        self.indexes: dict[str, Index[Any, V]] = {}
        self.consistency = Consistency.LINEARIZABLE
        self.durability = durability
        self._encode = self.codec.encode
        self._validate = self.codec.validate
        # The type alone shows that these are valid. Asking msgspec costs more than the rest of a put.
        self._plain = tp if tp in (bytes, str, bool) else None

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
        binding = self._binding()
        if type(key) is not str or not key or binding.operations.has_rules:
            self.locate(key)
        entry = await binding.store.get(binding.prefix + key)
        if entry is not None and entry.value and entry.value[0] == MARKER:
            entry = await self.unexpired(entry)
        return default if entry is None else self.decode(entry)

    async def get_many(self, keys: Iterable[str], *, atomic: bool = False) -> dict[str, V]:
        """Return the values of the `keys` that exist, in the given order. Each read is linearizable.

        With `atomic`, all values are from the same moment. Then more than 128 keys raise `TooLarge`.
        """
        from .writes import get_many

        return await get_many(self, keys, atomic=atomic)

    async def get_item(self, key: str) -> Item[V] | None:
        """Return the value of `key` with its version, or None when it is absent."""
        binding, stored = self.locate(key)
        entry = await binding.store.get(stored)
        if entry is not None and entry.value and entry.value[0] == MARKER:
            entry = await self.unexpired(entry)
        return None if entry is None else Item(key, self.decode(entry), entry.version)

    async def put(
        self,
        key: str,
        value: V,
        *,
        expect: int | None = None,
        fence: Fencing | None = None,
        ttl_s: float | None = None,
    ) -> int:
        """Write `value` under `key` and return its version.

        With `expect`, only if the entry's version is that one, or, with `expect=0`, if there is no
        entry; otherwise raises `Conflict`. With `fence`, a lease, only if that lease is still held and no
        later holder has written; otherwise raises `Fenced`. Raises `AlreadyExists` if a unique index refuses
        the value. With `ttl_s`, the entry is deleted after so many seconds. Without, it stays, even if the
        value that it replaces had a time to live.

        The fields that a later version of the program has added to the entry are kept with `expect`, and
        also if this process has read the entry before. Otherwise the whole entry is replaced.
        """
        # A put is so quick that each function call shows. So what most of them do not need is left out here.
        binding = self._binding()
        stored = binding.prefix + key if type(key) is str and key else self.locate(key)[1]
        if binding.indexed or (
            stored in self._unknown.places if expect is None else ttl_s or self in binding.expiring
        ):  # These writes have to read the entry first.
            from .writes import write

            change = methodcaller("put", self, key, value, ttl_s=ttl_s)
            return await write(self, "put", key, change, expect=expect, fence=fence)
        if binding.operations.has_rules:
            binding.operations.authorize("write", self.name, key)
        checked = value if type(value) is self._plain else self._validate(value)
        try:
            written = self._encode(checked)
        except UNENCODABLE as error:
            raise self._unencodable(error) from error
        if expect and self._has_objects:
            former = await binding.store.get(stored)
            if former is not None and former.version == expect:  # Otherwise the commit fails.
                written = self._unknown.keep(self.opened(former), written)
        puts: tuple[Put, ...] = (Put(stored, self._guard(stored, written) if self._guarded else written),)
        if ttl_s is not None:
            check_ttl(ttl_s)
            puts = await self._catalog().expiry(self).with_timer(stored, puts[0].value, ttl_s)
        commit = Commit(puts) if expect is None else Commit(puts, (), (Check(stored, expect),))
        try:
            if expect == 0 or fence is not None or CURRENT.get().execution is not None:
                cleared = partial(self._has_expired, stored) if expect == 0 else None
                return await commit_step(binding.store, commit, fence, f"put {self.name}/{key}", cleared)
            version = await binding.store.commit(commit)
        except (Fenced, AlreadyExists):
            raise
        except Conflict as error:
            raise self._conflict(error, key, expect or 0) from error
        except BaseException as error:
            note_failure(error)
            raise
        CURRENT.get().acted = True
        return version

    async def put_many(
        self,
        items: Mapping[str, V],
        *,
        atomic: bool = True,
        fence: Fencing | None = None,
        ttl_s: float | None = None,
    ) -> None:
        """Write all `items` or none. Raises `TooLarge` if they do not fit one commit, otherwise as `put`.

        A commit holds 128 keys, including timers and index records. `atomic=False` writes any number of
        items in several commits. If one of these fails after others, the error's outcome is `unknown`.
        """
        from .writes import put_many

        await put_many(self, items, ttl_s, fence, atomic=atomic)

    async def delete(self, key: str, *, expect: int | None = None, fence: Fencing | None = None) -> None:
        """Remove the entry of `key`, if there is one. With `expect` and `fence`, as `put`."""
        binding, stored = self.locate(key, "write")
        if binding.indexed or (expect is not None and self in binding.expiring):
            from .writes import write

            await write(self, "delete", key, methodcaller("delete", self, key), expect=expect, fence=fence)
            return
        commit = Commit((), (stored,), () if expect is None else (Check(stored, expect),))
        try:
            await commit_step(binding.store, commit, fence, f"delete {self.name}/{key}")
        except (Fenced, AlreadyExists):
            raise
        except Conflict as error:
            raise self._conflict(error, key, expect or 0) from error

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
        binding, stored = self.locate(key)  # `fn` sees the value, so an update also needs permission to read.
        step = None if CURRENT.get().execution is None else await current_step(f"update {self.name}/{key}")
        if step is not None and step.result is not None:
            return self.decode(Entry(stored, step.result, step.version))

        def change(entry: Entry | None) -> V:
            return fn(default if entry is None else self.decode(entry))

        if binding.operations.has_rules:
            binding.operations.authorize("write", self.name, key)
        plain = ttl_s is None and not binding.indexed
        if step is not None:
            fence = all_of((fence, step.owner))
        async for _ in Attempts(binding.entropy):
            if not plain or deadline_of(entry := await binding.store.get(stored)):
                from .writes import update

                return await update(self, key, change, ttl_s=ttl_s, step=step, fence=fence)
            value = change(entry)
            put, check = Put(stored, self.encode(value, entry, stored)), Check(stored, version_of(entry))
            commit = Commit((put,), (), (check,))
            if step is not None:
                commit = await step.add_to(commit, put.value)
            try:
                await commit_fenced(binding.store, commit, fence)
            except (Fenced, AlreadyExists):
                raise
            except Conflict:
                continue
            return value
        raise Conflict(
            f"{self.name}[{key!r}] changed during each of {Attempts.MOST} attempts to update it",
            hint="spread the writes over several keys",
        )

    async def scan(self, prefix: str = "", *, limit: int | None = None) -> AsyncGenerator[Item[V], None]:
        """Iterate over the entries whose keys start with `prefix`, in the order of their keys.

        Entries that are there throughout the scan are all seen, each once. Those written or deleted
        meanwhile may or may not be.
        """
        binding, _ = self.locate_prefix(prefix)
        left, skipped = limit, len(binding.prefix)
        after = ""
        observed = binding.operations.observed("scan")
        owner = tenant_prefix(self) if self.per_tenant else ""  # Observers see keys as they are stored.
        with binding.operations.begin("scan", self.name, (owner + prefix, limit)) as operation:
            while left is None or left > 0:
                page = await binding.store.scan(
                    binding.prefix + prefix, after=after, limit=_PAGE if left is None else min(_PAGE, left)
                )
                for entry, value in self.readable(await self.all_unexpired(page.entries)):
                    item = Item(entry.key[skipped:], value, entry.version)
                    if observed:
                        operation.progress(Item(owner + item.key, value, entry.version))
                    yield item
                    left = None if left is None else left - 1
                if not page.more:
                    return
                after = page.entries[-1].key

    async def watch(self, prefix: str = "", *, initial: bool = True) -> AsyncGenerator[MapChange[V], None]:
        """Yield each change of the keys that start with `prefix`, beginning with the entries that exist.

        `initial=False` leaves those out. No key's newest state is missed. Endless: leave the loop, or close
        the generator, to stop.
        """
        binding, _ = self.locate_prefix(prefix)
        known: dict[str, int] = {}
        first, bindings = True, current().bindings
        async with aclosing(binding.store.watch(binding.prefix + prefix)) as batches:
            async for batch in batches:
                for change in _new_changes(batch, known):
                    if change.value and deadline_of(Entry(change.key, change.value, change.version)):
                        bindings[Catalog].expiry(self).start_sweeping()
                    if initial or not first:
                        for seen in self._map_changes(change, change.key[len(binding.prefix) :]):
                            yield seen
                first = False

    def index(
        self, name: str, term: Callable[[V], K | None], *, unique: bool = False, version: int = 1
    ) -> Index[K, V]:
        """Declare a secondary index, which every write keeps up to date in the same commit.

        `term(value)` returns text, bytes, a number, a date, a UUID, an enum or a tuple of these, or None to
        leave the entry out. It must depend only on the value. Raise `version` when you change what it
        returns. With `unique`, a write raises `AlreadyExists` if another entry has the same term.
        """
        from .indexes import Index

        return Index(self, name, term, multi=False, unique=unique, version=version)

    def multi_index(
        self, name: str, terms: Callable[[V], Iterable[K]], *, unique: bool = False, version: int = 1
    ) -> Index[K, V]:
        """Declare an index in which an entry has any number of terms, such as tags. Otherwise as `index`."""
        from .indexes import Index

        return Index(self, name, terms, multi=True, unique=unique, version=version)

    def cache(
        self,
        *,
        max_staleness_s: float,
        max_entries: int = 10_000,
        max_bytes: int = 64 * 1024 * 1024,
        watch: bool = True,
    ) -> MapCache[V]:
        """Declare a cache in each process, whose answers are never more than `max_staleness_s` out of date.

        A watch usually refreshes it much sooner. The watch begins by reading the whole map, so use
        `watch=False` for a map that does not fit in memory.
        """
        from .caches import MapCache

        return MapCache(self, max_staleness_s, max_entries, max_bytes, watch=watch)

    def _catalog(self) -> Catalog:
        return current().bindings[Catalog]

    def _map_changes(self, change: Change, key: str) -> Iterator[MapChange[V]]:
        """Yield a change of the Store as one of the map, unless its value cannot be read."""
        if change.value is None:
            yield MapChange(key, None, change.version, deleted=True)
        else:
            for entry, value in self.readable([Entry(change.key, change.value, change.version)]):
                yield MapChange(key, value, entry.version)

    def _binding(self) -> MapBinding:
        binding = bound(MapBinding, self)
        if self.per_tenant:
            return msgspec.structs.replace(binding, prefix=binding.prefix + tenant_prefix(self))
        return binding

    async def _has_expired(self, stored: str) -> bool:
        """Delete the entry if it has expired, and return whether it had. If in doubt, return false."""
        with suppress(CoterieError):
            entry = await self._binding().store.get(stored)
            return entry is not None and await self.unexpired(entry) is None
        return False

    def _conflict(self, error: Conflict, key: str, expect: int) -> Conflict:
        return type(error)(
            f"{self.name}[{key!r}] is not at version {expect}" if expect else f"{self.name}[{key!r}] exists",
            hint="read it again and decide again, or use update(key, fn)",
        )

    # Transactions use these as well.

    async def unexpired(self, entry: Entry | None) -> Entry | None:
        """Return `entry` unless it has expired. Otherwise delete it, and return what is there now."""
        if not deadline_of(entry):
            return entry
        return await self._catalog().expiry(self).unexpired(entry)

    async def all_unexpired(self, entries: Sequence[Entry]) -> list[Entry]:
        """Apply `unexpired` to a page of entries, and return those that remain."""
        for entry in entries:
            if entry.value and entry.value[0] == MARKER and deadline_of(entry):
                return await self._catalog().expiry(self).all_unexpired(entries)
        return list(entries)

    def locate(self, key: str, action: Literal["read", "write"] = "read") -> tuple[MapBinding, str]:
        """Return where the running node keeps this map, and the key in the store that stands for `key`.

        Raises `PermissionDenied` if the map's rule forbids the `action`.
        """
        # The store refuses an empty key too, but it would get this one with the prefix of the map.
        given: object = key
        if not isinstance(given, str) or not given:
            raise InvalidArgument(f"a key of the map {self.name!r} must be a non-empty str, not {key!r}")
        binding = self._binding()
        if binding.operations.has_rules:
            binding.operations.authorize(action, self.name, key)
        return binding, binding.prefix + key

    def locate_prefix(self, prefix: str) -> tuple[MapBinding, str]:
        """Return the same for the keys that start with `prefix`, which may be empty."""
        binding = self._binding()
        binding.operations.authorize("read", self.name, "", lambda: {"prefix": prefix})
        return binding, binding.prefix + prefix


def _new_changes(batch: Batch, known: dict[str, int]) -> Iterator[Change]:
    """Yield the changes of `batch` that are newer than `known` (versions by key), and update `known`."""
    for change in batch.changes:
        if change.value is None:
            if known.pop(change.key, None) is not None:
                yield change
        elif known.get(change.key, ABSENT) < change.version:
            known[change.key] = change.version
            yield change
    if batch.snapshot:
        present = {change.key for change in batch.changes}
        for key in [key for key in known if key not in present]:
            del known[key]
            yield Change(key, None, batch.revision)
