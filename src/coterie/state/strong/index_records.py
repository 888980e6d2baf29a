"""How an index is kept in the Store, below `{app}/derived/{map}/{index id}/`.

* `terms/{token}/|{key}` says that an entry has a term.
* `pending/{hash}` lists entries that a program without this index has written.
* `unique/{token}` is a guard: writers that want the same unique term conflict on it.
* `stale/{hash}` lists records that were left behind, or is empty if any record may be.

Once the backfill is complete, every term of an entry has its record, or the entry is pending. Extra records
do no harm, because a lookup checks each entry that it finds. So adding a record never needs a check.
Whoever may have left extra records writes a `stale/` key, and a task removes them in the background.
"""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import logging
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from contextlib import suppress
from functools import cached_property, partial
from inspect import iscoroutinefunction
from typing import Any, Generic, NamedTuple, TypeVar

import msgspec

from ...errors import AlreadyExists, Conflict, CorruptData, InvalidArgument, InvalidConfiguration
from ...kernel import checked_name
from ...kernel.commits import EXECUTION_KEYS, erase, fitting
from ...kernel.reading import pages
from ...ports.codec import record_decoder
from ...ports.codec.encryption import MissingKey
from ...ports.store import ABSENT, Check, Commit, Entry, Put, Store, version_of
from .batches import concurrently, in_batches, read_many
from .draft import Draft
from .fencing import unapplied
from .fingerprints import fingerprint
from .layout import derived_prefix, entries_prefix
from .terms import encode, pointer, shortened, target
from .upkeep import Upkeep
from .values import MapValues

__all__ = ["Claim", "IndexDefinition", "IndexKeys", "IndexRecords"]

V = TypeVar("V")

_PAGE = 500
_MAX_SECRETS = 10_000
_MAX_REMOVED = 48
"""Terms per write. A task removes the others, so that deleting an entry always fits a commit."""
_MAX_STALE_BYTES = 32_000
_TIDY_PAUSE_S = 0.25
_read_stale = record_decoder(dict[str, list[str]], "the stale records of an index")
_log = logging.getLogger("coterie.state")


class IndexDefinition(Generic[V]):
    """The part of an `Index` that says which terms a value has."""

    def __init__(
        self,
        mapping: MapValues[V],
        name: str,
        function: Callable[[V], Any],
        *,
        multi: bool,
        unique: bool,
        version: int,
    ) -> None:
        self.mapping: MapValues[V] = mapping
        self.name: str = checked_name("an index", name)
        self.unique: bool = unique
        if type(version) is not int or version < 0:
            raise InvalidConfiguration(f"the version of {self!r} must be a whole number, not {version!r}")
        given: object = function
        if not callable(given) or iscoroutinefunction(given):
            raise InvalidConfiguration(
                f"{self!r} needs a plain function of a value, not {given!r}",
                hint="for example: lambda user: user.email",
            )
        self.id: str = f"{name}.{version}{'' if mapping.encrypt is None else '.hashed'}"
        self.path: str = f"{mapping.name}/{self.id}"
        self._function = function
        self._multi = multi

    def __repr__(self) -> str:
        return f"the index {self.name!r} of the map {self.mapping.name!r}"

    @cached_property
    def code(self) -> str:
        """The fingerprint of the function. It is taken late: what that calls may be defined after it."""
        return fingerprint(self._function, self.mapping.type)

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
        return {encode(term) for term in found if term is not None}


class Claim(NamedTuple):
    """The entry `stored` wants a unique term, whose records start with `records`."""

    stored: str
    term: str
    records: str


class IndexKeys:
    """Where an index is stored. A `scope` is the prefix of the map's entries."""

    def __init__(self, app: str, mapping: MapValues[Any], id_: str) -> None:
        self.entries: str = entries_prefix(app, mapping.name)
        self._mapping = mapping
        self._prefix = f"{derived_prefix(app, mapping.name)}{id_}/"

    def scope(self, stored: str) -> str:
        """Return the scope of an entry."""
        return self.entries

    def area(self, kind: str, scope: str) -> str:
        """Return the prefix of the records of one `kind`, such as `terms/`, for the entries in `scope`."""
        if scope == self.entries:
            return self._prefix + kind
        return f"{self._prefix}{kind}{shortened(scope[len(self.entries) : -1].replace('|', '%7C'), 64)}/"

    def record(self, stored: str, token: str) -> Put:
        """Return the write of the record that leads from a token to an entry."""
        return pointer(f"{self.area('terms/', self.scope(stored))}{token}/", stored[len(self.entries) :])

    def entry_key(self, record: Entry) -> str:
        """Return the key of the entry that a record points to."""
        return self.entries + target(record)

    def markers(self, keys: Iterable[str], *, combined: bool = False) -> list[Put]:
        """Return the writes that mark entries as pending: one per entry, or if `combined`, one for all."""
        groups: dict[str, list[str]] = {}
        for key in keys:
            groups.setdefault(self.scope(key) if combined else key, []).append(key[len(self.entries) :])
        lists = {first: "\0".join(group).encode(errors="replace") for first, group in groups.items()}
        return [
            Put(self.area("pending/", self.scope(first)) + hashlib.sha256(value).hexdigest()[:32], value)
            for first, value in lists.items()
        ]


