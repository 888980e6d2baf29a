"""The head and the journal of a run, as the node that owns it reads and writes them.

Every write of a run demands that the head of the run is unchanged. So a node that was replaced, or whose run
was cancelled, writes nothing more. A write whose answer is lost is sent again until the Store says what came
of it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

import msgspec

from ..background import backoff_s
from ..errors import Conflict, DeadlineExceeded, InvalidArgument, LeaseLost, Overloaded, Unavailable
from ..ports.store import Check, Commit, Fence, Put, Store, version_of
from ..runtime import Journal, Record
from .body import Stuck
from .payloads import Payloads, pieces_of
from .player import Lost
from .records import Head, encode, past_records, read_said

if TYPE_CHECKING:
    from .keys import Keys
    from .runner import Runner

__all__ = ["SILENT", "OwnedRun", "delete", "is_cancelled", "stale_pieces"]

_log = logging.getLogger("coterie.workflows")
T = TypeVar("T")

SILENT = (DeadlineExceeded, Overloaded, Unavailable)
"""The errors that say that there is no answer now."""
_MANY_RECORDS = 10_000
"""So many records take a second or so to read when another node goes on with the run."""
_MOST_DELETED = 60
"""How many keys one commit deletes."""


async def _no_lease() -> int:
    return 0


class OwnedRun:
    """A run, for the node that owns it. `adopted` says that another node may have worked on it before."""

    def __init__(self, node: Runner, head: Head, version: int, *, adopted: bool) -> None:
        self.node: Runner = node
        self.head: Head = head
        """As it was written last."""
        self.version: int = version
        """That of the head."""
        self._unchanged = (Check(node.keys.head(head.path), version),)
        self.payloads: Payloads = node.payloads(head.path)
        self.payloads.has_pieces = adopted
        self.said: Mapping[str, bytes] = {}
        """What the run says of itself, by query."""
        self._head_key = node.keys.head(head.path)
        self._told: Mapping[str, bytes] = {}
        self._telling = asyncio.Lock()
        self.journal: Journal = self._open_journal(new=not adopted)

    def _open_journal(self, *, new: bool) -> Journal:
        prefix = self.node.keys.journal(self.head.path, self.head.turn)
        return Journal(self.node.store, prefix, owner=self, lease=_no_lease, new=new, payloads=self.payloads)

    @property
    def checks(self) -> tuple[Check, ...]:
        """The check that all writes of the run must pass: its head is unchanged."""
        return self._unchanged

    @property
    def fences(self) -> tuple[Fence, ...]:
        """None: the check is enough."""
        return ()

    async def read(self) -> Mapping[str, tuple[Record, int]]:
        """Return the records of the run with their versions, by key."""
        known = self.journal.records
        return await self.answer(self.journal.read) if known is None else known

    async def put(self, key: str, record: Record) -> Put:
        """Return the write of a record; raise `Stuck` if its result cannot be stored."""
        try:
            return await self.answer(partial(self.journal.put, key, record))
        except InvalidArgument as error:
            raise Stuck(f"the result of the step {record.name!r} cannot be stored: {error}") from error

    async def write(self, key: str, record: Record) -> Record:
        """Record a step, and return what is recorded: an earlier attempt may have been first."""
        put = await self.put(key, record)
        if await self.commit(Commit((put,), (), self.journal.conditions(key).checks)) is not None:
            self.journal.add(key, record)
            if len(self.journal.keys) == _MANY_RECORDS:
                _log.warning(
                    "the run %s has %d records: it would go on faster elsewhere if it called continue_as_new",
                    self.head.path,
                    _MANY_RECORDS,
                )
            return record
        self.journal.forget()
        found = (await self.read()).get(key)
        if found is None:
            raise Lost
        return found[0]

    async def tell(self) -> None:
        """Store what the run says of itself, if that has changed."""
        async with self._telling:
            said = dict(self.said)
            if said != self._told:
                put = Put(self.node.keys.said(self.head.path), self._sealed(said))
                if await self.commit(Commit((put,), (), self.checks)) is None:
                    raise Lost
                self._told = said

    async def _read_said(self) -> Mapping[str, bytes]:
        entry = await self.node.store.get(self.node.keys.said(self.head.path))
        said = {} if entry is None else read_said(entry.value)
        return {name: self.payloads.open(value) for name, value in said.items()}

    def _sealed(self, said: Mapping[str, bytes]) -> bytes:
        return encode({name: self.payloads.seal(value) for name, value in said.items()})

    async def move(self, *extra: Put, **changes: Any) -> None:
        """Replace the head and its index, and write `extra`; raise `Lost` if another was first."""
        head = msgspec.structs.replace(self.head, **changes)
        commit = self.node.keys.change(self.head, self.version, head)
        await self._replace(head, msgspec.structs.replace(commit, puts=(*commit.puts, *extra)))

    async def _replace(self, head: Head, commit: Commit) -> None:
        """Make a commit that writes `head`; raise `Lost` if somebody else was first."""
        version = await self.commit(commit)
        if version is None:
            raise Lost
        self.head, self.version = head, version
        self._unchanged = (Check(self._head_key, version),)

    async def begin_anew(self, **changes: Any) -> None:
        """Begin the next turn, with an empty journal."""
        node, old = self.node, sorted(self.journal.keys)
        began = node.clock.time()
        await self.move(turn=self.head.turn + 1, began=began, pivot="", takeovers=0, recorded=0, **changes)
        self.journal = self._open_journal(new=True)
        if self.payloads.has_pieces:
            old += await self.answer(
                partial(stale_pieces, node.store, node.keys, self.head.path, self.head.arguments)
            )
        await self.answer(partial(delete, node.store, old))

    async def end(self, **changes: Any) -> None:
        """Write down how the run has ended, and delete its journal."""
        node, head, prefix = self.node, self.head, self.journal.prefix
        records = {key[len(prefix) :]: record for key, (record, _) in (await self.read()).items()}
        past = encode(past_records(records))
        ended = msgspec.structs.replace(head, ended=node.clock.time(), place="", **changes)
        stale = [head.place] if head.place else []
        if node.signals:
            stale.append(node.keys.mail(head.path))
        stale += sorted(self.journal.keys)
        deletes: tuple[str, ...] = ()
        while True:
            lease = await self.answer(node.retention.lease)
            try:
                after, puts = await self.answer(partial(self._kept, ended, past, lease))
                pieces: list[str] = []
                if self.payloads.has_pieces:  # A step may have returned the value that is the result now.
                    kept = (after.arguments, after.result, puts[0].value)
                    pieces = await self.answer(partial(stale_pieces, node.store, node.keys, head.path, *kept))
                # The index comes last: as long as it is there, another node would finish this.
                deletes = (*stale, *pieces, node.keys.index(head))
                commit = node.keys.change(None, self.version, after, lease=lease)
                commit = msgspec.structs.replace(
                    commit, puts=(*commit.puts, *puts), deletes=deletes[:_MOST_DELETED]
                )
                await self._replace(after, commit)
                break
            except LeaseLost:
                node.retention.forget()
            except InvalidArgument as error:
                raise Stuck(f"the result of the run cannot be stored: {error}") from error
        await self.answer(partial(delete, node.store, deletes[_MOST_DELETED:]))

    async def _kept(self, head: Head, past: bytes, lease: int) -> tuple[Head, list[Put]]:
        """Return the head of a run that has ended, and what else is kept of it."""
        keys, keep, arguments = self.node.keys, self.payloads.keep, head.arguments
        puts = [Put(keys.past(head.path), await keep(past, lease), lease)]
        if self.said:
            puts.append(Put(keys.said(head.path), self._sealed(self.said), lease))
        if pieces_of(arguments):
            arguments = await keep(await self.payloads.read(arguments), lease)
        result = await keep(head.result, lease)
        return msgspec.structs.replace(head, arguments=arguments, result=result), puts

    async def check_owned(self) -> None:
        """Raise `Lost` if this node does not own the run any more."""
        if version_of(await self.answer(partial(self.node.store.get, self._head_key))) != self.version:
            raise Lost

    async def commit(self, commit: Commit) -> int | None:
        """Make a commit, and return its revision, or None if its checks have failed."""
        try:
            return await self.node.store.commit(commit)  # Almost always, that is all.
        except (asyncio.CancelledError, Conflict, *SILENT):
            if is_cancelled():
                raise
        put = commit.puts[0]

        async def attempt() -> int | None:
            try:
                return await self.node.store.commit(commit)
            except Conflict:  # Perhaps with an earlier attempt, whose answer was lost.
                entry = await self.node.store.get(put.key)
                return entry.version if entry is not None and entry.value == put.value else None

        return await self.answer(attempt)

    async def answer(self, ask: Callable[[], Awaitable[T]]) -> T:
        """Return what the Store answers to `ask`. While it does not answer, the run waits."""
        failures = 0
        while True:
            try:
                return await ask()
            except asyncio.CancelledError:
                if is_cancelled():
                    raise
            except SILENT:
                pass
            failures += 1
            pause_s = backoff_s(failures, first_s=0.02, longest_s=1.0)
            await asyncio.sleep(pause_s * (0.5 + 0.5 * self.node.entropy.random()))


def is_cancelled() -> bool:
    """Return whether somebody has asked the running task to end. Else `CancelledError` is a failure."""
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0


async def stale_pieces(store: Store, keys: Keys, path: str, *kept: bytes) -> list[str]:
    """Return the keys of the large values of a run that none of `kept` needs."""
    needed = tuple(filter(None, map(pieces_of, kept)))
    after, more, found = "", True, []
    while more:
        page = await store.scan(keys.pieces(path), after=after, limit=8)  # Each may have 256 KiB.
        found += [entry.key for entry in page.entries]
        after, more = found[-1] if found else "", page.more
    return [key for key in found if not needed or not key.startswith(needed)]


async def delete(store: Store, keys: Iterable[str]) -> None:
    """Delete entries, in their order."""
    each: Sequence[str] = tuple(keys)
    for first in range(0, len(each), _MOST_DELETED):
        await store.commit(Commit((), tuple(each[first : first + _MOST_DELETED])))
