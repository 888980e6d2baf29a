"""A replica on another node, as mere callers and nodes that do not own a partition use it; and its server.

The function of an update cannot travel. So the replica lends the caller the key's entries and a dot, the
caller sends back a delta, and the replica stores that as its own write. Callers thus add nothing to version
vectors. One writer's updates of a key must follow each other, so a key is lent to one caller at a time.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import suppress
from typing import NamedTuple, TypeAlias, TypeVar
from weakref import WeakValueDictionary

from ...errors import CorruptData, CoterieError, Outcome, Unavailable
from ..crdt import Delta, Dot, Entries, VersionVector
from .history import Numbers
from .local import POLL_S, LocalReplica, Row, State, page_of
from .log import Mutator, ReplicaLog, encode_delta
from .messenger import TIMEOUT_S, Messenger
from .roster import CAUSAL, Replica

__all__ = ["LOAN_S", "RemoteReplica", "ReplicaServer"]

T = TypeVar("T")
Rows: TypeAlias = list[tuple[str, bytes]]

LOAN_S = 2.0
_SHUN_S = 5.0
_MAX_BORROWING = 64


class RemoteReplica:
    """Has the methods of `LocalReplica`."""

    def __init__(self, record: Replica, messenger: Messenger) -> None:
        self.name: str = record.name
        self.record: Replica = record
        self._messenger = messenger
        self._time = asyncio.get_running_loop().time
        self._failed_at = float("-inf")
        self._borrowing = asyncio.Semaphore(_MAX_BORROWING)  # A longer queue for one key could time out.

    @property
    def failing(self) -> bool:
        """Whether it has just failed to answer, so that others should be asked first."""
        return self._time() < self._failed_at + _SHUN_S

    def follow(self, record: Replica) -> None:
        """Use the node's latest record. After a restart, its earlier failures no longer count."""
        if record.id != self.record.id:
            self._failed_at = float("-inf")
        self.record = record

    async def _ask(self, question: str, body: object, tp: type[T], wait_s: float = 0) -> T:
        try:
            return await self._messenger.ask(self.record, question, body, tp, TIMEOUT_S + wait_s)
        except Unavailable as error:
            if error.__cause__ is not None:  # Not a refusal.
                self._failed_at = self._time()
            if question != "commit":
                error.outcome = Outcome.NOT_APPLIED
            raise

    async def serving(self, logs: Sequence[str]) -> dict[str, bool]:
        return await self._ask("serving", logs, dict[str, bool])

    async def read(self, name: str, key: str, *, strict: bool) -> State:
        entries, seen = await self._ask("read", (name, key, strict), tuple[bytes, Numbers])
        return Entries.decode(entries), VersionVector(seen)

    async def peek(self, name: str, key: str) -> tuple[State, int]:
        entries, seen, roster = await self._ask("peek", (name, key), tuple[bytes, Numbers, int])
        return (Entries.decode(entries), VersionVector(seen)), roster

    async def repair(self, name: str) -> None:
        await self._ask("repair", name, object)

    async def write(
        self, name: str, key: str, mutate: Mutator, *, quorum: int, wait_s: float, strict: bool
    ) -> State:
        queued = self._time()
        async with self._borrowing:
            if self._failed_at > queued:
                raise Unavailable(f"{self.name} does not answer", outcome=Outcome.NOT_APPLIED)
            loan, dot, lent, now = await self._ask(
                "borrow", (name, key, strict), tuple[int, Dot, bytes, float]
            )
        self._messenger.clock.follow(now)
        try:
            delta, entries = mutate(Entries.decode(lent), dot)
            encoded = b"" if delta is None else encode_delta(delta, key)
        except Exception:
            with suppress(CoterieError):
                await self._ask("commit", (loan, b"", 1, 0), object)
            raise
        return entries, VersionVector(
            await self._ask("commit", (loan, encoded, quorum, wait_s), Numbers, wait_s)
        )

    async def scan(self, logs: Sequence[str], prefix: str) -> AsyncGenerator[Row, None]:
        key, epochs = "", None
        while True:
            rows, now = await self._ask("page", (logs, prefix, key), tuple[Rows, list[int]])
            if now != (epochs := epochs or now):
                raise Unavailable(
                    f"{self.name} gave up its copy during the scan", outcome=Outcome.NOT_APPLIED
                )
            if not rows:
                return
            for key, encoded in rows:
                yield key, Entries.decode(encoded)

    async def subscribe(self, watcher: str, logs: Sequence[str], prefix: str) -> None:
        await self._ask("subscribe", (watcher, logs, prefix), object)

    async def poll(self, watcher: str) -> list[Row] | None:
        complete, rows = await self._ask("poll", watcher, tuple[bool, Rows], POLL_S)
        return [(key, Entries.decode(encoded)) for key, encoded in rows] if complete else None

    def unsubscribe(self, watcher: str) -> None:
        """The replica notices that nobody polls."""


