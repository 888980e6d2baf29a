"""Replays the records of earlier attempts to the code, in the order in which it originally received them.

A branch that asks for a recorded operation waits until that record is next. A branch that asks for a new
operation waits until no records are left, so nothing new happens while a record is unmatched. If no branch is
asking for the next record, and none still can, the code has diverged. There are two exceptions.

Messages and remembered values are optional. They wait for their turn like any other record. But where the
replay would otherwise diverge, an optional record that no branch asks for is set aside for later, and a new
optional operation may go ahead.

The branch whose record is next may be blocked by a branch that is waiting here, for example on a semaphore.
So after a few seconds the replay abandons the recorded order. From then on nothing is optional, because code
that runs in a different order may compute different messages, and would send those in addition to the
original ones. But if the journal holds only messages and remembered values, there are no reads or writes to
keep in order, so its records are simply matched by identity.
"""

import asyncio
import logging
import math
from bisect import bisect
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection, Iterable
from contextlib import AbstractContextManager
from typing import NamedTuple

from ..concurrency.background import wait_at_most
from ..errors import Diverged
from .branches import TaskBranch, TaskBranches
from .records import FINAL_READS, REMEMBER, REPLY_TO, WRITES_OF, OperationId, Record, RecordKind

_log = logging.getLogger("coterie.executions")

END = OperationId("end")
"""The pseudo-operation that the code asks for when it returns."""

_STALL_S = 3.0
"""How long a branch waits for its record's turn before the replay abandons the recorded order."""
_PATIENCE_S = 600.0
"""How long a new operation waits for a branch that is busy with something else.

That branch is usually just repeating a slow call, so a short limit would park correct code on every attempt.
"""
_WARNING_S = 30.0
"""How long a new operation waits for a busy branch before a warning is logged."""
_PARENT_PATIENCE_S = 3.0
"""How long to wait for a branch that is joining tasks which are all waiting for the replay.

Only its own timeout could wake such a branch. The limit is shorter than the usual deadline of a call, so that
the caller learns that the call has diverged.
"""
_ERROR_PATIENCE_S = 1.0
"""How long to wait before reporting a divergence.

An error in the record's branch may still be propagating, and be about to end the attempt.
"""
_STALL_REMEDY = (
    "Concurrent items that write belong in a workflow or a batch. Make each a task, whose queue limits them: "
    "`gather(step(task, item) for item in items)` in a workflow, or `task.map(items)`"
)
_TURNS = 4
"""How many event loop iterations the code gets to start or join tasks before the next record is delivered."""


class _Waiter(NamedTuple):
    branch: TaskBranch
    operation_id: OperationId
    answer: asyncio.Future[Record | None]


