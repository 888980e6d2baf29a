"""`IndexBinding`: how one process keeps an index unique, looks entries up in it, and builds it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from contextlib import aclosing, suppress
from functools import partial
from itertools import takewhile
from typing import Any

import msgspec

from ...errors import AlreadyExists, Conflict, InvalidArgument, Outcome, Unavailable
from ...kernel.membership import MembershipBlock
from ...kernel.reading import pages, read_all
from ...ports.background import backoff_s, wait_at_most
from ...ports.codec import record_decoder
from ...ports.store import ABSENT, Check, Commit, Entry, Put, Store, version_of
from .batches import read_many
from .deadlines import expires_at
from .draft import Draft
from .expiry import Expiry
from .fencing import unapplied
from .index_records import Claim, IndexDefinition, IndexRecords
from .layout import CODE, INDEX, UNIQUE, Layout, backfills_prefix
from .terms import MAX_LENGTH, target
from .upkeep import Upkeep
from .values import Item

__all__ = ["END", "Backfill", "IndexBinding", "read_backfill"]

END = "~"
"""Sorts after every term."""
_PAGE = 500
_MAX_SCANNED = 10_000
_UNIQUE_WAIT_S = 5.0
_CHECK_WAIT_S = 5.0
_NEW_CODE_WAIT_S = 30.0
_CHECK_PAGE = 100
_POLL_S = 1.0


class Backfill(msgspec.Struct, frozen=True, omit_defaults=True):
    """The progress of a backfill. Any process that declares the index can continue it."""

    after: str = ""
    """The last key that was indexed or, once `ready`, checked against `code`. Empty when none are left."""
    ready: bool = False
    code: str = ""
    """The fingerprint of the function that has built it, or that was last checked against it."""


_decode = record_decoder(Backfill, "the state of an index")


def read_backfill(entry: Entry | None) -> Backfill:
    """Return the progress that is stored below `backfills_prefix`."""
    return _decode(entry.value) if entry is not None and entry.value else Backfill()


class IndexBinding:
    """One index in a process that declares it. Lookups read the entries of the map through `observed`."""

    def __init__(
        self, upkeep: Upkeep, store: Layout, observed: Store, records: IndexRecords, expiry: Expiry
    ) -> None:
        self.definition: IndexDefinition[Any] = records.definition
        self._mapping = records.definition.mapping
        self._upkeep = upkeep
        self._store = store
        self._observed = observed
        self._records = records
        self._expiry = expiry
        self._state_key = backfills_prefix(upkeep.runtime.app.name) + records.definition.path
        tag = INDEX + self.definition.id
        self._tags = {tag, tag + UNIQUE} if self.definition.unique else {tag}
        self.has_new_code: bool = False
        """Whether the function has changed, and the entries have not all been checked against it yet."""
        self._ready = False
        self._checked = asyncio.Event()
        self._wait_until: float | None = None
        """Until when lookups and writes wait for the check of the function. None before it has begun."""
        self._differing = ""
        """The key of an entry for which the function gives a term that the index lacks."""

    # Writing

    async def update(self, draft: Draft, keys: Iterable[str]) -> None:
        """Add to `draft` what its writes of `keys` change in the index. It must have read these keys."""
        written = {key: self._written_terms(draft, key) for key in keys}
        claims = await self._records.draft(draft, written)
        if not self._ready:
            await unapplied(self.wait_ready(_UNIQUE_WAIT_S) if claims else self._is_ready())
        await self._trust_function()
        if claims:
            await unapplied(self._claim(draft, claims, written))

    def _written_terms(self, draft: Draft, stored: str) -> set[str]:
        if stored not in draft.puts:
            return set()
        written = self._mapping.opened(Entry(stored, draft.puts[stored], ABSENT))
        return self.definition.terms_of(self._mapping.codec.decode(written))

    async def amendment(self, writes: Commit) -> Commit | str:
        """Return what this index adds to the `writes` of a process that lacks it, or why it refuses them.

        Such writes do not wait for the backfill, and values that cannot be indexed are left out.
        """
        written = {
            put.key: self._records.inspect(Entry(put.key, put.value, ABSENT))[1] for put in writes.puts
        }
        written |= {key: set() for key in writes.deletes}
        if not all(key.startswith(self._records.entries) for key in written):
            raise InvalidArgument(f"{self.definition!r} does not cover these keys")
        await self._trust_function()
        draft = Draft(self._store)
        await draft.read_all(written)
        try:
            if claims := await self._records.draft(draft, written):
                await self._claim(draft, claims, written)
        except AlreadyExists as error:
            return error.message
        return draft.as_commit()

    async def _claim(self, draft: Draft, claims: dict[str, Claim], written: dict[str, set[str]]) -> None:
        """Raise `AlreadyExists` if another entry has a term; make the commit fail if one gets it first."""
        await self._await_check()
        scopes = sorted({self._records.scope(each.stored) for each in claims.values()})
        await self._together(
            partial(draft.read_all, claims), *(partial(self._records.catch_up, s) for s in scopes)
        )
        prefixes = [each.records for each in claims.values()]
        holders = await read_many(self._store, prefixes, partial(read_all, self._store))
        for (guard, (stored, term, _)), records in zip(claims.items(), holders, strict=True):
            others = [key for key in map(self._records.entry_key, records) if key != stored]
            if draft.reads.get(guard) is not None or others:
                draft.require_own_commit()  # The Store does not show what the rest of a group has written.
            for other in others:
                if term in (written[other] if other in written else await self._stored_terms(other)):
                    raise self._records.taken(stored)
            draft.put(guard, b"")

    async def _together(self, *reads: Callable[[], Awaitable[object]]) -> None:
        await read_many(self._store, reads, lambda read: read())

    async def _stored_terms(self, stored: str) -> set[str]:
        return self._records.inspect(await self._expiry.unexpired(await self._store.get(stored)))[1]

    # Reading

    async def lookup(
        self, scope: str, low: str, high: str | None, limit: int | None, after: str = ""
    ) -> AsyncGenerator[tuple[str, Item[Any]], None]:
        """Yield the entries in `scope` with the term `low`, or with one from `low` up to `high`.

        Each comes with the key of its record, which is above `after`.
        """

        def matches(term: str) -> bool:
            return term == low if high is None else low <= term < high

        if limit == 0:
            return
        if not await self._prepare_lookup(scope):
            found = self._scan_map(scope, matches)
        elif high is None:
            first = f"{await self._records.token(scope, low)}/"
            found = self._scan(scope, first, first + END, matches, limit)
        else:
            first, last = low[:MAX_LENGTH], high
            if len(high) > MAX_LENGTH:
                last = high[:MAX_LENGTH] + END
            found = self._scan(scope, first, last, matches, limit)
        seen: set[str] = set()
        async with aclosing(found):
            async for place, entry, value in found:
                if place > after and entry.key not in seen:
                    seen.add(entry.key)
                    yield place, Item(entry.key.removeprefix(scope), value, entry.version, expires_at(entry))
                    if len(seen) == limit:
                        return

    async def _prepare_lookup(self, scope: str) -> bool:
        """Index the pending entries; return whether the records are complete."""
        if self._ready or await self._is_ready():  # A backfill can add markers until it ends.
            await self._await_check()
            await self._together(self._is_ready, partial(self._records.catch_up, scope))
        return self._ready

    async def duplicates(self, limit: int) -> list[str]:
        """Return the keys of two entries that share a term, if the first `limit` records show any."""
        previous = Entry("", b"", ABSENT)
        await self._records.catch_up(self._records.entries)
        async for page in pages(self._store, self._records.area("terms/", self._records.entries)):
            for record in page:
                if record.key.partition("|")[0] == previous.key.partition("|")[0]:
                    if not await self._is_current(record):
                        continue
                    if await self._is_current(previous):
                        return [target(previous), target(record)]
                previous = record
            if (limit := limit - len(page)) <= 0:
                break
        return []

    async def _is_current(self, record: Entry) -> bool:
        stored = self._records.entry_key(record)
        entry = await self._expiry.unexpired(await self._store.get(stored))
        return entry is not None and any(
            put.key == record.key for put in await self._records.records_of(entry)
        )

    async def _scan(
        self,
        scope: str,
        first: str,
        last: str,
        matches: Callable[[str], bool],
        limit: int | None,
    ) -> AsyncGenerator[tuple[str, Entry, Any], None]:
        """Yield matching entries whose records lie between `first` and `last`."""
        area = self._records.area("terms/", scope)
        common = "".join(a for a, _ in takewhile(lambda p: p[0] == p[1], zip(first, last, strict=False)))
        after, size, more = first and area + first, min(limit or _PAGE, _PAGE), True
        while more:
            page = await self._store.scan(area + common, after=after, limit=size)
            records = [each for each in page.entries if each.key < area + last]
            more, size = page.more and len(records) == len(page.entries), min(2 * size, _PAGE)
            entries = await read_many(
                self._store, list(map(self._records.entry_key, records)), self._observed.get
            )
            for record, stored in zip(records, entries, strict=True):
                after, entry = record.key, await self._expiry.unexpired(stored)
                value, terms = self._records.inspect(entry)
                by_token = {await self._records.token(scope, term): term for term in terms}
                term = by_token.get(record.key[len(area) :].partition("/")[0])
                if entry is not None and term is not None and matches(term):
                    yield record.key, entry, value

    async def _scan_map(
        self, scope: str, matches: Callable[[str], bool]
    ) -> AsyncGenerator[tuple[str, Entry, Any], None]:
        """Yield what `_scan` would, without using the records."""
        found, scanned = list[tuple[str, Entry, Any]](), 0
        self._upkeep.counts[self._mapping.name, "lookup_by_scan"] += 1
        async for page in pages(self._store, scope):
            if (scanned := scanned + len(page)) > _MAX_SCANNED:
                raise self._not_ready()
            for entry in await self._expiry.all_unexpired(page):
                value, terms = self._records.inspect(entry)
                for term in filter(matches, terms):
                    record = self._records.record(entry.key, await self._records.token(scope, term))
                    found.append((record.key, entry, value))
        for each in sorted(found, key=lambda each: each[0]):
            yield each

    # The backfill

    async def _is_ready(self) -> bool:
        """Return whether the backfill is complete, and help with it otherwise."""
        await self.begin()
        await self._trust_function()
        return self._ready

    async def begin(self) -> None:
        """Start the backfill in the background, or the check of the function if the backfill is complete."""
        state = read_backfill(await self._store.get(self._state_key))
        self._ready = state.ready
        if state.ready:
            self._start_check(state)
        else:
            self._differing = ""
            self._upkeep.spawn(f"building {self.definition!r}", self._backfill)

    async def wait_ready(self, timeout_s: float) -> None:
        """Return when the backfill is complete, or raise `Unavailable`."""
        time, polls = self._upkeep.runtime.ports.clock.monotonic, 0
        until = time() + timeout_s
        while not await self._is_ready():
            if time() >= until:
                raise self._not_ready()
            await asyncio.sleep(backoff_s(polls := polls + 1, first_s=0.002, longest_s=0.25))

    def _not_ready(self) -> Unavailable:
        return Unavailable(
            f"{self.definition!r} is still being built",
            hint="wait with `await index.wait_ready()`, or see `coterie maps indexes`",
            outcome=Outcome.NOT_APPLIED,
            retry_after_s=_POLL_S,
        )

    async def _backfill(self) -> None:
        key, layout, store = self._state_key, self._store, self._upkeep.runtime.ports.store
        while not (state := read_backfill(entry := await store.get(key))).ready:
            checks = [Check(key, version_of(entry))]
            with suppress(Conflict):  # Another process is ahead. Leave the work to it.
                if entry is None:
                    await store.commit(Commit((Put(key, b""),), (), tuple(checks)))
                    continue
                state = await self._advance(state)
                checks.append(await layout.refresh())
                if INDEX + self.definition.id in layout.tags.get(self._mapping.name, ()):
                    value = msgspec.msgpack.encode(state)
                else:
                    value = b""  # The index was dropped meanwhile, so start again.
                await store.commit(Commit((Put(key, value),), (), tuple(checks)))
                continue
            await asyncio.sleep(_POLL_S)
        self._start_check(state)

    async def _advance(self, state: Backfill) -> Backfill:
        """Index one page and return the new state."""
        if not state.after:
            await self._store.announce(self._mapping.name, self._tags)
        page = await self._store.scan(self._records.entries, after=state.after, limit=_PAGE)
        if page.entries:
            await self._records.add(page.entries, defer=True)
        code = self.definition.code if not state.after or state.code == self.definition.code else ""
        return Backfill(page.entries[-1].key if page.more else "", not page.more, code)

    # The check that the function of this process gives the terms that the index has

    def _start_check(self, state: Backfill) -> None:
        if self._wait_until is None:
            self.has_new_code = state.code != self.definition.code or bool(state.after)
            self._wait_until = self._upkeep.runtime.ports.clock.monotonic() + _CHECK_WAIT_S
            self._upkeep.spawn(f"checking {self.definition!r}", self._check)

    async def _trust_function(self) -> None:
        """Wait a little for the check, and raise `Unavailable` if it has failed."""
        if self._wait_until is not None and not self._checked.is_set():
            await wait_at_most(self._checked, self._wait_until - self._upkeep.runtime.ports.clock.monotonic())
        if self._differing:
            raise Unavailable(
                f"{self.definition!r} lacks a term that its function gives for {self._differing!r}",
                hint="if the function has changed, raise its version; otherwise run `coterie maps reindex`",
                outcome=Outcome.NOT_APPLIED,
            )

    async def _await_check(self) -> None:
        """Raise `Unavailable` unless the records can be relied on. New code needs the whole check."""
        if self.has_new_code:
            await wait_at_most(self._checked, _NEW_CODE_WAIT_S)
        await self._trust_function()
        if self.has_new_code:
            raise Unavailable(
                f"{self.definition!r} has new code, and not all entries are checked against it yet",
                hint="a node is not ready during that check, so send it traffic only once it is",
                outcome=Outcome.NOT_APPLIED,
                retry_after_s=_POLL_S,
            )

    async def _check(self) -> None:
        await self._store.refresh()
        if not self._tags.issubset(self._store.tags.get(self._mapping.name, ())):
            await self._store.announce(self._mapping.name, self._tags)  # It has become unique.
        await self._check_entries(again=False)
        self.has_new_code = False
        self._checked.set()
        self._records.may_tidy = True
        self._records.start_tidying()
        if self._has_rivals():  # They may yet write an entry on which the two functions differ.
            while self._has_rivals():  # noqa: ASYNC110
                await asyncio.sleep(_POLL_S)
            await self._check_entries(again=True)

    def _has_rivals(self) -> bool:
        """Return whether a node declares this index with other code."""
        start, members = self.definition.path + CODE, self._upkeep.runtime.block(MembershipBlock).members
        codes = (each for member in members for each in member.indexes if each.startswith(start))
        return any(each != start + self.definition.code for each in codes)

    async def _check_entries(self, *, again: bool) -> None:
        """Check the first entries, and all unless this code has been checked. Processes share that work."""
        store, code, after = self._store, self.definition.code, ""
        while (state := read_backfill(entry := await store.get(self._state_key))).ready:
            page = await store.scan(self._records.entries, after=after, limit=_PAGE if after else _CHECK_PAGE)
            if differing := await self._records.first_lacking(page.entries):
                self._differing = differing
                self._checked.set()
                await self._trust_function()  # It raises, so the check is logged and repeated.
            is_shared = state.code == code and not again
            if is_shared and not state.after:
                break
            after = max(page.entries[-1].key, state.after if is_shared else "") if page.more else ""
            with suppress(Conflict):
                put = Put(self._state_key, msgspec.msgpack.encode(Backfill(after, ready=True, code=code)))
                await store.commit(Commit((put,), (), (Check(put.key, version_of(entry)),)))
                again = False
            if not after:
                break
        self._differing = ""
