"""`Replay`: gives the records of earlier attempts to the code, in the order in which it got them then.

A branch that asks for something waits until its record is the next one (rule 3). One that asks for something
new waits until no record is left (rule 5). If the next record has no taker, and no branch can come up with
one, the code has diverged.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Collection, Iterable
from typing import NamedTuple

from msgspec.structs import replace

from ...errors import Diverged
from ...ports.background import wait_at_most
from .branches import Branch, Branches
from .items import variable_at
from .records import FINAL_READS, REPLY_TO, VALUE_OF, Ask, Record, RecordKind

__all__ = ["END", "Replay", "diverged", "for_another_item"]

END = Ask("end")
"""What the code asks for when it returns."""

_PATIENCE_S = 600.0
"""How long a replay waits for a branch that is busy elsewhere. It may be waiting for one that waits here."""
_PARENT_PATIENCE_S = 3.0
"""The same for a branch that joins tasks which all wait here. Only a timeout of its own could wake it.
This is less than the usual deadline of a call, whose caller should learn that it has diverged."""
_ERROR_PATIENCE_S = 1.0
"""The same before it diverges. An error of the record's branch may be on its way up, to end the attempt."""
_TURNS = 4
"""How many turns of the event loop the code gets to start or to join tasks, before the next record."""


class _Waiter(NamedTuple):
    branch: Branch
    ask: Ask
    answer: asyncio.Future[Record | None]