class Replay:
    """The records that the code has not asked for yet. `run` delivers them.

    `changed` contains the keys of the calls that had an effect. `showing_stall` is entered, with an
    explanation for people, while the replay is blocked.
    """

    def __init__(
        self,
        records: Iterable[Record],
        branches: TaskBranches,
        changed: Collection[str],
        showing_stall: Callable[[str], AbstractContextManager[object]],
    ) -> None:
        self.unmatched: OrderedDict[int, Record] = OrderedDict(enumerate(records))
        """The records that have not been delivered yet, by their position in the journal."""
        self.is_over: bool = False
        self._positions: defaultdict[tuple[str, bytes], deque[int]] = defaultdict(deque)
        """The positions of the unmatched records, by name and digest."""
        for position, each in self.unmatched.items():
            self._positions[each.name, each.digest].append(position)
        self.pages_of: defaultdict[tuple[str, bytes], set[int]] = defaultdict(set)
        """The pages, one for each commit, in which earlier attempts sent a message, by name and digest."""
        for each in self.unmatched.values():
            if each.is_optional and not each.failed:
                self.pages_of[each.name, each.digest].add(each.page)
        self._writes = [
            position
            for position, each in self.unmatched.items()
            if each.kind is RecordKind.EFFECT and not each.is_optional and each.name != FINAL_READS
        ]
        """The positions of the effects that the code has to repeat."""
        self._set_aside: defaultdict[tuple[str, bytes], deque[Record]] = defaultdict(deque)
        """The optional records that no branch asked for when it was their turn, by name and digest."""
        self._reached: dict[str, int] = {}
        """The position of each branch's last record, by branch name. An older read would be stale for it."""
        self._is_ordered = True
        self._has_only_messages = all(
            each.is_optional or each.name == FINAL_READS for each in self.unmatched.values()
        )
        self._showing_stall = showing_stall
        self._added: set[str] = set()
        """The names of the optional operations that had no record."""
        self._has_deviated = False
        """Whether the code has omitted or added an optional operation."""
        self._has_swapped = False
        """Whether a branch has taken another branch's record, as happens when a list's order changes."""
        self._has_timed_out = False
        """Whether a busy branch has used up `_PATIENCE_S`, and no record has been delivered since."""
        replies = {each.name: at for at, each in self.unmatched.items() if each.name.startswith(REPLY_TO)}
        self._read_replies = {
            key: reply
            for name, reply in replies.items()
            if (key := name.removeprefix(REPLY_TO)) not in changed
        }
        """The positions of the replies to calls that changed nothing, by the key of the call."""
        self._latest: dict[str, _Waiter] = {}
        """The most recent request of each branch, by branch name."""
        self._branches = branches
        self._changed = asyncio.Event()
        branches.on_change = self._changed.set
        self._waiters: dict[asyncio.Future[Record | None], _Waiter] = {}

    def lacks(self, operation_id: OperationId, branch: TaskBranch) -> bool:
        """Return whether the branch has an effect to replay before any record named like the operation."""
        for record in self.unmatched.values():
            own = self._branches.responsible_for(record.branch)
            if own is None or f"{branch.name}.".startswith(f"{own.name}."):
                if record.name == operation_id.name:
                    return False
                if record.kind is not RecordKind.READ:
                    return True
        return False

    async def take(self, operation_id: OperationId, branch: TaskBranch) -> Record | None:
        """Wait for the turn of the operation's record and return it, or None for a new operation."""
        record = await self._take(operation_id, branch)
        if record is None and operation_id.is_optional:
            self._added.add(operation_id.name)
        return record

    def warn_of_changed_messages(self) -> None:
        """Log the targets for which finished code has left out a recorded message, and has sent a new one."""
        left_out = {name for (name, _), records in self._set_aside.items() if records}
        for name in sorted((left_out & self._added) - {REMEMBER}):
            _log.warning(
                "a retry sent %r with different values than an earlier attempt, so both were sent. If they "
                "are the same message, give the message an id, or take times and random values from "
                "remember(...)",
                name,
            )

    async def _take(self, operation_id: OperationId, branch: TaskBranch) -> Record | None:
        if found := self._set_aside.get((operation_id.name, operation_id.digest)):
            return found.popleft()
        if self.is_over:
            return None
        answer: asyncio.Future[Record | None] = asyncio.get_running_loop().create_future()
        self._waiters[answer] = self._latest[branch.name] = _Waiter(branch, operation_id, answer)
        self._changed.set()
        try:
            return await answer
        finally:
            self._waiters.pop(answer, None)

    async def run(self, on_diverged: Callable[[Diverged], None]) -> None:
        """Deliver all records, or detect that the code has diverged. `on_diverged` must call `abort`."""
        while self.unmatched:
            position, record = next(iter(self.unmatched.items()))
            if record.name == FINAL_READS:
                self._remove(position)
            elif not await self._advance(position, record):
                on_diverged(self._divergence(record))
        await self._let_code_run()
        self.abort()

    def abort(self) -> None:
        """Stop delivering records, and wake all waiting branches."""
        self.is_over = True
        self.unmatched.clear()
        self._changed.set()
        for answer in self._waiters:
            if not answer.done():
                answer.set_result(None)

    async def _advance(self, position: int, record: Record) -> bool:
        """Deliver a record, skip the next record, or let a new message go ahead. Return False if stuck."""
        patient = not self._has_timed_out
        stalls_at = math.inf
        while True:
            await self._let_code_run()
            if self.is_over:
                return True
            self._changed.clear()
            usual = self._latest.get(record.branch)
            if usual is not None and not usual.answer.done() and self._fits(usual, position):
                return self._deliver(usual, position)
            waiters = [each for each in self._waiters.values() if not each.answer.done()]
            waiting = {each.branch for each in waiters}
            takers = [each for each in waiters if self._fits(each, position)]
            own = self._branches.responsible_for(record.branch)
            may_come = patient and own is not None and own not in waiting
            taker = next((each for each in takers if each.branch is own), None)
            if taker is not None or (takers and not may_come):
                return self._deliver(taker or takers[0], position)
            now = asyncio.get_running_loop().time()
            is_stalled = not self._is_ordered or now >= stalls_at
            early = self._out_of_turn(waiters) if is_stalled else None
            if early is not None:
                self._is_ordered = False
                return self._deliver(*early)
            active = [each for each in self._branches.running.values() if each not in waiting]
            busy = any(not each.children for each in active)
            if may_come and not busy and own is not None and own.joins:
                await wait_at_most(self._changed, _PARENT_PATIENCE_S)
            elif (may_come or (patient and busy)) and waiters and self._has_only_messages:
                await self._match_by_identity_after_stall()
                return True
            elif may_come or (patient and busy):
                if not is_stalled and any(self._positions_of(each.operation_id) for each in waiters):
                    # A branch that waits on Coterie, such as for a dead node's lock, is not stalled.
                    is_working = any(each.in_step for each in active)
                    stalls_at = min(stalls_at, now + (_PATIENCE_S if is_working else _STALL_S))
                    await wait_at_most(self._changed, min(stalls_at - now, _STALL_S))
                    continue
                stalls_at = math.inf
                await self._wait_for_busy_branches(record, is_blocking=bool(waiters))
            elif self._unblock(position, own, waiters, may_deviate=self._may_deviate(patient=patient)):
                return True
            elif patient and self._branches.root.created:
                await wait_at_most(self._changed, _ERROR_PATIENCE_S)
            else:
                return False
            patient = self._changed.is_set() or not waiters  # If no branch is waiting, the code is just slow.

    async def _match_by_identity_after_stall(self) -> None:
        """Unless the code moves on soon, give each remaining record to any branch that asks for it."""
        await wait_at_most(self._changed, _STALL_S)
        if self._changed.is_set():
            return
        for position in list(self.unmatched):
            record = self._remove(position)
            self._set_aside[record.name, record.digest].append(record)
        for waiter in self._waiters.values():
            found = self._set_aside.get((waiter.operation_id.name, waiter.operation_id.digest))
            if found and not waiter.answer.done():
                waiter.answer.set_result(found.popleft())

    def _fits(self, waiter: _Waiter, position: int) -> bool:
        is_newer = position > self._reached.get(waiter.branch.name, -1)
        return is_newer and waiter.operation_id.matches(self.unmatched[position])

    def _deliver(self, waiter: _Waiter, position: int) -> bool:
        self._reached[waiter.branch.name] = position
        self._has_timed_out = False
        waiter.answer.set_result(self._remove(position))
        return True

    def _remove(self, position: int) -> Record:
        record = self.unmatched.pop(position)
        self._positions[record.name, record.digest].remove(position)
        return record

    def _positions_of(self, operation_id: OperationId) -> deque[int]:
        return self._positions[operation_id.name, operation_id.digest]

    def _out_of_turn(self, waiters: list[_Waiter]) -> tuple[_Waiter, int] | None:
        """Return the first of `waiters` that matches a later record, and the position of that record."""
        for waiter in (each for each in waiters if not each.operation_id.keeps_turn):
            name = waiter.branch.name
            first = None
            for position in self._positions_of(waiter.operation_id):
                if self._fits(waiter, position):
                    if self.unmatched[position].branch == name:
                        return waiter, position
                    first = position if first is None else first
            # A branch that has simply got further than before must not take the records of other branches.
            if first is not None and (self._has_swapped or self._has_effects_left(name)):
                self._has_swapped = True
                return waiter, first
        return None

    def _has_effects_left(self, branch: str) -> bool:
        return any(r.branch == branch and r.kind is not RecordKind.READ for r in self.unmatched.values())

    async def _wait_for_busy_branches(self, record: Record, *, is_blocking: bool) -> None:
        await wait_at_most(self._changed, _WARNING_S)
        if is_blocking and not self._changed.is_set():
            operation = record.name.partition(" ")[0]  # The rest may contain a key of the application's data.
            reason = (
                f"a retry cannot do anything new until its code has repeated {operation!r}. If the task "
                "that did it is blocked by another one, as behind a semaphore, the work is parked in "
                f"{_PATIENCE_S - _WARNING_S:g} s. {_STALL_REMEDY}"
            )
            _log.warning("%s", reason)
            with self._showing_stall(reason):
                await wait_at_most(self._changed, _PATIENCE_S - _WARNING_S)
            if not self._changed.is_set():
                self._is_ordered = False
                self._has_timed_out = True

    def _may_deviate(self, *, patient: bool) -> bool:
        """Return whether an optional operation may be omitted or added now.

        Before the first deviation, the replay waits as long as it would before reporting a divergence.
        """
        return self._is_ordered and (self._has_deviated or not patient or not self._branches.root.created)

    def _unblock(
        self, position: int, own: TaskBranch | None, waiters: list[_Waiter], *, may_deviate: bool
    ) -> bool:
        """Get past a record that no branch asks for. Return False if that is not allowed.

        The record is either skipped, or a new optional operation goes ahead of it.
        """
        record = self.unmatched[position]
        senders = [each for each in waiters if each.operation_id.is_optional and self._is_ordered]
        if record.is_optional:
            senders = []
        elif any(each.branch is own for each in senders) and not self._is_anyone_due(position, waiters):
            # The branch may still ask for the record later.
            senders = [each for each in senders if each.branch is own]
        elif self._skip_read(position):
            return True
        if not may_deviate or not (senders or record.is_optional):
            return False
        self._has_deviated = True
        if record.is_optional:
            self._set_aside[record.name, record.digest].append(self._remove(position))
        for sender in senders:
            found = self._positions_of(sender.operation_id)
            sender.answer.set_result(self._remove(found[0]) if found else None)
        return True

    def _is_anyone_due(self, position: int, waiters: list[_Waiter]) -> bool:
        """Return whether skipping reads and messages from `position` on would give a waiter its turn."""
        index = bisect(self._writes, position)
        limit = self._writes[index] if index < len(self._writes) else math.inf
        return any(found[0] <= limit for each in waiters if (found := self._positions_of(each.operation_id)))

    def _skip_read(self, position: int) -> bool:
        """Skip the record of a read, which the code may have served from a cache.

        Return whether it was one.
        """
        record = self.unmatched[position]
        reply = None
        if record.kind is RecordKind.INTENT:
            reply = self._read_replies.get(record.answer.decode())
        if reply:
            self._remove(reply)
        elif record.kind is not RecordKind.READ or record.name.startswith(REPLY_TO):
            return False
        self._remove(position)
        return True

    async def _let_code_run(self) -> None:
        for _ in range(_TURNS if self._branches.root.created else 1):
            await asyncio.sleep(0)

    def _divergence(self, record: Record) -> Diverged:
        operation_ids = [each.operation_id for each in self._waiters.values()]
        own = [each.operation_id for each in self._waiters.values() if each.branch.name == record.branch]
        same_name = [each for each in operation_ids if each.name == record.name]
        # Report the pending operation that is most closely related to the record.
        operation_id = (same_name or own or operation_ids or [END])[0]
        if self._has_timed_out:
            return Diverged(
                f"a retry has waited {_PATIENCE_S:g} s for one of its asyncio tasks "
                f"to repeat {record.name!r}",
                hint=f"a task with new work may hold a lock or a semaphore that it needs. {_STALL_REMEDY}",
            )
        if record.in_handler:
            return Diverged(
                f"an earlier attempt performed {record.name!r} in an `except` or `finally` block, but this "
                "attempt did not raise the same error",
                hint="effects made after catching a transient error are final. Let such errors propagate; "
                "to clean up after a step, give it an `undo`",
            )
        if operation_id is END:
            return diverged(f"the code returned without {record.name!r}, which an earlier attempt performed")
        if operation_id.name in {record.name, record.name.removeprefix(WRITES_OF)}:
            return diverged(
                f"the code repeats {operation_id.name!r} of an earlier attempt, but with other values"
            )
        return diverged(
            f"the code performs {operation_id.name!r}, where an earlier attempt performed {record.name!r}"
        )


def diverged(what: str) -> Diverged:
    """Return the error for code that does not do what it did before."""
    return Diverged(
        what,
        hint="get times, random values and responses of other systems with `await remember(key, "
        "function)`; or, if the code is safe to run again from the top, declare it with repeatable=True",
    )