class _Loan(NamedTuple):
    log: ReplicaLog
    key: str
    dot: Dot
    entries: Entries
    rollbacks: int
    lock: asyncio.Lock
    timer: asyncio.TimerHandle


class ReplicaServer:
    """Answers `RemoteReplica`."""

    def __init__(self, local: LocalReplica, messenger: Messenger, new_id: Callable[[], int]) -> None:
        self._local = local
        self._clock = messenger.clock
        self._new_id = new_id
        self._loans: dict[int, _Loan] = {}
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        messenger.serve("serving", list[str], local.serving)
        messenger.serve("read", tuple[str, str, bool], self._read)
        messenger.serve("peek", tuple[str, str], self._peek)
        messenger.serve("repair", str, local.repair)
        messenger.serve("borrow", tuple[str, str, bool], self._lend)
        messenger.serve("commit", tuple[int, bytes, int, float], self._commit)
        messenger.serve("page", tuple[list[str], str, str], self._page)
        messenger.serve("subscribe", tuple[str, list[str], str], lambda request: local.subscribe(*request))
        messenger.serve("poll", str, self._poll)

    async def _read(self, request: tuple[str, str, bool]) -> tuple[bytes, Numbers]:
        name, key, strict = request
        entries, seen = await self._local.read(name, key, strict=strict)
        return entries.encode(), seen

    async def _peek(self, request: tuple[str, str]) -> tuple[bytes, Numbers, int]:
        (entries, seen), roster = await self._local.peek(*request)
        return entries.encode(), seen, roster

    async def _lend(self, request: tuple[str, str, bool]) -> tuple[int, Dot, bytes, float]:
        name, key, strict = request
        log, lock = self._local.readable(name, strict=strict), self._locks.setdefault(key, asyncio.Lock())
        await lock.acquire()
        id_, dot, entries = self._new_id(), log.next_dot(log.lent_writer), log.latest(key)
        timer = asyncio.get_running_loop().call_later(LOAN_S, self._end, id_)
        self._loans[id_] = _Loan(log, key, dot, entries, log.rollbacks, lock, timer)
        return id_, dot, entries.encode(), self._clock.now()

    async def finish_loans(self) -> None:
        """Return once the loans of this moment have ended, which takes at most `LOAN_S`."""
        loans = set(self._loans)
        while not loans.isdisjoint(self._loans):  # noqa: ASYNC110 - rare, and an event would cost every loan
            await asyncio.sleep(0.01)

    def _end(self, id_: int) -> bool:
        """End a loan, and return whether it was still valid."""
        if (loan := self._loans.pop(id_, None)) is None:
            return False
        loan.timer.cancel()
        loan.lock.release()
        return loan.rollbacks == loan.log.rollbacks

    async def _commit(self, request: tuple[int, bytes, int, float]) -> Numbers:
        id_, encoded, quorum, wait_s = request
        expired = Unavailable(f"the update took more than {LOAN_S:g} s", outcome=Outcome.NOT_APPLIED)
        if (loan := self._loans.get(id_)) is None:
            raise expired

        def mutate(entries: Entries, dot: Dot) -> tuple[Delta | None, Entries]:
            if not self._end(id_):
                raise expired
            if not encoded:
                return None, entries
            delta = Delta.decode(loan.dot, encoded)._replace(dot=dot)
            lent = {entry[1:3] for entry in loan.entries}
            # Every peer would refuse such a change, and all after it.
            if not all(lent.issuperset(replaced) for _, replaced, _ in delta.changes):
                raise CorruptData("an update replaces an entry that the key never had")
            return delta, entries.apply(delta)

        _, seen = await self._local.write(
            loan.log.name, loan.key, mutate, quorum=quorum, wait_s=wait_s, strict=False, writer=loan.dot[0]
        )
        return seen if loan.log.name == CAUSAL else {}

    async def _page(self, request: tuple[list[str], str, str]) -> tuple[Rows, list[int]]:
        epochs = [self._local.readable(name, strict=False).writer for name in request[0]]
        return _encoded(page_of(self._local.rows(*request))), epochs

    async def _poll(self, watcher: str) -> tuple[bool, Rows]:
        rows = await self._local.poll(watcher)
        return rows is not None, _encoded(rows or [])


def _encoded(rows: list[Row]) -> Rows:
    return [(key, entries.encode()) for key, entries in rows]