class IndexRecords(IndexKeys):
    """Writes the records of an index that this process declares. Its map has `of` indexes in all."""

    def __init__(self, upkeep: Upkeep, store: Store, definition: IndexDefinition[Any], *, of: int) -> None:
        super().__init__(upkeep.runtime.app.name, definition.mapping, definition.id)
        self.definition = definition
        self._upkeep = upkeep
        self._store = store
        self._entropy = upkeep.runtime.ports.entropy
        self.may_tidy = False
        """Whether the function has been checked. Another one would take right records for stale ones."""
        self._untidy = False
        self._max_removed = min(_MAX_REMOVED, fitting(store, each=2, reserve=2 * EXECUTION_KEYS)) // of
        self._secrets: dict[str, bytes] = {}

    async def token(self, scope: str, term: str) -> str:
        """Return what stands for a term in keys. For an encrypted map it is a keyed hash (a blind index)."""
        if self._mapping.encrypt is None:
            return shortened(term)
        if (secret := self._secrets.get(scope)) is None:
            secret = await unapplied(self._secret(scope))
        return hmac.digest(secret, f"{self.definition.id}/{term}".encode(), "sha256")[:16].hex()

    async def _secret(self, scope: str) -> bytes:
        """Return the key of the hashes. It is stored encrypted, so rotating the map's key keeps the index."""
        key = scope.replace("/map/", "/index-secret/", 1) + "secret"
        while (entry := await self._store.get(key)) is None:
            sealed = self._mapping.sealed(key, self._entropy.secret(32))
            with suppress(Conflict):
                await self._store.commit(Commit((Put(key, sealed),), (), (Check(key, ABSENT),)))
        if len(self._secrets) >= _MAX_SECRETS:
            self._secrets.clear()
        return self._secrets.setdefault(scope, self._mapping.opened(entry))

    def inspect(self, entry: Entry | None) -> tuple[Any, set[str]]:
        """Return the value and the terms of a stored entry. `UNSET` and none if it cannot be indexed."""
        if entry is not None:
            try:
                value = self._mapping.decode(entry)
                return value, self.definition.terms_of(value)
            except MissingKey:
                raise
            except Exception as error:  # noqa: BLE001 - one old entry must not block the whole index
                _log.warning("%r leaves out %r: %s", self.definition, entry.key, type(error).__name__)
        return msgspec.UNSET, set()

    async def _tokens(self, stored: str, terms: Iterable[str]) -> list[str]:
        return [await self.token(self.scope(stored), term) for term in sorted(terms)]

    async def records_of(self, entry: Entry) -> list[Put]:
        """Return the records that an entry must have."""
        return [
            self.record(entry.key, each) for each in await self._tokens(entry.key, self.inspect(entry)[1])
        ]

    async def draft(self, draft: Draft, written: Mapping[str, Set[str]]) -> dict[str, Claim]:
        """Add to `draft` the records that change if entries, which it has read, get the `written` terms.

        Returns the unique terms that they want, by the key of their guard.
        """
        claims, stale = dict[str, Claim](), dict[str, list[str]]()
        for stored, after in written.items():
            scope = self.scope(stored)
            value, before = msgspec.UNSET, set[str]()
            with suppress(MissingKey):
                value, before = self.inspect(draft.reads[stored])
            if draft.reads[stored] is not None and value is msgspec.UNSET:
                draft.puts.update([self._stale()])
            for term in sorted(after - before):
                record = self.record(stored, token := await self.token(scope, term))
                draft.puts[record.key] = record.value
                if self.definition.unique:
                    claim = Claim(stored, term, f"{self.area('terms/', scope)}{token}/")
                    if claims.setdefault(self.area("unique/", scope) + token, claim) is not claim:
                        raise self.taken(stored)
            removed = await self._tokens(stored, before - after)
            for token in removed[: self._max_removed]:
                draft.deletes.add(self.record(stored, token).key)
                if self.definition.unique:
                    draft.deletes.add(self.area("unique/", scope) + token)
            if left := removed[self._max_removed :]:
                stale[stored] = left
        if stale:
            draft.puts.update([self._stale(msgspec.msgpack.encode(stale))])
        return claims

    def taken(self, stored: str) -> AlreadyExists:
        """Return the error for an entry whose unique term belongs to another one."""
        return AlreadyExists(
            f"{self._mapping.name}[{stored.removeprefix(self.scope(stored))!r}] cannot be written: "
            f"another entry has the same term in the unique index {self.definition.name!r}",
            hint="use another value, or change the other entry in the same transaction",
        )

    async def add(self, entries: Iterable[Entry], *, defer: bool = False) -> None:
        """Write the records of entries. With `defer`, those that cannot be decrypted become pending."""
        puts: list[Put] = []
        for entry in entries:
            try:
                puts += await self.records_of(entry)
            except CorruptData:
                if not defer:
                    raise
                puts.append(self.markers([entry.key])[0])
        puts.append(Put(*self._stale()))  # Entries may have changed meanwhile, or had other terms before.
        size = self._store.guarantees.max_commit_keys
        await in_batches(puts, size, lambda batch: self._store.commit(Commit(tuple(batch))))

    async def catch_up(self, scope: str) -> None:
        """Index the entries that programs without this index have written."""

        async def clear(markers: Sequence[Entry]) -> None:
            checks = tuple(Check(each.key, each.version) for each in markers)
            with suppress(Conflict):  # An entry was written again. The next lookup indexes it.
                await self._store.commit(Commit((), tuple(each.key for each in markers), checks))

        async for page in pages(self._store, self.area("pending/", scope)):
            if page:
                keys = sorted(self._marked(page))
                for at in range(0, len(keys), _PAGE):
                    entries = await read_many(self._store, keys[at : at + _PAGE], self._store.get)
                    await self.add(filter(None, entries))
                size = min(16, fitting(self._store, each=2))
                await concurrently(clear, [page[at : at + size] for at in range(0, len(page), size)])

    def _marked(self, markers: Iterable[Entry]) -> set[str]:
        return {self.entries + key for each in markers for key in each.value.decode().split("\0")}

    async def first_lacking(self, entries: Iterable[Entry]) -> str:
        """Return the key of an entry that lacks a record although it is not pending, if there is one."""
        wanted: dict[str, Entry] = {}
        for entry in entries:
            with suppress(MissingKey):
                wanted |= {put.key: entry for put in await self.records_of(entry)}
        found = await read_many(self._store, list(wanted), self._store.get)
        if not (lacking := [key for key, record in zip(wanted, found, strict=True) if record is None]):
            return ""
        async for page in pages(self._store, self.area("pending/", self.entries)):
            marked = self._marked(page)
            lacking = [key for key in lacking if wanted[key].key not in marked]
        for key in lacking:  # It may have been indexed or written meanwhile.
            if all(put.key != key for put in await self.records_of(wanted[key])):
                continue  # The entry lacks a field whose default is new at each read.
            if await self._store.get(key) is None and await self._store.get(wanted[key].key) == wanted[key]:
                return wanted[key].key
        return ""

    # Removing what was left behind

    def _stale(self, listed: bytes = b"") -> tuple[str, bytes]:
        """Return the key and the value that ask `_tidy` to look at the `listed` records, or else at all."""
        self.start_tidying()
        listed = listed if len(listed) <= _MAX_STALE_BYTES else b""
        return f"{self._prefix}stale/{hashlib.sha256(listed).hexdigest()[:32]}", listed

    def start_tidying(self) -> None:
        """Index the pending entries and remove the stale records, in the background."""
        self._untidy = True
        if self.may_tidy:
            self._upkeep.spawn(f"tidying {self.definition!r}", self._tidy)

    async def _tidy(self) -> None:
        while True:
            await asyncio.sleep(_TIDY_PAUSE_S)  # The commit that has asked for it is still under way.
            self._untidy = False
            with suppress(MissingKey):  # Leave it to a process that has the key.
                await self.catch_up(self.entries)
                async for page in pages(self._store, f"{self._prefix}stale/"):
                    for each in page:
                        await (self._prune(_read_stale(each.value)) if each.value else self._prune_all())
                        with suppress(Conflict):
                            await erase(self._store, [each.key], (Check(each.key, each.version),))
            if not self._untidy:
                return

    async def _prune_all(self) -> None:
        async for page in pages(self._store, self.area("terms/", self.entries)):
            tokens: dict[str, list[str]] = {}
            for record in page:
                tokens.setdefault(self.entry_key(record), []).append(
                    record.key.partition("|")[0].split("/")[-2]
                )
            await self._prune(tokens)
            await asyncio.sleep(_TIDY_PAUSE_S)

    async def _prune(self, suspects: Mapping[str, list[str]]) -> None:
        """Remove the records that lead from these tokens to these entries, unless they are right."""

        async def prune(stored: str) -> None:
            value, terms = self.inspect(entry := await self._store.get(stored))
            if entry is not None and value is msgspec.UNSET:
                return  # A later version may read what this one cannot.
            stale = sorted(set(suspects[stored]).difference(await self._tokens(stored, terms)))
            keys = [self.record(stored, token).key for token in stale]
            try:
                await erase(self._store, keys, (Check(stored, version_of(entry)),))
            except Conflict:
                await self._store.commit(
                    Commit((Put(*self._stale(msgspec.msgpack.encode({stored: stale}))),))
                )
            if self.definition.unique:
                await concurrently(partial(self._release, self.scope(stored)), stale)

        await concurrently(prune, list(suspects))

    async def _release(self, scope: str, token: str) -> None:
        """Remove the guard of a term that no entry has."""
        guard = await self._store.get(self.area("unique/", scope) + token)
        if guard and not (await self._store.scan(f"{self.area('terms/', scope)}{token}/", limit=1)).entries:
            with suppress(Conflict):
                await erase(self._store, [guard.key], (Check(guard.key, guard.version),))
