"""How an index is kept in the Store, below `{app}/derived/{map}/{index id}/`.

* `terms/{tenant}{token}/|{key}` says that an entry has a term.
* `pending/{tenant}{hash}` lists entries that a program without this index has written.
* `unique/{tenant}{token}` is a guard: writers that want the same unique term conflict on it.

Once the backfill is complete, every term of an entry has its record, or the entry is pending. Extra records
do no harm, because a lookup checks each entry that it finds. So adding a record never needs a check.
"""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from os.path import commonprefix
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from ...errors import AlreadyExists, Conflict, CorruptData, NotRunning, Outcome, Unavailable
from ...kernel.reading import pages, read_all
from ...ports.background import backoff_s
from ...ports.codec import record_decoder
from ...ports.codec.encryption import MissingKey
from ...ports.store import ABSENT, Check, Commit, Entry, Put, version_of
from .batches import concurrently, in_batches, read_checked, read_many
from .fencing import unapplied
from .layout import INDEX
from .maps import MapBinding
from .terms import pointer, shortened, target
from .transactions import Transaction

if TYPE_CHECKING:
    from .catalog import Catalog
    from .indexes import Index
    from .maps import StrongMap

__all__ = ["Backfill", "IndexKeys", "IndexRecords", "read_backfill"]

_PAGE = 500
_MAX_SCANNED = 10_000
_MAX_SECRETS = 10_000
_MAX_REMOVED = 48
"""Terms per write. Lookups remove the others, so that deleting an entry always fits a commit."""
_UNIQUE_WAIT_S = 5.0
_POLL_S = 1.0
_log = logging.getLogger("coterie.state")


class Backfill(msgspec.Struct, frozen=True, omit_defaults=True):
    """The progress of a backfill. Any process that declares the index can continue it."""

    after: str = ""
    """The last key that has been indexed."""
    ready: bool = False


class _Claim(NamedTuple):
    """The entry `stored` wants a unique term, whose records start with `records`."""

    stored: str
    term: str
    records: str


_decode = record_decoder(Backfill, "the state of an index")


def read_backfill(entry: Entry | None) -> Backfill:
    """Return the state that an entry of the catalog holds."""
    return _decode(entry.value) if entry is not None and entry.value else Backfill()


class IndexKeys:
    """Where an index is stored. A `scope` is the prefix of the map's entries, including the tenant."""

    def __init__(self, catalog: Catalog, mapping: StrongMap[Any], id_: str) -> None:
        self._mapping = mapping
        self._entries: str = catalog.runtime.bindings[MapBinding, mapping].prefix
        self._prefix = f"{catalog.derived(mapping.name)}{id_}/"

    def _scope(self, stored: str) -> str:
        if not self._mapping.per_tenant:
            return self._entries
        return stored[: stored.find("/", len(self._entries)) + 1] or self._entries

    def _area(self, kind: str, scope: str) -> str:
        if scope == self._entries:
            return self._prefix + kind
        return f"{self._prefix}{kind}{shortened(scope[len(self._entries) : -1].replace('|', '%7C'), 64)}/"

    def _record(self, stored: str, token: str) -> Put:
        return pointer(f"{self._area('terms/', self._scope(stored))}{token}/", stored[len(self._entries) :])

    def _entry_key(self, record: Entry) -> str:
        return self._entries + target(record)

    def markers(self, keys: Iterable[str], *, combined: bool = False) -> list[Put]:
        """Return the writes that mark entries as pending: one per entry, or if `combined`, one per tenant."""
        groups: dict[str, list[str]] = {}
        for key in keys:
            groups.setdefault(self._scope(key) if combined else key, []).append(key[len(self._entries) :])
        lists = {first: "\0".join(group).encode(errors="replace") for first, group in groups.items()}
        return [
            Put(self._area("pending/", self._scope(first)) + hashlib.sha256(value).hexdigest()[:32], value)
            for first, value in lists.items()
        ]


