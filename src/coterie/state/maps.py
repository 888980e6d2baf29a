"""Strong maps: typed, linearizable, versioned."""

from __future__ import annotations

import logging
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator
from contextlib import aclosing
from typing import Any, Generic, Literal, TypeVar, overload

import msgspec

from ..codec import UNENCODABLE, Codec, UnknownFields, codec_for, type_name
from ..codec.encryption import ENCRYPTED, EncryptionKeys, MissingKey
from ..context import CURRENT, current, note_failure
from ..errors import Conflict, CorruptData, Fenced, InvalidArgument, NotRunning
from ..ports.entropy import Entropy
from ..ports.guarantees import Consistency, Durability
from ..ports.store import ABSENT, Batch, Change, Check, Commit, Entry, Put, Store, version_of
from ..runtime import Attempts, Operations, Step, current_step
from ..runtime.tenancy import Budgets, tenant_of, tenant_prefix
from .fencing import Fencing, all_of, commit_fenced, commit_step

__all__ = ["Item", "MapBinding", "MapChange", "StrongMap"]

V = TypeVar("V")
D = TypeVar("D")

_PAGE = 500
_log = logging.getLogger("coterie.state")


class Item(msgspec.Struct, Generic[V], frozen=True):
    """An entry of a map; `version` is what `put(expect=...)` takes."""

    key: str
    value: V
    version: int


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
    shard_key: Callable[[str, bool], str] | None = None
    """Of a split map: returns the shard key of a key in the store, or with true, of a prefix."""


