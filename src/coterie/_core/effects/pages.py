"""The layout in the Store of one execution's records.

    tries            the count of failed attempts; absent until the first failure
    <number>         a page: one effect, and everything that the code has read since the previous page
    <number>.<part>  the leading parts of a page that is too large for one entry
    <key>/...        the pages of the call that was made with this key, written by the callee

A page is written once, in the commit of its effect. That commit requires that the node is still the owner,
that the page is absent, and that `tries` is unchanged. Rewriting `tries` therefore fences off an attempt:
neither its commits nor those of its callees can be applied afterwards, however late they arrive.
"""

from collections.abc import Awaitable, Callable, Sequence

import msgspec

from ..codec import record_decoder
from ..ports.context import Caller
from ..ports.store import ABSENT, Check, Commit, Entry, Put, version_of
from ..storage.commits import erase, joined, piece_bytes
from ..storage.reading import read_all
from ..storage.versions import move_key
from .journal import RAW, Journal, StepRecord, read_record
from .records import Record, RecordKind, up_to_last_effect

type Send = Callable[[Commit], Awaitable[int]]
"""A function that applies a commit and returns its revision."""

TRIES = "tries"
EFFECT = "effect"
"""The record name that shows a caller that its call has changed something."""


class Tries(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """The failures of an execution's attempts so far, and when the next attempt is due."""

    failures: int = 0
    deaths: int = 0
    """How many nodes in a row have died while running the execution."""
    outages: int = 0
    """How many attempts in a row have failed with an outage."""
    due: float = 0.0
    """When the next attempt may start, in Unix time."""


_encode = msgspec.msgpack.Encoder().encode
_read_tries = record_decoder(Tries, "the attempts at an execution")
_read_page = record_decoder(list[Record], "a page of an execution")


def read_tries(value: bytes) -> Tries:
    """Decode the value of an execution's `tries` entry."""
    return _read_tries(read_record(value).result)


def no_pages(prefix: str) -> tuple[Check, ...]:
    """Return checks that succeed only if no attempt has left anything to replay under `prefix`."""
    return Check(prefix + TRIES, ABSENT), Check(_page_key(prefix, 1), ABSENT)


def _page_key(prefix: str, page: int) -> str:
    return f"{prefix}{page:09}"


def with_first_version(entry: Entry, record: StepRecord) -> StepRecord:
    """Prepare an entry to be stored again. A replayed write must return the version that it first had."""
    is_page = entry.key.rpartition("/")[2].isdigit()
    if not is_page or record.detail:
        return record
    return msgspec.structs.replace(record, detail=b"%d" % entry.version)


class Pages:
    """The records of the execution under `prefix`, as seen by one attempt.

    `records` contains, in order, the records stored by earlier attempts and then those added by this attempt.
    """

    def __init__(self, journal: Journal, prefix: str) -> None:
        self.journal: Journal = journal
        self.prefix: str = prefix
        self.records: list[Record] = []
        self.tries: Tries = Tries()
        self.keys: set[str] = set()
        """The keys of all entries that may exist in the Store. `survey` adds the keys written by callees."""
        self.has_callees: bool = False
        """Whether this attempt has told a callee where to store its pages."""
        self._stored = 0  # How many of the records are in the Store.
        self._number = 0
        self._versions: dict[int, int] = {}  # The current version of each page.
        self.changed: set[str] = set()
        """The keys of the calls that are known to have had an effect."""
        self._lease: int | None = None
        self._tries_version = ABSENT

    @property
    def is_final(self) -> bool:
        """Whether everything that the code has read is stored, and is followed by an effect."""
        return not self.records or (
            self._stored == len(self.records) and self.records[-1].kind is RecordKind.EFFECT
        )

    @property
    def have_effects(self) -> bool:
        """Whether any record counts as an effect, as of the last `survey`."""
        return up_to_last_effect(self.records, self.changed) > 0

    @property
    def has_unstored_effect(self) -> bool:
        """Whether the reply to a call that had an effect is only in memory, as of the last `survey`."""
        return up_to_last_effect(self.records, self.changed) > self._stored

    def conditions(self, *more: Check) -> Commit:
        """Return a commit without writes that succeeds only while this attempt may still have effects."""
        owner = self.journal.owner
        tries = Check(self.prefix + TRIES, self._tries_version)
        return Commit((), (), (*owner.checks, tries, *more), owner.fences)

    def next_conditions(self) -> Commit:
        """Return the conditions for the next page."""
        return self.conditions(Check(self._key(self._number + 1), ABSENT))

    def caller(self, intent: Record, *, resent: bool) -> Caller:
        """Return where the callee of `intent` stores its pages, and the conditions for writing them."""
        self.has_callees = True
        # Also check the intent's page, so that a late duplicate of the call cannot act after it is deleted.
        conditions = self.conditions(Check(self._key(intent.page), self._versions[intent.page]))
        prefix = f"{self.prefix}{intent.answer.decode()}/"
        return Caller(prefix, conditions.checks, conditions.fences, self._lease or 0, resent)

    async def load(self) -> None:
        """Read the records that earlier attempts have stored."""
        entries = {entry.key: entry for entry in await self.survey()}
        self.records = []
        self._stored = 0
        self._number = 0
        for key, entry in entries.items():
            name = key[len(self.prefix) :]
            if name == TRIES:
                self.tries = read_tries(entry.value)
                self._tries_version = entry.version
            elif name.isdigit():
                page = await self.journal.open(entry.value)
                last = page.result[1:]  # After `RAW`: one byte that counts the leading parts, then data.
                parts = [await self.journal.open(entries[f"{key}.{part}"].value) for part in range(last[0])]
                records = _read_page(b"".join([*(part.result[1:] for part in parts), last[1:]]))
                self.records += records
                self._mark_stored(int(name), entry.version, first_version=int(page.detail or 0))
                self._lease = entry.lease  # All pages share a lease, or a replay might find only some.

    async def is_older(self, version: int) -> bool:
        """Return whether an entry with this version was certainly written before the first page."""
        first = self.records[0].version
        if not 0 < version < first:
            return False
        moved = await self.journal.store.get(move_key(self.prefix.partition("/")[0]))
        return version_of(moved) < first  # A move between engines writes in key order, not by age.

    async def survey(self) -> list[Entry]:
        """Read and return all entries under the prefix, including those written by callees."""
        entries = await read_all(self.journal.store, self.prefix)
        for entry in entries:
            self._track_key(entry.key)
            if "/" in entry.key[len(self.prefix) :] and read_record(entry.value).name == EFFECT:
                self.changed.add(self._page_or_call(entry.key))
        return entries

    async def append(self, added: Sequence[Record], commit: Commit, send: Send) -> int:
        """Send `commit` together with a new page, which holds all unstored records followed by `added`."""
        records = [*self.records[self._stored :], *added]
        key = self._key(self._number + 1)
        body = _encode(records)
        conditions = self.next_conditions()
        size = piece_bytes(self.journal.store)
        *parts, last = (body[at : at + size] for at in range(0, len(body), size))
        for number, part in enumerate(parts):
            put = await self._put(f"{key}.{number}", StepRecord("part", RAW + part))
            await self.journal.store.commit(joined(Commit((put,)), conditions))
        name = EFFECT if any(record.kind is RecordKind.EFFECT for record in records) else "intent"
        put = await self._put(key, StepRecord(name, RAW + bytes([len(parts)]) + last))
        version = await send(joined(commit, Commit((put,)), conditions))
        self.records += added
        self._mark_stored(self._number + 1, version)
        return version

    async def trim(self) -> None:
        """After a failed attempt, delete the records after the last effect, and store the rest."""
        await self.survey()
        kept = up_to_last_effect(self.records, self.changed)
        dropped = self.records[kept:]
        self.records = self.records[:kept]
        pages = [self._key(page) for page in sorted({each.page for each in dropped} - {0}, reverse=True)]
        if pages:
            self._stored = sum(0 < each.page < dropped[0].page for each in self.records)
        store = self.journal.store
        checks = self.conditions().checks
        await erase(store, pages[:-1], checks)  # Last page first, so that a crash leaves no gap.
        if self._stored < kept:
            await self.append((), Commit((), tuple(pages[-1:])), store.commit)
        dropped_ids = {
            *map(self._page_or_call, pages),
            *(r.answer.decode() for r in dropped if r.kind is RecordKind.INTENT),
        }
        unwanted = sorted(key for key in self.keys if self._page_or_call(key) in dropped_ids)
        await erase(store, unwanted, checks)
        self.keys.difference_update(unwanted)
        self.journal.keys.difference_update(unwanted)

    async def count(self, tries: Tries, lease: int) -> None:
        """Store `tries`, which fences off all earlier attempts.

        Raises `Conflict` if the owner has changed.
        """
        store = self.journal.store
        key = self.prefix + TRIES
        # Re-read the version, because an earlier write may have succeeded although its response was lost.
        self._tries_version = version_of(await store.get(key))
        self._track_key(key)
        put = Put(key, _encode(StepRecord(TRIES, _encode(tries))), lease)
        self._tries_version = await store.commit(joined(Commit((put,)), self.conditions()))
        self.tries = tries

    def _key(self, page: int) -> str:
        return _page_key(self.prefix, page)

    def _page_or_call(self, key: str) -> str:
        """Return the page number or the call key that an entry belongs to."""
        return key[len(self.prefix) :].partition("/")[0].partition(".")[0]

    def _mark_stored(self, page: int, version: int, *, first_version: int = 0) -> None:
        self._versions[page] = version
        for record in self.records[self._stored :]:
            record.page = page
            record.version = first_version or version
        self._number = page
        self._stored = len(self.records)

    async def _put(self, key: str, record: StepRecord) -> Put:
        self.keys.add(key)
        if self._lease is None:
            self._lease = await self.journal.lease()
        return await self.journal.put(key, record, self._lease)

    def _track_key(self, key: str) -> None:
        self.keys.add(key)
        self.journal.keys.add(key)
