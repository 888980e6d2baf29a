"""The head and the journal of a run, as its owner reads and writes them.

The head is the run's `Claim`. So a node that was replaced, or whose run was cancelled, cannot write any more.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any, TypeVar

import msgspec

from ...errors import Conflict, InvalidArgument, LeaseLost
from ...kernel import Journal, StepRecord, read_record
from ...kernel.claims import Claim, Lost
from ...kernel.commits import erase, joined, size_of
from ...kernel.executions import patiently
from ...kernel.reading import pages
from ...ports.store import ABSENT, Check, Commit, Put, Store, version_of
from .calls import Recorded
from .keys import Keys
from .loop import Stuck
from .payloads import MAX_BYTES, Payloads, RunJournal, pieces_of
from .records import Head, Parent, encode, past_records, read_answers, read_signals
from .runs import Runs

__all__ = ["OwnedRun", "stale_pieces"]

_log = logging.getLogger("coterie.workflows")
T = TypeVar("T")


_MANY_RECORDS = 10_000
"""A node that takes over a run needs about a second to read this many records."""
_REPORT = "-report/"
"""After the key of a step. With the slash, the journal deletes these entries but does not replay them."""


class OwnedRun:
    """A run, for the node that owns it. `adopted` says that another node may have worked on it before."""

    def __init__(self, runs: Runs, head: Head, version: int, *, adopted: bool) -> None:
        self.runs: Runs = runs
        self.path: str = head.path
        self.payloads: Payloads = runs.payloads(self.path)
        self.payloads.has_pieces = adopted
        self.answers: dict[str, bytes] = {}
        """The run's answers to queries, by name."""
        put = Put(runs.keys.head(self.path), encode(head))
        self.claim: Claim = Claim(runs.store, put, version, runs.entropy.random)
        self.deferred: tuple[str, StepRecord] | None = None
        """A record with its key that is not stored yet; see `defer`."""
        self.changing_head: asyncio.Lock = asyncio.Lock()
        """Held while this node writes a new head for the run, or finds out whether it still owns it."""
        self._stored_answers: Mapping[str, bytes] = {}
        self._storing_answers = asyncio.Lock()
        self._wrote(head)
        self.journal: Journal = self._open_journal(new=not adopted)

    def key_of(self, call: Recorded) -> str:
        """Return the key of a call's record."""
        return self.journal.prefix + call.position

    def _wrote(self, head: Head) -> None:
        self.head: Head = head
        self.payloads.checks = self.claim.checks

    def _open_journal(self, *, new: bool) -> Journal:
        prefix = self.runs.keys.journal(self.path, self.head.turn)
        return RunJournal(self.runs.store, prefix, owner=self.claim, new=new, payloads=self.payloads)

    async def read(self) -> Mapping[str, tuple[StepRecord, int]]:
        """Return the records of the run with their versions, by key."""
        known = self.journal.records
        return await self.answer(self.journal.read) if known is None else known

    async def history(self) -> list[tuple[str, StepRecord]]:
        """Return the records of the body's calls and their undos, with their positions, in order."""
        skip = len(self.journal.prefix)
        return past_records({key[skip:]: record for key, (record, _) in (await self.read()).items()})

    async def put(self, key: str, record: StepRecord) -> Put:
        """Return the write of a record; raise `Stuck` if its result cannot be stored."""
        try:
            return await self.answer(partial(self.journal.put, key, record))
        except InvalidArgument as error:
            raise Stuck(f"the result of the step {record.name!r} cannot be stored: {error}") from error

    async def write(self, key: str, record: StepRecord, start: tuple[str, StepRecord] | None = None) -> None:
        """Write a record that no transaction competes for; raise `Lost` if this node is not the owner.

        The `start` of the next step goes into the same commit.
        """
        journal, before = self.journal, len(self.journal.keys)
        is_plain = self.payloads.is_plain(record.result)
        puts = [Put(key, encode(record)) if is_plain else await self.put(key, record)]
        journal.keys.add(key)
        if start is not None:
            puts.append(await self.put(*start))
        while True:
            version = self.claim.version
            if await self.claim.insist(Commit(tuple(puts), (), journal.conditions(key).checks)) is not None:
                break
            async with self.changing_head:
                if self.claim.version == version:  # Otherwise this node itself has changed the head.
                    raise Lost
        journal.add(key, record)
        if start is not None:
            journal.add(*start)
        if before < _MANY_RECORDS <= before + len(puts):
            _log.warning(
                "the run %s has %d records: continue_as_new would speed up its recovery",
                self.path,
                _MANY_RECORDS,
            )

    def defer(self, key: str, record: StepRecord) -> None:
        """Add a record, to be stored before the run does anything else, or else by the commit of its end."""
        self.deferred = key, record
        self.journal.add(key, record)

    async def write_deferred(self, start: tuple[str, StepRecord] | None = None) -> None:
        """Store the record that was deferred, if there is one, and with it the `start` of the next step."""
        if self.deferred is not None:
            await self.write(*self.deferred, start)
            self.deferred = None

    async def store_answers(self, *extra: Put) -> None:
        """Store the run's answers to queries, if they have changed or there is more to write."""
        async with self._storing_answers:
            answers = dict(self.answers)
            if extra or answers != self._stored_answers:
                commit = Commit((self._put_answers(), *extra), (), self.claim.checks)
                if await self.claim.insist(commit) is None:
                    raise Lost
                self._stored_answers = answers

    async def report(self, key: str, query: str, answer: bytes) -> None:
        """Store the answer to a query, and note that the step with this key has given it."""
        put = await self.put(f"{key}{_REPORT}{query}", StepRecord(query, answer))
        self.answers[query] = answer
        await self.store_answers(put)

    async def reported(self, key: str, query: str) -> bytes | None:
        """Return the last answer that the step with this key has given to a query."""
        entry = await self.answer(partial(self.runs.store.get, f"{key}{_REPORT}{query}"))
        return None if entry is None else (await self.journal.open(entry.value)).result

    async def load_answers(self) -> None:
        """Read the stored answers: a replay cannot rebuild those of steps and of earlier turns."""
        entry = await self.answer(partial(self.runs.store.get, self.runs.keys.answers(self.path)))
        if entry is not None:
            self.answers = {
                name: self.runs.payload_hook.decode(kept) for name, kept in read_answers(entry.value).items()
            }

    def _put_answers(self, lease: int = 0) -> Put:
        encoded = {name: self.runs.payload_hook.encode(value) for name, value in self.answers.items()}
        return Put(self.runs.keys.answers(self.path), encode(encoded), lease)

    async def move(self, *extra: Put, **changes: Any) -> None:
        """Change fields of the head and write `extra`; raise `Lost` if this node is not the owner."""
        if not await self.replace(msgspec.structs.replace(self.head, **changes), Commit(extra)):
            raise Lost

    async def replace(self, head: Head, extra: Commit) -> bool:
        """Replace the head in one commit with `extra`; return False if a check fails."""
        await self.write_deferred()
        async with self.changing_head:
            version = await self.claim.insist(
                joined(self.runs.keys.change(self.head, self.claim.version, head), extra)
            )
        if version is not None:
            self._wrote(head)
        return version is not None

    async def next_turn(self, **changes: Any) -> None:
        """Start the next turn, with an empty journal."""
        old, began = sorted(self.journal.keys), self.runs.clock.time()
        await self.move(turn=self.head.turn + 1, began=began, pivot="", takeovers=0, recorded=0, **changes)
        self.journal = self._open_journal(new=True)
        await self.delete([*old, *await self._stale_pieces(self.head.arguments)])

    async def mailbox(self) -> tuple[list[tuple[str, bytes]], Check]:
        """Return the pending signals, and a check that fails if they change."""
        key = self.runs.keys.mail(self.path)
        entry = await self.answer(partial(self.runs.store.get, key))
        return [] if entry is None else read_signals(entry.value), Check(key, version_of(entry))

    async def end(self, **changes: Any) -> None:
        """Record how the run has ended, and replace its journal with one entry that expires."""
        runs, records = self.runs, await self.history()
        # A huge history must not keep the run from ending.
        while len(past := encode(records)) > MAX_BYTES // 2:
            del records[len(records) // 2 :]
        ended = msgspec.structs.replace(self.head, ended=runs.clock.time(), place="", **changes)
        unchanged = Check(runs.keys.mail(self.path), ABSENT)  # Most runs end without mail: spare the read.
        while not await self._end(ended, past, unchanged):
            await self.check_owned()
            mail, unchanged = await self.mailbox()
            unread = Counter(name for name, _ in mail)
            ended = msgspec.structs.replace(ended, unread=dict(unread))
        if ended.unread:
            _log.warning("the run %s %s", self.path, ended.left_unread)

    async def _end(self, ended: Head, past: bytes, mailbox: Check) -> bool:
        """Try to end the run. Return False if its mailbox or its owner has changed, or a lease was lost."""
        runs, (index, *others) = self.runs, self.runs.keys.indexes(self.head)
        try:
            after, puts = await self.answer(partial(self._retained, ended, past))
            pieces = await self._stale_pieces(after.arguments, after.result, puts[0].value)
            ending = runs.keys.change(None, self.claim.version, after, lease=puts[0].lease)
            stale = [key for key in others if key not in runs.keys.indexes(after)]
            stale += [mailbox.key] if mailbox.version != ABSENT else []
            ending = joined(ending, Commit(tuple(puts), tuple(stale), (mailbox,)))
            if after.parent is not None:
                ending = joined(
                    ending, await self.answer(partial(self._copy_for, after.parent, after, ended.result))
                )
            # The index goes last: while it exists, another node would finish the deletion.
            deletes = (*sorted(self.journal.keys), *pieces, index)
            room = runs.store.guarantees.max_commit_keys - size_of(ending)
            version = await self.claim.insist(joined(ending, Commit((), deletes[:room])))
        except LeaseLost:
            runs.retention.forget()
            return False
        except InvalidArgument as error:
            raise Stuck(f"the result of the run cannot be stored: {error}") from error
        if version is not None:
            self._wrote(after)
            await self.delete(deletes[room:])
        return version is not None

    async def _copy_for(self, parent: Parent, head: Head, result: bytes) -> Commit:
        """Return the write of the run's last head to its parent's journal, if that still has the entry."""
        entry = await self.runs.store.get(parent.key)
        if entry is None or read_record(entry.value).name != self.path:
            return Commit()
        kept = await self.payloads.keep(result, under=self.runs.keys.pieces(parent.path))
        copy = StepRecord(self.path, b"", encode(msgspec.structs.replace(head, arguments=b"", result=kept)))
        return Commit((Put(parent.key, encode(copy)),), (), (Check(parent.key, entry.version),))

    async def _retained(self, head: Head, past: bytes) -> tuple[Head, list[Put]]:
        """Return the head of an ended run as it is stored, and the other entries that expire with it."""
        keep, arguments, lease = self.payloads.keep, head.arguments, await self.runs.retention.lease()
        puts = [Put(self.runs.keys.past(self.path), await keep(past, lease), lease)]
        if self.answers:
            puts.append(self._put_answers(lease))
        if pieces_of(arguments):
            arguments = await keep(await self.payloads.read(arguments), lease)
        return msgspec.structs.replace(head, arguments=arguments, result=await keep(head.result, lease)), puts

    async def _stale_pieces(self, *kept: bytes) -> list[str]:
        if not self.payloads.has_pieces:
            return []
        return await self.answer(partial(stale_pieces, self.runs.store, self.runs.keys, self.path, *kept))

    async def delete(self, keys: Sequence[str]) -> None:
        """Delete entries; raise `Lost` if this node is not the owner, since the next owner may need them."""
        try:
            await self.answer(partial(erase, self.runs.store, keys, self.claim.checks))
        except Conflict:
            raise Lost from None

    async def check_owned(self) -> None:
        """Raise `Lost` if this node does not own the run any more."""
        await self.answer(self.claim.verify)

    async def answer(self, ask: Callable[[], Awaitable[T]]) -> T:
        """Return what the Store answers to `ask`. While it does not answer, the run waits."""
        return await patiently(ask, self.runs.entropy.random)


async def stale_pieces(store: Store, keys: Keys, path: str, *kept: bytes) -> list[str]:
    """Return the keys of the large values of a run that none of `kept` needs."""
    needed = tuple(filter(None, map(pieces_of, kept)))
    pieces = pages(store, keys.pieces(path), size=8)  # Each may have 256 KiB.
    return [entry.key async for page in pieces for entry in page if not entry.key.startswith(needed)]
