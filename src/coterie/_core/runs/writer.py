"""How the owning node stores a run: normally as one entry, the head, with the journal inside it.

The version of the head is the fence. A node that has been replaced, or whose run has been cancelled, holds an
old version and therefore cannot write.

New records are buffered in memory until the next commit. The run commits before an external effect, before a
wait, and when it ends. A transaction step is itself such a commit, and carries everything that is buffered,
even the creation of the run.

A commit writes all records into the head as long as they are small and no other call is in progress. (Calls
in progress depend on the head's version, which such a commit would change.) Otherwise the journal spills:
from then on, each commit writes its new records to a separate entry, a page, and leaves the head alone. The
journal is the union of the records in the head and in all pages.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple, TypeVar

from msgspec.structs import replace

from ..cluster.claims import Lost
from ..effects import OUTAGES, Journal, StepRecord, is_cancelled, read_record, retry_during_outage
from ..errors import Conflict, CoterieError, InvalidArgument, LeaseLost, Unavailable
from ..ports.store import ABSENT, Check, Commit, Entry, Fence, Put, Store, version_of
from ..replay.event_loop import MustPark
from ..storage.commits import erase, joined, size_of
from ..storage.reading import pages, read_all
from .client import Runs
from .keys import RunKeys
from .output_log import OutputState, OutputWriter, read_items, read_output_state
from .payloads import MAX_BYTES, Payloads, RunJournal, is_verbatim, pieces_of
from .state import (
    START_SUFFIX,
    Parent,
    RunHead,
    Status,
    encode,
    ordered_records,
    read_answers,
    read_head,
    read_journal,
    read_signals,
)

__all__ = ["OwnedRun", "read_records", "stale_pieces"]

_log = logging.getLogger("coterie.workflows")
T = TypeVar("T")

_MAX_INLINE_BYTES = 1500
"""The limit on the arguments plus the journal in a head. PostgreSQL compresses rows of over 2 kB."""
_MANY_RECORDS = 10_000
"""A node that takes over a run needs about a second to read this many records."""
_REPORT = "-report/"
"""Follows a step's key in the entries that hold the query answers which the step has reported.

