"""How an index is kept in the Store, below `{app}/derived/{map}/{index id}/`.

* `terms/{tenant}{token}/|{key}` says that an entry has a term.
* `pending/|{key}` says that a program without this index has written the entry.
* `unique/{tenant}{token}` is a guard: writers that want the same unique term conflict on it.

Once the backfill is complete, every term of an entry has its record, or the entry is pending. Extra records
do no harm, because a lookup checks each entry that it finds. So adding a record never needs a check.
"""

from __future__ import annotations

import asyncio
import hmac
import logging
from collections.abc import AsyncGenerator, Callable, Iterable, Sequence
from contextlib import suppress
from os.path import commonprefix
from typing import TYPE_CHECKING, Any

import msgspec

from ..background import backoff_s
from ..codec import record_decoder
from ..codec.encryption import MissingKey
from ..errors import AlreadyExists, Conflict, CorruptData, NotRunning, Outcome, TooLarge, Unavailable
from ..membership import Member
from ..ports.store import ABSENT, Check, Commit, Entry, Put, version_of
from ..runtime.reading import pages, read_all
from .catalog import Catalog
from .fencing import unapplied
from .maintenance import in_batches, read_many
from .terms import shortened
from .transactions import Transaction

if TYPE_CHECKING:
    from .indexes import Index

__all__ = ["Backfill", "IndexRecords", "read_backfill"]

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
    """The last key that the current pass has indexed."""
    mixed: bool = False
    """Whether a node without the index ran during the current pass."""
    filled: bool = False
    """Whether a pass is complete. From then on, uniqueness can be checked."""
    ready: bool = False
    """Whether a pass that was not `mixed` is complete. From then on, lookups use the records."""


_decode = record_decoder(Backfill, "the state of an index")
_decode_member = record_decoder(Member, "a member")


def read_backfill(entry: Entry | None) -> Backfill:
    """Return the state that an entry of the catalog holds."""
    return _decode(entry.value) if entry is not None and entry.value else Backfill()