class StrongMap(Generic[V]):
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
        self.name = name
        self.type = tp
        self.consistency = Consistency.LINEARIZABLE
        self.durability = durability
        self.encrypt: EncryptionKeys | None = encrypt
        self.per_tenant: bool = per_tenant
        self._guarded = per_tenant or encrypt is not None
        self.codec: Codec[V] = codec_for(tp)
        self._encode = self.codec.encode
        self._has_objects = self.codec.has_objects
        self._unknown = UnknownFields(self.codec)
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
        binding, stored = self.locate(key)
        entry = await binding.store.get(stored)
        return default if entry is None else self.decode(entry)

    async def get_item(self, key: str) -> Item[V] | None:
        """Return the value of `key` with its version, or None when it is absent."""
        binding, stored = self.locate(key)
        entry = await binding.store.get(stored)
        return None if entry is None else Item(key, self.decode(entry), entry.version)

    async def put(
        self, key: str, value: V, *, expect: int | None = None, fence: Fencing | None = None
    ) -> int:
        """Write `value` under `key` and return its version.

        With `expect`, only if the entry's version is that one, or, with `expect=0`, if there is no
        entry; otherwise raises `Conflict`. With `fence`, a lease, only if that lease is still held and no
        later holder has written; otherwise raises `Fenced`.

        The fields that a later version of the program has added to the entry are kept with `expect`, and
        also if this process has read the entry before. Otherwise the whole entry is replaced.
        """
        # A put is so quick that each function call shows. So what most of them do not need is left out here.
        binding = self._binding()
        stored = binding.prefix + key if type(key) is str and key else self.locate(key)[1]
        if binding.operations.has_rules:
            binding.operations.authorize("write", self.name, key)
        checked = value if type(value) is self._plain else self._validate(value)
        try:
            written = self._encode(checked)
        except UNENCODABLE as error:
            raise self._unencodable(error) from error
        if expect is None and stored in self._unknown.places:  # As `has_unknown_fields`.
            return await self._put_back(key, checked, fence)
        if expect and self._has_objects:
            former = await binding.store.get(stored)
            if former is not None and former.version == expect:  # Otherwise the commit fails.
                written = self._unknown.keep(self.opened(former), written)
        puts = (Put(stored, self._guard(stored, written) if self._guarded else written),)
        commit = Commit(puts) if expect is None else Commit(puts, (), (Check(stored, expect),))
        try:
            if fence is not None or CURRENT.get().execution is not None:
                return await commit_step(binding.store, commit, fence, f"put {self.name}/{key}")
            version = await binding.store.commit(commit)
        except Fenced:
            raise
        except Conflict as error:
            raise self._conflict(error, key, expect or 0) from error
        except BaseException as error:
            note_failure(error)
            raise
        CURRENT.get().acted = True
        return version

    async def delete(self, key: str, *, expect: int | None = None, fence: Fencing | None = None) -> None:
        """Remove the entry of `key`, if there is one. With `expect` and `fence`, as `put`."""
        binding, stored = self.locate(key, "write")
        commit = Commit((), (stored,), () if expect is None else (Check(stored, expect),))
        try:
            await commit_step(binding.store, commit, fence, f"delete {self.name}/{key}")
        except Fenced:
            raise
        except Conflict as error:
            raise self._conflict(error, key, expect or 0) from error

    @overload
    async def update(self, key: str, fn: Callable[[V | None], V], *, fence: Fencing | None = None) -> V: ...
    @overload
    async def update(
        self, key: str, fn: Callable[[V], V], *, default: V, fence: Fencing | None = None
    ) -> V: ...
    async def update(
        self,
        key: str,
        fn: Callable[[Any], V],
        *,
        default: V | None = None,
        fence: Fencing | None = None,
    ) -> V:
        """Replace the value of `key` by `fn(value)`, atomically, and return the new one.

        `fn` gets `default` when the key is absent. It may be called several times, so it must have no
        other effect. Raises `Conflict` when it loses every race of many, `Fenced` as `put` does, and
        whatever `fn` raises.
        """
        _, stored = self.locate(key)  # `fn` sees the value, so an update also needs permission to read.
        step = await current_step(f"update {self.name}/{key}")
        if step is not None and step.result is not None:
            return self.decode(Entry(stored, step.result, step.version))

        def change(entry: Entry | None) -> V:
            return fn(default if entry is None else self.decode(entry))

        return (await self._replace(key, change, step, fence))[0]

    async def _put_back(self, key: str, value: V, fence: Fencing | None) -> int:
        """Do what `put` does, but keep the fields that only a later version of the program knows."""
        step = await current_step(f"put {self.name}/{key}")
        if step is not None and step.result is not None:
            current().acted = True
            return step.version
        return (await self._replace(key, lambda _: value, step, fence))[1]

    async def _replace(
        self, key: str, change: Callable[[Entry | None], V], step: Step | None, fence: Fencing | None
    ) -> tuple[V, int]:
        """Replace an entry by `change(entry)`, atomically; return the new value and its version."""
        binding, stored = self.locate(key, "write")
        if step is not None:
            fence = all_of((fence, step.owner))
        async for _ in Attempts(binding.entropy):
            entry = await binding.store.get(stored)
            value = change(entry)
            put, check = Put(stored, self.encode(value, entry, stored)), Check(stored, version_of(entry))
            commit = Commit((put,), (), (check,))
            if step is not None:
                commit = await step.add_to(commit, put.value)
            try:
                return value, await commit_fenced(binding.store, commit, fence)
            except Fenced:
                raise
            except Conflict:
                continue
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
        left = limit
        after = ""
        observed = binding.operations.observed("scan")
        owner = tenant_prefix(self) if self.per_tenant else ""  # Observers see keys as they are stored.
        with binding.operations.begin("scan", self.name, (owner + prefix, limit)) as operation:
            while left is None or left > 0:
                page = await binding.store.scan(
                    binding.prefix + prefix, after=after, limit=_PAGE if left is None else min(_PAGE, left)
                )
                for entry, value in self.readable(page.entries):
                    item = Item(entry.key[len(binding.prefix) :], value, entry.version)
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
        first = True
        async with aclosing(binding.store.watch(binding.prefix + prefix)) as batches:
            async for batch in batches:
                for change in _new_changes(batch, known):
                    if initial or not first:
                        for seen in self._map_changes(change, change.key[len(binding.prefix) :]):
                            yield seen
                first = False

    def _map_changes(self, change: Change, key: str) -> Iterator[MapChange[V]]:
        """Yield a change of the Store as one of the map, unless its value cannot be read."""
        if change.value is None:
            yield MapChange(key, None, change.version, deleted=True)
        else:
            for entry, value in self.readable([Entry(change.key, change.value, change.version)]):
                yield MapChange(key, value, entry.version)

    def _binding(self) -> MapBinding:
        try:
            binding: MapBinding = current().bindings[self]
        except KeyError:
            raise NotRunning(
                f"the map {self.name!r} is not declared by the app that runs here",
                hint="declare it with app.map(...) before the node starts, and use the same app",
            ) from None
        if self.per_tenant:
            return msgspec.structs.replace(binding, prefix=binding.prefix + tenant_prefix(self))
        return binding

    def _owner(self, stored: str) -> tuple[str, str]:
        """Return the tenant of a key in the store, or nothing, and the scope of its encryption."""
        tenant = tenant_of(stored.split("/", 3)[3]) if self.per_tenant else ""
        return tenant, f"map/{self.name}/{tenant}"

    def _guard(self, stored: str, written: bytes) -> bytes:
        """Encrypt a value that is about to be written, and charge it to its tenant's quota."""
        written = self.sealed(stored, written)
        if self.per_tenant and (budgets := current().bindings.get(Budgets)) is not None:
            budgets.charge(self._owner(stored)[0], len(stored) + len(written))
        return written

    def _unencodable(self, error: Exception) -> InvalidArgument:
        return InvalidArgument(f"a value cannot be kept in the map {self.name!r}: {error}")

    def _conflict(self, error: Conflict, key: str, expect: int) -> Conflict:
        return type(error)(
            f"{self.name}[{key!r}] is not at version {expect}" if expect else f"{self.name}[{key!r}] exists",
            hint="read it again and decide again, or use update(key, fn)",
        )

    # Transactions use these as well.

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

    def shard_key(self, stored: str) -> str:
        """Return what keys in the store must have in common to share a commit; empty unless it is split."""
        binding: MapBinding = current().bindings[self]
        return binding.shard_key(stored, False) if binding.shard_key else ""

    def locate_prefix(self, prefix: str) -> tuple[MapBinding, str]:
        """Return the same for the keys that start with `prefix`, which may be empty."""
        binding = self._binding()
        binding.operations.authorize("read", self.name, "", lambda: {"prefix": prefix})
        return binding, binding.prefix + prefix

    def encode(self, value: V, former: Entry | None = None, stored: str = "") -> bytes:
        """Return `value` as the store keeps it; raise `InvalidArgument` if it is not of the map's type.

        It keeps the fields of the `former` entry that only a later version of the program knows. An
        encrypted or per-tenant map needs the key in the store, `stored`.
        """
        try:
            written = self.codec.encode_valid(value)
        except UNENCODABLE as error:
            raise self._unencodable(error) from error
        if former is not None:
            written = self._unknown.keep(self.opened(former), written)
        return self._guard(stored, written) if self._guarded else written

    def sealed(self, stored: str, written: bytes) -> bytes:
        """Return an encoded value, encrypted for the key `stored` if the map is encrypted."""
        if self.encrypt is None:
            return written
        tenant, scope = self._owner(stored)
        return self.encrypt.encrypt(written, scope, stored, current().bindings[self].entropy.secret, tenant)

    def opened(self, entry: Entry) -> bytes:
        """Undo `sealed`. Raises `CorruptData` if that is not possible."""
        if self.encrypt is None:
            return entry.value
        return self.encrypt.decrypt(entry.value, self._owner(entry.key)[1], entry.key)

    def has_unknown_fields(self, stored: str) -> bool:
        """Return whether an entry was read that has fields which only a later version knows."""
        return stored in self._unknown.places

    def readable(self, entries: Iterable[Entry]) -> Iterator[tuple[Entry, V]]:
        """Yield each entry with its value, without those that this version of the program cannot read."""
        for entry in entries:
            try:
                value = self.decode(entry)
            except MissingKey:
                raise  # Otherwise a full map could look empty.
            except CorruptData as error:
                _log.warning("left out of a scan or a watch: %s", error)
                continue
            yield entry, value

    def decode(self, entry: Entry) -> V:
        """Return the value of an entry; raise `CorruptData` if it is not of the map's type."""
        written = entry.value if self.encrypt is None else self.opened(entry)
        try:
            value = self.codec.decode(written)
        except InvalidArgument as error:
            if written.startswith(ENCRYPTED):
                raise MissingKey(
                    f"{entry.key!r} is encrypted", hint="declare the map with encrypt="
                ) from None
            raise CorruptData(
                f"the entry {entry.key!r} of the map {self.name!r} is {error.message}",
                hint="was the map's type changed? give new fields defaults, or use a new map name",
            ) from error
        if self._has_objects:
            self._unknown.note(entry.key, written, value)
        return value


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
