"""`Playback`: gives the body of a workflow its records, and checks that they match its calls. No I/O.

A step must have the name and the arguments of its record. The state of an object that it is bound to may
differ, since that may be a client. But if a *fingerprint* of the record then turns up at another step,
the objects are items, and the body has come to them in another order.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ...calls.services import ErrorRegistry
from ...errors import InvalidArgument
from ...kernel import StepRecord
from .body import PlayedBody, Stuck
from .branches import Branches, last_first
from .payloads import Seals
from .records import UNDO, Detail, Head, number_of, read_detail
from .steps import Recorded, StepCall, UndoCall, WaitCall

__all__ = ["Playback"]


class Playback:
    """A body that has got the `records` of its run in the order of their numbers, as far as they match."""

    def __init__(
        self,
        body: PlayedBody,
        errors: ErrorRegistry,
        head: Head,
        seals: Seals,
        records: Mapping[str, StepRecord],
    ) -> None:
        self.branches: Branches = Branches(body, errors, cancelled=head.cause is not None)
        self.done: dict[str, StepCall] = {}
        """The steps to undo so far, by position."""
        self.past_pivot: bool = False
        """Whether a pivot has succeeded."""
        self.divergence: Stuck | None = None
        """Why some records do not match the body. Then no new call may begin."""
        self.stranded: list[str] = []
        """The recorded steps that need an undo, which the body does not give any more."""
        self.undone: list[str] = []
        """The positions of the steps that were undone after the body had ended."""
        self.last: int = 0
        """The highest number of a record."""
        self._errors = errors
        self._head = head
        self._seals = seals
        self._records = records
        self._fingerprints = body.calls.fingerprints
        self._displaced: dict[bytes, list[str]] = {}
        """By their fingerprint, the positions of the records whose step has another one now."""
        self._stopped: set[str] = set()
        details = {position: read_detail(record.detail) for position, record in records.items()}
        for position in sorted(details, key=lambda each: (details[each].until, details[each].number)):
            self._match(position, records[position], details[position])
        self._note_mistaken()

    def unfinished(self) -> list[Recorded]:
        """Return the open calls, without those that have stopped at a record that does not match."""
        return [call for call in self.branches.values() if call.position not in self._stopped]

    def to_undo(self) -> list[StepCall]:
        """Return the steps to undo, the last one first."""
        return last_first(self.done.values())

    def note_effect(self, call: StepCall) -> None:
        """Note that an open step may have had an effect."""
        if call.undo is not None:
            self.done[call.position] = call
            self.branches.note_effect(call)

    def deliver(self, call: Recorded, record: StepRecord, detail: Detail) -> None:
        """Give the body a new record of an open call.

        Raises `Stuck` if the result does not fit its type, or if the body now shows that it has diverged.
        """
        self._deliver(call, record, detail, matches=True)
        self._note_mistaken()
        if self.divergence is not None:
            raise self.divergence

    def _deliver(self, call: Recorded, record: StepRecord, detail: Detail, *, matches: bool) -> None:
        if isinstance(call, UndoCall):
            del self.done[call.position]
        elif isinstance(call, StepCall) and matches and not detail.copied:
            if call.may_have_acted(detail.cause):
                self.note_effect(call)
            self.past_pivot |= call.pivot and detail.cause is None
        if detail.interrupted:
            self.branches.interrupt(call, detail.at)
        elif detail.cause is not None:
            self.branches.answer(call, detail.at, None, self._errors.from_failure(detail.cause.failure))
        else:
            self.branches.answer(call, detail.at, _result(call, record), None)

    def _match(self, position: str, record: StepRecord, detail: Detail) -> None:
        """Deliver a record, or note how it differs. Other arguments do not stop it: later steps may match."""
        self.last = max(self.last, detail.number)
        call = self.branches.get(position.removesuffix(UNDO))
        if position.endswith(UNDO) and not isinstance(call, UndoCall):
            self.undone.append(position.removesuffix(UNDO))
            return
        if difference := self._difference(call, record, detail):
            self._note_difference(position, difference)
        elif isinstance(call, StepCall):
            self._note_displaced(call, detail.fingerprint)
        if call is None or call.name != record.name:
            self._stopped.add(position)
        elif not detail.until:
            try:
                self._deliver(call, record, detail, matches=not difference)
            except Stuck as stuck:
                self._stopped.add(position)
                self._diverge(stuck)

    def _note_displaced(self, call: StepCall, recorded: bytes) -> None:
        """Note the fingerprints of a record that its step no longer has: see `BoundObjects.fingerprints`."""
        marks = [recorded[at * len(each) :][: len(each)] for at, each in enumerate(call.fingerprints)]
        same = [*map(self._seals.is_mark, marks, call.fingerprints)]
        # If other fields have changed than before, a step had assigned some, which it does not in a replay.
        for at in (0, 2) if same[1:2] == [True] else (0,) if marks else ():
            if marks[at] and not same[at]:
                self._displaced.setdefault(marks[at], []).append(call.position)

    def _note_mistaken(self) -> None:
        """Note the steps that have got the record of an object which the body now uses at another step."""
        fingerprints = self._fingerprints if self._displaced else ()
        for mark in (mark for each in fingerprints for mark in self._seals.marks(each)):
            for position in self._displaced.pop(mark, ()):
                self.done.pop(position, None)  # Its undo is for the wrong object, too.
                difference = "was for another object when it ran: the body comes to them in another order now"
                self._note_difference(position, f", {self._records[position].name!r}, {difference}")
        self._fingerprints.clear()

    def _note_difference(self, position: str, difference: str) -> None:
        step, head, record = f"step {number_of(position)}", self._head, self._records[position]
        self._diverge(
            Stuck(
                f"{step}{difference}. If the code of {head.title} has changed, restore it and declare "
                f"the new code with version={head.version + 1}. Otherwise move clocks, random numbers "
                "and reads into steps"
            )
        )
        detail = read_detail(record.detail)
        if detail.needs_undo and not detail.copied and position + UNDO not in self._records:
            self.stranded.append(f"{step}, {record.name!r}")

    def _diverge(self, stuck: Stuck) -> None:
        self.divergence = self.divergence or self.branches.mistake or stuck

    def _difference(self, call: Recorded | None, record: StepRecord, detail: Detail) -> str:
        """Return how a record differs from the open call at its position, to follow "step 3", or nothing."""
        if call is None:
            return f", {record.name!r}, is recorded, but the body skips it now"
        if call.name != record.name:
            return f" is {call.name!r} now, but was {record.name!r} when it ran"
        if isinstance(call, StepCall) and not self._seals.marks_any(detail.arguments, call.digests):
            return f" is {call.name!r} now, but had other arguments when it ran"
        if isinstance(call, StepCall) and call.held and (other := call.held.difference(detail.variables)):
            return f", {call.name!r}, was for another object when it ran: {other}"
        if detail.interrupted and not self.branches.is_doomed(call):
            return f", {call.name!r}, was cancelled, but the body waits for it now"
        return ""


def _result(call: Recorded, record: StepRecord) -> Any:
    try:
        if isinstance(call, StepCall):
            return call.result.decode(record.result)
        return (
            call.signal.codec.decode(record.result) if isinstance(call, WaitCall) and record.result else None
        )
    except InvalidArgument as error:
        raise Stuck(
            f"the result of step {number_of(call.position)}, {call.name!r}, no longer fits its type: {error}"
        ) from error