class IndexRecords(IndexKeys):
    """One index in a process that declares it."""

    def __init__(self, catalog: Catalog, index: Index[Any, Any]) -> None:
        if index.path not in catalog.runtime.indexes:
            raise NotRunning(f"{index!r} was declared too late", hint="declare it before the node starts")
        super().__init__(catalog, index.mapping, index.id)
        self._catalog = catalog
        self._index = index
        self._store = catalog.store
        self._state_key = catalog.prefix + index.path
        self._ready = False
        self._secrets: dict[str, bytes] = {}

    async def token(self, scope: str, term: str) -> str:
        """Return what stands for a term in keys. For an encrypted map it is a keyed hash (a blind index)."""
        if self._mapping.encrypt is None:
            return shortened(term)
        if (secret := self._secrets.get(scope)) is None:
            secret = await unapplied(self._secret(scope))
        return hmac.digest(secret, f"{self._index.id}/{term}".encode(), "sha256")[:16].hex()

    async def _secret(self, scope: str) -> bytes:
        """Return the key of the hashes. It is stored encrypted, so rotating the map's key keeps the index."""
        key = scope.replace("/map/", "/index-secret/", 1) + "secret"
        while (entry := await self._store.get(key)) is None:
            sealed = self._mapping.sealed(key, self._catalog.runtime.ports.entropy.secret(32))
            with suppress(Conflict):
                await self._store.commit(Commit((Put(key, sealed),), (), (Check(key, ABSENT),)))
        if len(self._secrets) >= _MAX_SECRETS:
            self._secrets.clear()
        return self._secrets.setdefault(scope, self._mapping.opened(entry))

    def _inspect(self, entry: Entry | None) -> tuple[Any, set[str]]:
        """Return the value and the terms of a stored entry. One that cannot be indexed has no terms."""
        if entry is not None:
            try:
                value = self._mapping.decode(entry)
                return value, self._index.terms_of(value)
            except MissingKey:
                raise
            except Exception as error:  # noqa: BLE001 - one old entry must not block the whole index
                _log.warning("%r leaves out %r: %s", self._index, entry.key, type(error).__name__)
        return None, set()

    # Writing

    async def update(self, txn: Transaction, keys: Iterable[str], *, lenient: bool = False) -> None:
        """Add to `txn` what its writes of `keys` change in the index. It must have read these keys.

        `lenient` is for writes of another version of the program. They do not wait for the backfill, and
        values that cannot be indexed are left out.
        """
        written = {key: self._written_terms(txn, key, lenient=lenient) for key in keys}
        claims: dict[str, _Claim] = {}
        for stored, after in written.items():
            scope = self._scope(stored)
            try:
                before = self._inspect(txn._reads[stored])[1]
            except MissingKey:
                before = set()
            for term in sorted(after - before):
                record = self._record(stored, token := await self.token(scope, term))
                txn._puts[record.key] = record.value
                if self._index.unique:
                    claim = _Claim(stored, term, f"{self._area('terms/', scope)}{token}/")
                    if claims.setdefault(self._area("unique/", scope) + token, claim) is not claim:
                        raise self._taken(stored)
            for term in sorted(before - after)[: _MAX_REMOVED // len(self._mapping.indexes)]:
                txn._deletes.add(self._record(stored, token := await self.token(scope, term)).key)
                if self._index.unique:
                    txn._deletes.add(self._area("unique/", scope) + token)
        if claims:
            if not self._ready and not lenient:
                await unapplied(self.wait_ready(_UNIQUE_WAIT_S))
            await unapplied(self._claim(txn, claims, written))

    def _written_terms(self, txn: Transaction, stored: str, *, lenient: bool) -> set[str]:
        if stored not in txn._puts:
            return set()
        entry = Entry(stored, txn._puts[stored], ABSENT)
        if lenient:
            return self._inspect(entry)[1]
        return self._index.terms_of(self._mapping.codec.decode(self._mapping.opened(entry)))

    async def _claim(self, txn: Transaction, claims: dict[str, _Claim], written: dict[str, set[str]]) -> None:
        """Raise `AlreadyExists` if another entry has a term; make the commit fail if one gets it first."""
        scopes = sorted({self._scope(each.stored) for each in claims.values()})
        await self._together(partial(read_checked, txn, claims), *(partial(self.catch_up, s) for s in scopes))
        prefixes = [each.records for each in claims.values()]
        holders = await read_many(self._store, prefixes, partial(read_all, self._store))
        for (guard, (stored, term, _)), records in zip(claims.items(), holders, strict=True):
            others = [key for key in map(self._entry_key, records) if key != stored]
            if txn._reads.get(guard) is not None or others:
                txn._leave_group()  # The Store does not show what the rest of a group has written.
            for other in others:
                if term in (written[other] if other in written else await self._stored_terms(other)):
                    raise self._taken(stored)
            txn._deletes.discard(guard)
            txn._puts[guard] = b""

    async def _together(self, *reads: Callable[[], Awaitable[object]]) -> None:
        await read_many(self._store, reads, lambda read: read())

    async def _stored_terms(self, stored: str) -> set[str]:
        return self._inspect(await self._mapping.unexpired(await self._store.get(stored)))[1]

    def _taken(self, stored: str) -> AlreadyExists:
        return AlreadyExists(
            f"{self._mapping.name}[{stored.removeprefix(self._scope(stored))!r}] cannot be written: "
            f"another entry has the same term in the unique index {self._index.name!r}",
            hint="use another value, or change the other entry in the same transaction",
        )

    async def _add(self, entries: Iterable[Entry], *, defer: bool = False) -> None:
        """Write the records of entries. With `defer`, those that cannot be decrypted become pending."""
        puts: list[Put] = []
        for entry in entries:
            try:
                for term in sorted(self._inspect(entry)[1]):
                    token = await self.token(self._scope(entry.key), term)
                    puts.append(self._record(entry.key, token))
            except CorruptData:
                if not defer:
                    raise
                puts.append(self.markers([entry.key])[0])
        size = self._store.guarantees.max_commit_keys
        await in_batches(puts, size, lambda batch: self._store.commit(Commit(tuple(batch))))

    async def catch_up(self, scope: str) -> None:
        """Index the entries that programs without this index have written."""

        async def clear(markers: Sequence[Entry]) -> None:
            checks = tuple(Check(each.key, each.version) for each in markers)
            with suppress(Conflict):  # An entry was written again. The next lookup indexes it.
                await self._store.commit(Commit((), tuple(each.key for each in markers), checks))

        async for page in pages(self._store, self._area("pending/", scope)):
            if page:
                keys = sorted({self._entries + k for each in page for k in each.value.decode().split("\0")})
                for at in range(0, len(keys), _PAGE):
                    entries = await read_many(self._store, keys[at : at + _PAGE], self._store.get)
                    await self._add(filter(None, entries))
                await concurrently(clear, [page[at : at + 16] for at in range(0, len(page), 16)])

    # Reading

    async def prepare_lookup(self, scope: str) -> bool:
        """Index the pending entries; return whether the records are complete."""
        if self._ready or await self._is_ready():  # A backfill can add markers until it ends.
            await self._together(self._is_ready, partial(self.catch_up, scope))
        return self._ready

    async def duplicates(self, limit: int) -> list[str]:
        """Return the keys of two entries that share a term, if the first `limit` records show any."""
        previous = Entry("", b"", ABSENT)
        if not self._mapping.per_tenant:
            await self.catch_up(self._entries)
        async for page in pages(self._store, f"{self._prefix}terms/"):
            for record in page:
                if (area := record.key.partition("|")[0]) == previous.key.partition("|")[0]:
                    if not await self._is_current(record, area):
                        continue
                    if await self._is_current(previous, area):
                        return [target(previous), target(record)]
                previous = record
            if (limit := limit - len(page)) <= 0:
                break
        return []

    async def _is_current(self, record: Entry, area: str) -> bool:
        stored = self._entry_key(record)
        tokens = [await self.token(self._scope(stored), term) for term in await self._stored_terms(stored)]
        return area.split("/")[-2] in tokens

    async def scan(
        self,
        scope: str,
        first: str,
        last: str,
        matches: Callable[[str], bool],
        limit: int | None,
    ) -> AsyncGenerator[tuple[Entry, Any], None]:
        """Yield matching entries whose records lie between `first` and `last`."""
        area = self._area("terms/", scope)
        common = commonprefix((first, last))  # noqa: RUF071 - these are not paths
        after, size, more = first and area + first, min(limit or _PAGE, _PAGE), True
        observed = self._mapping._binding().store  # Observers and traces see these reads.
        while more:
            page = await self._store.scan(area + common, after=after, limit=size)
            records = [each for each in page.entries if each.key < area + last]
            more, size = page.more and len(records) == len(page.entries), min(2 * size, _PAGE)
            entries = await read_many(observed, list(map(self._entry_key, records)), observed.get)
            for record, stored in zip(records, entries, strict=True):
                after, entry = record.key, await self._mapping.unexpired(stored)
                value, terms = self._inspect(entry)
                by_token = {await self.token(scope, term): term for term in terms}
                term = by_token.get(record.key[len(area) :].partition("/")[0])
                if entry is not None and term is not None:
                    if matches(term):
                        yield entry, value
                elif entry is None or value is not None:  # A later version may read what this one cannot.
                    unchanged = Check(self._entry_key(record), version_of(entry))
                    with suppress(Conflict, Unavailable):
                        await self._store.commit(Commit((), (record.key,), (unchanged,)))

    async def scan_map(
        self, scope: str, matches: Callable[[str], bool]
    ) -> AsyncGenerator[tuple[Entry, Any], None]:
        """Yield what `scan` would, without using the records."""
        found, scanned = list[tuple[str, Entry, Any]](), 0
        self._catalog.counts[self._mapping.name, "lookup_by_scan"] += 1
        async for page in pages(self._store, scope):
            if (scanned := scanned + len(page)) > _MAX_SCANNED:
                raise self._not_ready()
            for entry in await self._mapping.all_unexpired(page):
                value, terms = self._inspect(entry)
                found += [(term, entry, value) for term in terms if matches(term)]
        for _, entry, value in sorted(found, key=lambda each: each[0]):
            yield entry, value

    # The backfill

    async def _is_ready(self) -> bool:
        """Return whether the backfill is complete, and help with it otherwise."""
        self._ready = read_backfill(await self._store.get(self._state_key)).ready
        if not self._ready:
            self.start_backfill()
        return self._ready

    async def wait_ready(self, timeout_s: float) -> None:
        """Return when the backfill is complete, or raise `Unavailable`."""
        time, polls = self._catalog.runtime.ports.clock.monotonic, 0
        until = time() + timeout_s
        while not await self._is_ready():
            if time() >= until:
                raise self._not_ready()
            await asyncio.sleep(backoff_s(polls := polls + 1, first_s=0.002, longest_s=0.25))

    def _not_ready(self) -> Unavailable:
        return Unavailable(
            f"{self._index!r} is still being built",
            hint="wait with `await index.wait_ready()`, or see `coterie map indexes`",
            outcome=Outcome.NOT_APPLIED,
            retry_after_s=_POLL_S,
        )

    def start_backfill(self) -> None:
        """Run the backfill in the background until it is complete."""
        self._catalog.spawn(f"building {self._index!r}", self._backfill)

    async def _backfill(self) -> None:
        key, layout, store = self._state_key, self._catalog.layout, self._catalog.runtime.ports.store
        while not (state := read_backfill(entry := await store.get(key))).ready:
            checks = [Check(key, version_of(entry))]
            with suppress(Conflict):  # Another process is ahead. Leave the work to it.
                if entry is None:
                    await store.commit(Commit((Put(key, b""),), (), tuple(checks)))
                    continue
                state = await self._advance(state)
                checks.append(await layout.refresh())
                if INDEX + self._index.id in layout.tags.get(self._mapping.name, ()):
                    value = msgspec.msgpack.encode(state)
                else:
                    value = b""  # The index was dropped meanwhile, so start again.
                await store.commit(Commit((Put(key, value),), (), tuple(checks)))
                continue
            await asyncio.sleep(_POLL_S)

    async def _advance(self, state: Backfill) -> Backfill:
        """Index one page and return the new state."""
        if not state.after:
            await self._catalog.layout.announce({self._mapping.name: INDEX + self._index.id})
        page = await self._store.scan(self._entries, after=state.after, limit=_PAGE)
        await self._add(page.entries, defer=True)
        return Backfill(page.entries[-1].key) if page.more else Backfill(ready=True)