These entries are deleted with the journal's pages, but the slash keeps them from being read as pages.
"""


class _Write(NamedTuple):
    """A commit that stores `records`, and also `head` unless that is None."""

    commit: Commit
    head: RunHead | None
    records: Mapping[str, StepRecord]


class OwnedRun:
    """The owner's copy of a run's stored state. If `version` is `ABSENT`, the first commit creates it."""

    fences: tuple[Fence, ...] = ()
    is_branching: bool = False
    """Whether calls are in progress in separate asyncio tasks."""
    output: OutputWriter | None = None
    """The writer for the run's outputs. None until a step has written to an output."""
    _has_warned = False

    def __init__(self, runs: Runs, head: RunHead, version: int) -> None:
        self.runs: Runs = runs
        self.path: str = head.path
        self.key: str = runs.keys.head(self.path)
        self.head: RunHead = head
        """The run's current state. If this object is not `stored`, the next commit stores it."""
        self.stored: RunHead | None = head if version else None
        self.version: int = version
        self.checks: tuple[Check, ...] = (Check(self.key, version),)
        """The fence: checks that only the current owner's commits pass."""
        self.records: dict[str, StepRecord] = {}
        """The records of the body's calls and their undos, by position."""
        self.answers: dict[str, bytes] = {}
        """The run's answers to queries, by name."""
        self.writing: asyncio.Lock = asyncio.Lock()
        """Held while this node stores records or the head, or checks whether it still owns the run."""
        self.created: asyncio.Future[bool] | None = None
        """Tells the caller that starts an unstored run whether it was created. False: nothing was stored."""
        self.is_in_doubt: bool = False
        """Whether a write of the head got no response, and so may still be applied."""
        self.has_stray_keys: bool = False
        """Whether a failed attempt may have left entries that are missing from `journal.keys`."""
        self.payloads: Payloads = runs.payloads(self.path, self)
        self.journal: Journal = self._open_journal()
        """The journal in which the executions of steps store their own pages."""
        self._unstored: dict[str, StepRecord] = {}
        self._pages = 0  # How many pages this owner has drafted, or 1 if only earlier owners spilled.
        self._stored_answers: Mapping[str, bytes] = {}

    def _open_journal(self) -> Journal:
        prefix = self.runs.keys.journal(self.path, self.head.turn)
        return RunJournal(self.runs.store, prefix, owner=self, payloads=self.payloads)

    async def load(self) -> None:
        """Read the records that earlier owners have stored."""
        self.payloads.has_pieces = True
        self.records, entries = await self.retry_outages(partial(read_records, self.runs, self.head))
        self.journal.keys.update(entry.key for entry in entries)
        self._pages = int(any(_is_page(entry, self.journal.prefix) for entry in entries))

    async def arguments(self) -> bytes:
        """Return the encoded arguments of the run."""
        kept = self.head.arguments
        return kept if is_verbatim(kept) else await self.retry_outages(partial(self.payloads.read, kept))

    # Records.

    @property
    def is_saved(self) -> bool:
        """Whether the head and all records in memory have been committed to the Store."""
        return not self._unstored and self.head is self.stored

    def add(self, position: str, record: StepRecord) -> None:
        """Buffer a record for the next commit. It replaces the call's start record."""
        self.records[position] = self._unstored[position] = record
        self.records.pop(position + START_SUFFIX, None)

    async def save(self) -> None:
        """Commit the head and all buffered records. Raises `Lost` if this node is not the owner."""
        if not self.is_saved:
            await self.store({})

    async def update_head(self, **changes: Any) -> None:
        """Change fields of the head, and commit it with all buffered records."""
        await self.store(changes)

    async def store(
        self,
        changes: Mapping[str, Any],
        also: Commit | None = None,
        new: tuple[str, StepRecord] | None = None,
    ) -> bool:
        """Like `update_head`, but commit `also` and a `new` record too. Return False if a check fails.

        If a check fails, nothing has changed. A `new` record is rejected if a transaction has already
        committed a record at its position.
        """
        async with self.writing:
            if self.is_in_doubt:
                await self._resolve_doubt()
            if new is not None and new[0] in self.records:
                return False
            if not (changes or also or new) and self.is_saved:  # Another branch has already saved.
                return True
            write = await self._draft(replace(self.head, **changes) if changes else self.head, new)
            version = await self._commit_with_retries(
                write.commit if also is None else joined(write.commit, also)
            )
            if version is not None:
                self._note_stored(write, version)
            return version is not None

    async def transact(
        self, position: str, record: StepRecord, send: Callable[[Commit], Awaitable[int]]
    ) -> int:
        """Store a transaction's record. `send` adds the transaction's own writes and commits once."""
        # The head does not change, so transactions can commit concurrently.
        if self._pages and self.is_saved and not self.head.takeovers:
            return await self._transact(position, record, send)
        async with self.writing:
            return await self._transact(position, record, send)

    async def _transact(
        self, position: str, record: StepRecord, send: Callable[[Commit], Awaitable[int]]
    ) -> int:
        write = await self._draft(self.head, (position, record))
        try:
            version = await send(write.commit)
        except Conflict:
            raise
        except BaseException as error:
            self.is_in_doubt |= write.head is not None
            if self.stored is None and isinstance(error, OUTAGES):
                raise self._fail_to_create(error) from error
            raise
        self._note_stored(write, version)
        return version

    async def committed(self, position: str) -> StepRecord | None:
        """Return the record of a transaction that committed although its response was lost, or None."""
        if self.is_in_doubt:
            async with self.writing:
                await self._resolve_doubt()
        if self._pages and position not in self.records:
            entry = await self.retry_outages(partial(self.runs.store.get, self.journal.prefix + position))
            if entry is not None:
                self.records |= read_journal(
                    await self.retry_outages(partial(self.payloads.read, entry.value))
                )
        return self.records.get(position)

    async def _draft(self, head: RunHead, new: tuple[str, StepRecord] | None) -> _Write:
        """Build the commit that stores `head`, the buffered records, and a `new` record."""
        records, change = dict(self._unstored), self.runs.keys.change
        if new is not None:
            records[new[0]] = new[1]
        if not records:
            return _Write(change(self.stored, self.version, head), head, records)
        if head.takeovers and not all(position.endswith(START_SUFFIX) for position in records):
            head = replace(head, takeovers=0)  # A step has finished, so the run is making progress.
        if not self._pages and not self.is_branching:
            journal = encode(self.records | records)
            if len(journal) + len(head.arguments) <= _MAX_INLINE_BYTES:
                has_moved, head = (
                    head is not self.stored,
                    replace(head, journal=self.payloads.encode(journal)),
                )
                if has_moved:
                    return _Write(change(self.stored, self.version, head), head, records)
                return _Write(Commit((Put(self.key, encode(head)),), (), self.checks), head, records)
        self._pages += 1
        # The page for a `new` record is named after its position, so that at most one such page is stored.
        key = self.journal.prefix + (f"{head.claims}-{self._pages}" if new is None else new[0])
        self.journal.keys.add(key)
        page = Put(key, await self._keep(encode(records), "the results of the run's steps"))
        commit = Commit((page,), (), (*self.checks, Check(key, ABSENT)))
        if head is self.stored:
            return _Write(commit, None, records)
        return _Write(joined(change(self.stored, self.version, head), commit), head, records)

    def _note_stored(self, write: _Write, version: int) -> None:
        for position, record in write.records.items():
            if self._unstored.pop(position, None) is None and not position.endswith(START_SUFFIX):
                self.records[position] = record
        if write.head is not None:
            self.adopt(write.head, version)
        elif len(self.records) >= _MANY_RECORDS and not self._has_warned:
            self._has_warned = True
            text = "the run %s has %d records: continue_as_new would speed up its recovery"
            _log.warning(text, self.path, _MANY_RECORDS)

    def adopt(self, head: RunHead, version: int) -> None:
        """Record that the Store has `head` at `version`, and that this node still owns the run."""
        self.head = self.stored = head
        self.version, self.checks = version, (Check(self.key, version),)
        if self.created is not None and not self.created.done():
            self.created.set_result(True)

    # Commits whose response was lost.

    async def _commit_with_retries(self, commit: Commit) -> int | None:
        """Commit, retrying for as long as an outage lasts. Return the revision, or None if a check failed.

        The commit must include `self.checks`. After a lost response, its first write is read back to tell
        whether it was applied. Raises `Lost` if the run has another owner.
        """
        try:
            return await self.runs.store.commit(commit)  # The first attempt almost always succeeds.
        except (asyncio.CancelledError, CoterieError) as error:
            if is_cancelled():
                self.is_in_doubt |= bool(commit.puts) and commit.puts[0].key == self.key
                raise
            if self.stored is None:
                raise self._fail_to_create(error) from error
            if not isinstance(error, (asyncio.CancelledError, Conflict, *OUTAGES)):
                raise
        return await self.retry_outages(partial(self._commit_again, commit))

    async def _commit_again(self, commit: Commit) -> int | None:
        with suppress(Conflict):  # The conflict may be with an earlier attempt whose response was lost.
            return await self.runs.store.commit(commit)
        key, value = (commit.puts[0].key, commit.puts[0].value) if commit.puts else (commit.deletes[0], None)
        entry = await self.runs.store.get(key)
        has_landed = (entry and entry.value) == value
        if not has_landed or key != self.key:
            await self.check_owned()
        return version_of(entry) if has_landed else None

    def _fail_to_create(self, error: BaseException) -> Lost:
        """Report an outage to the starter, rather than wait it out with a run that exists only here."""
        if not isinstance(error, Conflict | InvalidArgument | LeaseLost):
            self.is_in_doubt = True
            if self.created is not None and not self.created.done():
                self.created.set_exception(
                    error if isinstance(error, CoterieError) else Unavailable(repr(error))
                )
        return Lost()

    async def _resolve_doubt(self) -> None:
        """Bump the head's version, so that a write in doubt has either been applied or never will be."""
        store, stored = self.runs.store, self.stored
        while (
            entry := await self.retry_outages(partial(store.get, self.key))
        ) and entry.version == self.version:
            with suppress(Conflict):
                await self.retry_outages(
                    partial(store.commit, Commit((Put(self.key, entry.value),), (), self.checks))
                )
        if entry is None or stored is None:
            raise Lost
        head, pivot = read_head(entry.value), self.head.pivot
        if not head.has_claim_of(stored) or head.cause != stored.cause:
            raise Lost
        if head.journal:
            self.records = (
                read_journal(await self.retry_outages(partial(self.payloads.read, head.journal)))
                | self.records
            )
        self.adopt(head, entry.version)
        self.is_in_doubt = False
        if pivot != head.pivot:
            self.head = replace(head, pivot=pivot)

    async def check_owned(self) -> None:
        """Raise `Lost` if this node does not own the run any more."""
        version = self.version
        stored = version_of(await self.retry_outages(partial(self.runs.store.get, self.key)))
        # If this owner has committed during the read, a different version proves nothing.
        if stored != version and version == self.version:
            raise Lost

    async def wait_for_child(self, position: str, waiting: Awaitable[T]) -> T:
        """Await the end of the child run that is the step at `position`."""
        return await waiting

    async def retry_outages(self, ask: Callable[[], Awaitable[T]]) -> T:
        """Call `ask` and return its result, retrying for as long as the Store is unavailable."""
        return await retry_during_outage(ask, self.runs.entropy.random)

    # Other entries.

    async def commit(self, puts: tuple[Put, ...], *checks: Check) -> bool:
        """Write entries other than the head. Return False if one of `checks` fails. Raises `Lost`."""
        await self.save()
        async with self.writing:
            return await self._commit_with_retries(Commit(puts, (), (*self.checks, *checks))) is not None

    async def delete(self, keys: Sequence[str]) -> None:
        """Delete entries. Raises `Lost` if this node is not the owner, since the new owner may need them."""
        try:
            await self.retry_outages(partial(erase, self.runs.store, keys, self.checks))
        except Conflict:
            raise Lost from None

    async def store_answers(self, *extra: Put) -> None:
        """Store the run's answers to queries, if they have changed or there are `extra` writes."""
        if extra or self.answers != self._stored_answers:
            await self.save()
            async with self.writing:
                answers = dict(self.answers)
                await self._commit_with_retries(Commit((self._put_answers(), *extra), (), self.checks))
                self._stored_answers = answers

    async def report(self, key: str, query: str, answer: bytes) -> None:
        """Store the answer to a query, and record that it came from the step with this key."""
        put = await self.journal.put(f"{key}{_REPORT}{query}", StepRecord(query, answer))
        self.answers[query] = answer
        await self.store_answers(put)

    async def reported(self, key: str, query: str) -> bytes | None:
        """Return the last answer that the step with this key has given to a query."""
        entry = await self.retry_outages(partial(self.runs.store.get, f"{key}{_REPORT}{query}"))
        return None if entry is None else (await self.journal.open(entry.value)).result

    async def load_answers(self) -> None:
        """Read the stored query answers. A replay cannot rebuild answers set by steps or earlier turns."""
        entry = await self.retry_outages(partial(self.runs.store.get, self.runs.keys.answers(self.path)))
        if entry is not None:
            self.answers = {
                name: self.runs.payload_hook.decode(kept) for name, kept in read_answers(entry.value).items()
            }

    def _put_answers(self, lease: int = 0) -> Put:
        encoded = {name: self.runs.payload_hook.encode(value) for name, value in self.answers.items()}
        return Put(self.runs.keys.answers(self.path), encode(encoded), lease)

    async def load_output(self) -> None:
        """Reopen the run's outputs, and retract the items of unfinished steps. Call `load` first."""
        entry = await self.retry_outages(partial(self.runs.store.get, self.runs.keys.output_state(self.path)))
        if entry is not None:
            state = read_output_state(entry.value)
            self.output = OutputWriter(self, state)
            if state.archive:
                await self.output.begin_again(
                    await self.retry_outages(partial(read_items, self.runs, self.path, state))
                )
            else:
                await self.output.retract()

    def step_id(self, position: str) -> str:
        """Return the id that identifies a step in the run's outputs."""
        return f"{self.head.turn}:{position}"

    def is_finished(self, step: str) -> bool:
        """Return whether the step with this `step_id` will not run again, even after a crash."""
        turn, _, position = step.partition(":")
        return int(turn) != self.head.turn or (position in self.records and position not in self._unstored)

    async def _archive_output(self, state: OutputState, lease: int) -> Put:
        """Return the write that stores all of the run's outputs as one value that expires with `lease`."""
        keys = self.runs.keys
        items = await self.retry_outages(partial(read_items, self.runs, self.path, state))
        archive = await self._keep(encode(items), "the output", lease, keys.output_archive(self.path))
        return Put(keys.output_state(self.path), encode(replace(state, open=(), archive=archive)), lease)

    async def mailbox(self) -> tuple[list[tuple[str, bytes]], Check]:
        """Return the pending signals, and a check that fails if they change."""
        key = self.runs.keys.mail(self.path)
        entry = await self.retry_outages(partial(self.runs.store.get, key))
        return [] if entry is None else read_signals(entry.value), Check(key, version_of(entry))

    async def _keep(self, value: bytes, what: str, lease: int = 0, under: str = "") -> bytes:
        """Return the stored form of a value; raise `MustPark` if the value is too large."""
        if self.payloads.is_plain(value):
            return value
        try:
            return await self.retry_outages(partial(self.payloads.keep, value, lease, under))
        except InvalidArgument as error:
            raise MustPark(f"{what} cannot be stored: {error}") from error
        except Conflict:
            raise Lost from None

    # Ending a turn, and ending the run.

    async def next_turn(self, **changes: Any) -> None:
        """Start the next turn, with an empty journal."""
        arguments = changes["arguments"] = await self._keep(changes["arguments"], "the new arguments")
        old, began = await self._garbage(arguments), self.runs.clock.time()
        self._unstored.clear()
        await self.update_head(
            turn=self.head.turn + 1, began=began, journal=b"", pivot="", takeovers=0, recorded=0, **changes
        )
        self.records, self._pages, self.journal = {}, 0, self._open_journal()
        await self.delete(old)

    def history(self) -> bytes:
        """Return the encoded journal for a finished run's head, truncated if it is huge."""
        journal, count = encode(self.records), len(self.records)
        while len(journal) > MAX_BYTES // 2:
            journal = encode(dict(ordered_records(self.records)[: (count := count // 2)]))
        return journal

    async def end(self, **changes: Any) -> None:
        """Store the run's outcome in a head that expires, and delete the run's pages."""
        runs = self.runs
        mailbox = Check(runs.keys.mail(self.path), ABSENT)  # Most mailboxes are empty, so skip the read.
        async with self.writing:
            if self.is_in_doubt:
                await self._resolve_doubt()
            ended = replace(self.head, ended=runs.clock.time(), slot="", **changes)
            while not await self._try_to_end(ended, mailbox):
                mail, mailbox = await self.mailbox()
                ended = replace(ended, unread=dict(Counter(name for name, _ in mail)))
        if ended.unread:
            _log.warning("the run %s %s", self.path, ended.left_unread)

    async def _try_to_end(self, ended: RunHead, mailbox: Check) -> bool:
        """Commit the final head. Return False if the mailbox has changed or the head's lease was lost."""
        retention = self.runs.retention_of(ended)
        try:
            is_unwanted = ended.keep_s == 0 and ended.status is Status.DONE and self.output is None
            if is_unwanted and (ending := await self._discard(mailbox)):
                later: Sequence[str] = ()
            else:
                lease = retention.lease_nowait() or await self.retry_outages(retention.lease)
                ended, ending, later = await self._retain(ended, mailbox, lease)
            version = await self._commit_with_retries(ending)
        except LeaseLost:
            retention.forget()
            return False
        if version is None:
            return False
        self._unstored.clear()
        self.adopt(ended, version)
        if later:
            await self.delete(later)
        return True

    async def _discard(self, mailbox: Check) -> Commit | None:
        """Return a commit that deletes the whole run, or None if the run does not fit in one commit."""
        keys = self.runs.keys
        indexes = [] if self.stored is None else keys.indexes(self.stored, self.path)
        others = [keys.answers(self.path)] * bool(self.answers) + [mailbox.key] * bool(mailbox.version)
        commit = Commit((), (self.key, *indexes, *others, *await self._garbage()), (*self.checks, mailbox))
        return commit if size_of(commit) <= self.runs.store.guarantees.max_commit_keys else None

    async def _retain(
        self, ended: RunHead, mailbox: Check, lease: int
    ) -> tuple[RunHead, Commit, Sequence[str]]:
        """Return the final head in stored form, its commit, and the keys to delete afterwards."""
        keys, result, arguments = self.runs.keys, ended.result, ended.arguments
        if pieces_of(arguments):
            whole = await self.retry_outages(partial(self.payloads.read, arguments))
            arguments = await self._keep(whole, "the arguments of the run", lease)
        kept = await self._keep(result, "the result of the run", lease)
        journal = ended.journal and await self._keep(ended.journal, "the journal", lease)
        garbage = await self._garbage(arguments, kept, journal)
        if self.output is not None:
            entries = await self.retry_outages(
                partial(read_all, self.runs.store, keys.output_pages(self.path))
            )
            garbage += (entry.key for entry in entries)
        # While there may be pages to delete, `owner` stays set, so that the `own/` index entry can be found.
        ended = replace(
            ended, arguments=arguments, result=kept, journal=journal, owner=ended.owner if garbage else ""
        )
        ending = keys.change(self.stored, self.version, ended, lease=lease)
        puts, deletes, checks = ending.puts, ending.deletes, (*ending.checks, mailbox)
        if self.answers:
            puts += (self._put_answers(lease),)
        if self.output is not None:
            puts += (await self._archive_output(self.output.state, lease),)
        if mailbox.version != ABSENT:
            deletes += (mailbox.key,)
        if ended.parent is not None:
            copy = await self.retry_outages(partial(self._copy_to_parent, ended.parent, ended, result))
            puts, checks = puts + copy.puts, checks + copy.checks
        room = self.runs.store.guarantees.max_commit_keys - len(puts) - len(deletes) - len(checks)
        if len(garbage) <= room or self.stored is None:
            return ended, Commit(puts, (*deletes, *garbage), checks), ()
        # Delete the `own/` index entry last. While it exists, another node will finish the cleanup if this
        # node dies.
        return ended, Commit(puts, deletes[1:], checks), [*garbage, deletes[0]]

    async def _copy_to_parent(self, parent: Parent, head: RunHead, result: bytes) -> Commit:
        """Return the commit that copies the final head to the parent's journal, if the entry still exists."""
        entry = await self.runs.store.get(parent.key)
        if entry is None or read_record(entry.value).name != self.path:
            return Commit()
        kept = await self.payloads.keep(result, under=self.runs.keys.pieces(parent.path))
        copy = StepRecord(self.path, b"", encode(replace(head, arguments=b"", journal=b"", result=kept)))
        return Commit((Put(parent.key, encode(copy)),), (), (Check(parent.key, entry.version),))

    async def _garbage(self, *kept: bytes) -> list[str]:
        """Return the keys of this turn's pages, and of the pieces that no value in `kept` refers to."""
        store, keys = self.runs.store, self.journal.keys
        if self.has_stray_keys:
            keys.update(
                entry.key for entry in await self.retry_outages(partial(read_all, store, self.journal.prefix))
            )
            self.has_stray_keys = False
        if not self.payloads.has_pieces:
            return sorted(keys)
        pieces = await self.retry_outages(partial(stale_pieces, store, self.runs.keys, self.path, *kept))
        return [*sorted(keys), *pieces]


async def read_records(runs: Runs, head: RunHead) -> tuple[dict[str, StepRecord], list[Entry]]:
    """Return the records of a run's latest turn by position, and all Store entries of its journal."""
    payloads, prefix = runs.payloads(head.path), runs.keys.journal(head.path, head.turn)
    entries = [] if head.has_ended else await read_all(runs.store, prefix)
    records: dict[str, StepRecord] = {}
    for kept in (head.journal, *(entry.value for entry in entries if _is_page(entry, prefix))):
        if kept:
            records |= read_journal(await payloads.read(kept))
    return records, entries


def _is_page(entry: Entry, prefix: str) -> bool:
    """Return whether a journal entry is a page of the body's records. Keys within a step have a slash."""
    return "/" not in entry.key[len(prefix) :]


async def stale_pieces(store: Store, keys: RunKeys, path: str, *kept: bytes) -> list[str]:
    """Return the keys of a run's large-value pieces that no value in `kept` refers to."""
    needed = tuple(filter(None, map(pieces_of, kept)))
    pieces = pages(store, keys.pieces(path), size=8)  # Each piece may be as large as 256 KiB.
    return [entry.key async for page in pieces for entry in page if not entry.key.startswith(needed)]