class Replay:
    """The records that the code has yet to ask for. `run` delivers them.

    `changed` has the keys of the calls that have had an effect.
    """

    def __init__(self, records: Iterable[Record], branches: Branches, changed: Collection[str]) -> None:
        self.unmatched: deque[Record] = deque(records)
        self.is_over: bool = False
        replies = {each.name: each for each in self.unmatched if each.name.startswith(REPLY_TO)}
        self._mere_replies = {
            key: reply
            for name, reply in replies.items()
            if (key := name.removeprefix(REPLY_TO)) not in changed
        }
        """The replies of the calls that have changed nothing, by key."""
        self._telling: dict[object, set[str]] = {}
        """For each call that was repeated, the places by which its records can be told apart."""
        for each in self.unmatched:
            if each.telling:
                self._telling.setdefault(_call_of(each), set()).update(each.telling)
        self._latest: dict[str, _Waiter] = {}
        """By the name of a branch, what it has asked for last."""
        self._branches = branches
        self._changed = asyncio.Event()
        branches.on_change = self._changed.set
        self._waiters: dict[asyncio.Future[Record | None], _Waiter] = {}

    def lacks(self, ask: Ask, branch: Branch) -> bool:
        """Return whether the branch's records have an effect before any record with the name of `ask`."""
        for record in self.unmatched:
            own = self._branches.responsible_for(record.branch)
            if own is None or f"{branch.name}.".startswith(f"{own.name}."):
                if record.name == ask.name:
                    return False
                if record.kind is not RecordKind.READ:
                    return True
        return False

    async def take(self, ask: Ask, branch: Branch) -> Record | None:
        """Return the record for `ask` when its turn has come, or None when the replay is over without one."""
        answer: asyncio.Future[Record | None] = asyncio.get_running_loop().create_future()
        self._waiters[answer] = self._latest[branch.name] = _Waiter(branch, ask, answer)
        self._changed.set()
        try:
            return await answer
        finally:
            self._waiters.pop(answer, None)

    async def run(self, on_diverged: Callable[[Diverged], None]) -> None:
        """Deliver all records, or find that the code has diverged. `on_diverged` must call `abort`."""
        while self.unmatched:
            if self.unmatched[0].name == FINAL_READS:
                self.unmatched.popleft()
            elif not await self._advance():
                on_diverged(self._divergence())
        await self._let_code_run()
        self.abort()

    def abort(self) -> None:
        """Deliver nothing more."""
        self.is_over = True
        self.unmatched.clear()
        self._changed.set()
        for answer in self._waiters:
            if not answer.done():
                answer.set_result(None)

    async def _advance(self) -> bool:
        """Deliver or pass over the next record; return False if neither is possible."""
        record, patient = self.unmatched[0], True
        while True:
            await self._let_code_run()
            if self.is_over:
                return True
            self._changed.clear()
            usual = self._latest.get(record.branch)
            if usual is not None and not usual.answer.done() and self._fits(usual.ask, record):
                usual.answer.set_result(record)
                break
            waiters = [each for each in self._waiters.values() if not each.answer.done()]
            waiting = {each.branch for each in waiters}
            takers = [each for each in waiters if self._fits(each.ask, record)]
            own = self._branches.responsible_for(record.branch)
            may_come = patient and own is not None and own not in waiting
            taker = next((each for each in takers if each.branch is own), None)
            if taker is not None or (takers and not may_come):
                (taker or takers[0]).answer.set_result(record)
                break
            busy = any(not each.children and each not in waiting for each in self._branches.running.values())
            if may_come or (patient and busy):
                is_joining = not busy and own is not None and own.joins
                await wait_at_most(self._changed, _PARENT_PATIENCE_S if is_joining else _PATIENCE_S)
            elif self._pass_over(record):
                break
            elif patient and self._branches.root.created:
                await wait_at_most(self._changed, _ERROR_PATIENCE_S)
            else:
                return False
            patient = self._changed.is_set() or not waiters  # If nobody waits, the code is merely slow.
        self.unmatched.popleft()
        return True

    def _fits(self, ask: Ask, record: Record) -> bool:
        return ask.matches(record) and not self._other_items(ask, record)

    def _other_items(self, ask: Ask, record: Record) -> list[str]:
        if ask.items is None or not record.items:
            return []
        telling = self._telling.get(_call_of(record), ())
        return [place for place in ask.other_items(record) if place in ask.items.binding or place in telling]

    def _pass_over(self, record: Record) -> bool:
        """Return whether the code may do without a record: that of a read, for which it may have a cache."""
        if record.kind is RecordKind.INTENT and (reply := self._mere_replies.get(record.answer.decode())):
            self.unmatched.remove(reply)
            return True
        return record.kind is RecordKind.READ and not record.name.startswith(REPLY_TO)

    async def _let_code_run(self) -> None:
        for _ in range(_TURNS if self._branches.root.created else 1):
            await asyncio.sleep(0)

    def _divergence(self) -> Diverged:
        record = self.unmatched[0]
        asks = [each.ask for each in self._waiters.values()]
        own = [each.ask for each in self._waiters.values() if each.branch.name == record.branch]
        ask = next((each for each in asks if each.name == record.name), (own or asks or [END])[0])
        is_same_call = ask.name in {record.name, record.name.removeprefix(VALUE_OF)}
        is_equal = is_same_call and ask.matches(replace(record, name=ask.name))
        if is_equal and (places := self._other_items(ask, record)):
            return for_another_item(ask.name, places)
        if record.in_handler:
            return Diverged(
                f"an earlier attempt has done {record.name!r} in an `except` or `finally` after an error, "
                "and this one does not get that error there",
                hint="what follows a passing error is final once it has an effect. Let the error leave the "
                "code first; to clean up after a step, give it an `undo`",
            )
        if ask is END:
            return diverged(f"the code ends without {record.name!r}, which an earlier attempt has done")
        if is_same_call:
            if ask.held is not None and (other := ask.held.difference(record.variables)):
                return diverged(f"an earlier attempt has done {ask.name!r} {other}")
            return diverged(f"the code repeats {ask.name!r} of an earlier attempt, but with other values")
        return diverged(f"the code asks for {ask.name!r}, where an earlier attempt has done {record.name!r}")


def _call_of(record: Record) -> object:
    return record.name.removeprefix(VALUE_OF), record.digest, repr(record.variables)


def for_another_item(name: str, places: list[str]) -> Diverged:
    """Return the error for a call that is like its record, but whose items differ in some `places`."""
    return Diverged(
        f"an earlier attempt has done {name!r} when `{variable_at(places[0])}` was another item",
        hint="each attempt must come to the same items in the same order: sort sets, "
        "and take lists, random values and times with `await once(function)`",
    )


def diverged(what: str) -> Diverged:
    """Return the error for code that does not do what it did before."""
    return Diverged(
        what,
        hint="take times, random values and answers of other systems with `await once(function)`; "
        "or, if the code is safe to run again from the top, declare it with repeatable=True",
    )