class IndexRecords:
    """One index in one process. A `scope` is the prefix of the map's entries, including the tenant."""

    def __init__(self, catalog: Catalog, index: Index[Any, Any]) -> None:
        if index.path not in catalog.runtime.indexes:
            raise NotRunning(f"{index!r} was declared too late", hint="declare it before the node starts")
        self._catalog = catalog
        self._index = index
        self._mapping = index.mapping
        self._store = catalog.store
        self._entries: str = catalog.runtime.bindings[index.mapping].prefix
        self._prefix = f"{catalog.derived(index.mapping.name)}{index.id}/"
        self._state_key = catalog.prefix + index.path
        self._filled = False
        self._secrets: dict[str, bytes] = {}

    def _below(self, kind: str, stored: str) -> str:
        return self._prefix + kind + stored.removeprefix(self._entries)

    def _scope(self, stored: str) -> str:
        if not self._mapping.per_tenant:
            return self._entries
        return stored[: stored.index("/", len(self._entries)) + 1]

    def _area(self, kind: str, scope: str) -> str:
        return self._below(kind, scope).replace("|", "%7C")

    def _record(self, stored: str, token: str) -> str:
        key = stored.removeprefix(self._entries)
        record = f"{self._area('terms/', self._scope(stored))}{token}/|{key}"
        if (excess := len(record.encode(errors="replace")) - self._store.guarantees.max_key_bytes) > 0:
            raise TooLarge(
                f"the key {key!r:.80} is {excess} bytes too long for {self._index!r}",
                hint="store the entry under a shorter key",
            )
        return record

    def _entry_key(self, record: Entry) -> str:
        return self._entries + record.key.partition("|")[2]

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

    async def update(self, txn: Transaction, stored: str, former: Entry | None) -> None:
        """Add to `txn` what its write of the key `stored` changes in the index."""
        before, after, scope = set[str](), self._written_terms(txn, stored), self._scope(stored)
        with suppress(MissingKey):
            before = self._inspect(former)[1]
        for term in sorted(after - before):
            token = await self.token(scope, term)
            txn._puts[self._record(stored, token)] = b""
            if self._index.unique:
                await unapplied(self._claim(txn, stored, term, token))
        for term in sorted(before - after)[: _MAX_REMOVED // len(self._mapping.indexes)]:
            token = await self.token(scope, term)
            with suppress(TooLarge):  # Then the record cannot exist.
                txn._deletes.add(self._record(stored, token))
            if self._index.unique and (guard := self._area("unique/", scope) + token) not in txn._puts:
                txn._deletes.add(guard)

    def _written_terms(self, txn: Transaction, stored: str) -> set[str]:
        if stored not in txn._puts:
            return set()
        written = self._mapping.opened(Entry(stored, txn._puts[stored], ABSENT))
        return self._index.terms_of(self._mapping.codec.decode(written))

    async def _claim(self, txn: Transaction, stored: str, term: str, token: str) -> None:
        """Raise `AlreadyExists` if another entry has `term`; make the commit fail if one gets it first."""
        if not self._filled:
            await self.wait(lambda state: state.filled, _UNIQUE_WAIT_S)
        scope = self._scope(stored)
        guard = self._area("unique/", scope) + token
        claimed, _ = await asyncio.gather(txn._read(guard), self.catch_up(scope))
        txn._reads.setdefault(guard, claimed)
        records = await read_all(self._store, f"{self._area('terms/', scope)}{token}/")
        others = [key for key in map(self._entry_key, records) if key != stored]
        if claimed is not None or others:
            txn._leave_group()  # The Store does not show what the rest of a group has written.
        taken = guard in txn._puts
        for other in others:
            if other in txn._maintained:
                taken |= term in self._written_terms(txn, other)
            else:
                taken |= term in self._inspect(await self._mapping.unexpired(await self._store.get(other)))[1]
        if taken:
            raise AlreadyExists(
                f"{self._mapping.name}[{stored.removeprefix(scope)!r}] cannot be written: "
                f"another entry has the same term in the unique index {self._index.name!r}",
                hint="use another value, or change the other entry in the same transaction",
            )
        txn._deletes.discard(guard)
        txn._puts[guard] = b""

    async def _add(self, entries: Iterable[Entry], *, defer: bool = False) -> None:
        """Write the records of entries. With `defer`, those that cannot be decrypted become pending."""
        keys: list[tuple[str, str]] = []
        for entry in entries:
            try:
                for term in sorted(self._inspect(entry)[1]):
                    token = await self.token(self._scope(entry.key), term)
                    keys.append((entry.key, self._record(entry.key, token)))
            except CorruptData:
                if not defer:
                    raise
                keys.append((entry.key, self._below("pending/|", entry.key)))

        async def commit(batch: Sequence[str]) -> None:
            await self._store.commit(Commit(tuple(Put(key, b"") for key in batch)))

        await in_batches(self._mapping, keys, self._store.guarantees.max_commit_keys, commit)

    async def catch_up(self, scope: str) -> None:
        """Index the entries that programs without this index have written."""

        async def clear(markers: Sequence[Entry]) -> None:
            checks = tuple(Check(each.key, each.version) for each in markers)
            with suppress(Conflict):  # An entry was written again. The next lookup indexes it.
                await unapplied(self._store.commit(Commit((), tuple(each.key for each in markers), checks)))

        async for page in pages(self._store, self._below("pending/|", scope)):
            if keys := list(map(self._entry_key, page)):
                await unapplied(self._add(filter(None, await read_many(self._store, keys))))
                await in_batches(self._mapping, zip(keys, page, strict=True), 16, clear)

    # Reading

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
            entries = await read_many(observed, list(map(self._entry_key, records)))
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

    async def state(self) -> Backfill:
        """Return the progress of the backfill, and help with it unless it is complete."""
        state = read_backfill(await self._store.get(self._state_key))
        self._filled = state.filled
        if not state.ready:
            self.start_backfill()
        return state

    async def wait(self, reached: Callable[[Backfill], bool], timeout_s: float) -> None:
        """Return when the backfill has reached a state, or raise `Unavailable`."""
        time, polls = self._catalog.runtime.ports.clock.monotonic, 0
        until = time() + timeout_s
        while not reached(await self.state()):
            if time() >= until:
                raise self._not_ready()
            await asyncio.sleep(backoff_s(polls := polls + 1, first_s=0.002, longest_s=0.25))

    def _not_ready(self) -> Unavailable:
        return Unavailable(
            f"{self._index!r} is still being built",
            hint="the backfill ends after every node declares the index; see `coterie map indexes`",
            outcome=Outcome.NOT_APPLIED,
            retry_after_s=_POLL_S,
        )

    def start_backfill(self) -> None:
        """Run the backfill in the background until it is complete."""
        self._catalog.spawn(f"building {self._index!r}", self._backfill)

    async def _backfill(self) -> None:
        key = self._state_key
        while not (state := read_backfill(entry := await self._store.get(key))).ready:
            # Register first. A process that starts writing afterwards marks its writes as pending.
            advanced = state if entry is None else await self._advance(state)
            if advanced is not None:
                put = Put(key, msgspec.msgpack.encode(advanced))
                with suppress(Conflict):  # Another process is ahead. Leave the work to it.
                    await self._store.commit(Commit((put,), (), (Check(key, version_of(entry)),)))
                    continue
            await asyncio.sleep(_POLL_S)

    async def _advance(self, state: Backfill) -> Backfill | None:
        """Index one page and return the new state, or None if older nodes have to stop first."""
        members = await read_all(self._store, f"{self._catalog.runtime.app.name}/member/")
        mixed = any(self._index.path not in _decode_member(each.value).indexes for each in members)
        if mixed and state.filled and not state.after:
            return None
        mixed |= state.mixed
        page = await self._store.scan(self._entries, after=state.after, limit=_PAGE)
        await self._add(page.entries, defer=True)
        if page.more:
            return Backfill(page.entries[-1].key, mixed, state.filled)
        return Backfill(filled=True, ready=not mixed)
