"""`Playback`: gives the body of a workflow its records, and checks that they match its calls. No I/O.

A step must have the name and the arguments of its record.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ...errors import InvalidArgument
from ...kernel import StepRecord
from ...kernel.error_registry import ErrorRegistry
from .body import PlayedBody, Stuck
from .branches import Branches, last_first
from .records import UNDO, Detail, Head, number_of, read_detail
from .steps import Recorded, StepCall, UndoCall, WaitCall

__all__ = ["Playback"]

_UNFINISHED = (
    "It had only begun, but may have had an effect. Bring back the code, or the order of the items, and "
    "resume. In a new version, sort sets and read lists in a step. If the step that is now in its place does "
    "the same for the same item, and is no child, `coterie workflows restart` runs that with its step_key()"
)
"""The remedy if the start of a step does not match."""


class Playback:
    """A body that has got the `records` of its run in the order of their numbers, as far as they match."""

    def __init__(
        self,
        body: PlayedBody,
        errors: ErrorRegistry,
        head: Head,
        records: Mapping[str, StepRecord],
    ) -> None:
        self.branches: Branches = Branches(body, errors, cancelled=head.cause is not None)
        self.done: dict[str, StepCall] = {}
        """The steps to undo so far, by position."""
        self.past_pivot: bool = False
        """Whether a pivot has succeeded."""
        self.divergence: Stuck | None = None
        """Why some records do not match the body. Then no new call may begin."""
        self.stranded: dict[str, str] = {}
        """By position, the recorded steps that need an undo, which the body does not give any more."""
        self.undone: list[str] = []
        """The positions of the steps that were undone after the body had ended."""
        self.last: int = 0
        """The highest number of a record."""
        self._errors = errors
        self._head = head
        self._records = records
        self._stopped: set[str] = set()
        self._differing: set[str] = set()
        details = {position: read_detail(record.detail) for position, record in records.items()}
        self._order = {position: (each.until, each.number) for position, each in details.items()}
        self._diverged_at = ""
        for position in sorted(details, key=self._order.__getitem__):
            self._match(position, records[position], details[position])

    @property
    def mismatch(self) -> str:
        """The position of the step that `divergence` names, if that had only begun."""
        if self.divergence is None or self.divergence is self.branches.mistake:
            return ""
        return self._diverged_at if read_detail(self._records[self._diverged_at].detail).is_start else ""

    def unfinished(self) -> list[Recorded]:
        """Return the open calls, without those that have stopped at a record that does not match."""
        return [call for call in self.branches.values() if call.position not in self._stopped]

    def to_undo(self) -> list[StepCall]:
        """Return the steps to undo, the last one first."""
        return last_first(self.done.values())

    def note_effect(self, call: StepCall) -> None:
        """Note that an open step may have had an effect, unless it was another that began in its place."""
        if call.undo is not None and call.position not in self._differing:
            self.done[call.position] = call
            self.branches.note_effect(call)

    def deliver(self, call: Recorded, record: StepRecord, detail: Detail) -> None:
        """Give the body a new record of an open call.

        Raises `Stuck` if the result does not fit its type, or if the body now shows that it has diverged.
        """
        self._deliver(call, record, detail)
        if self.divergence is not None:
            raise self.divergence

    def _deliver(self, call: Recorded, record: StepRecord, detail: Detail) -> None:
        if isinstance(call, UndoCall):
            del self.done[call.position]
        elif isinstance(call, StepCall) and call.position not in self._differing and not detail.copied:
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
        if call is None or call.name != record.name:
            self._stopped.add(position)
        elif not detail.until:
            try:
                self._deliver(call, record, detail)
            except Stuck as stuck:
                self._stopped.add(position)
                self._diverge(position, stuck)

    def _note_difference(self, position: str, difference: str) -> None:
        step, head, record = f"step {number_of(position)}", self._head, self._records[position]
        detail = read_detail(record.detail)
        remedy = (
            f"If the code of {head.title} has changed, restore it and declare the new code with "
            f"version={head.version + 1}. Otherwise move clocks, random numbers and reads into steps"
        )
        self._differing.add(position)
        self._diverge(position, Stuck(f"{step}{difference}. {_UNFINISHED if detail.is_start else remedy}"))
        if detail.needs_undo and not detail.copied and position + UNDO not in self._records:
            doubt = " (begun, so it may have had no effect)" if detail.is_start else ""
            self.stranded[position] = f"{step}, {record.name!r}{doubt}"

    def _diverge(self, position: str, stuck: Stuck) -> None:
        """Keep the difference of the earliest record: the others may only follow from it."""
        if self.divergence is None or self._order[position] < self._order[self._diverged_at]:
            self.divergence, self._diverged_at = self.branches.mistake or stuck, position

    def _difference(self, call: Recorded | None, record: StepRecord, detail: Detail) -> str:
        """Return how a record differs from the open call at its position, to follow "step 3", or nothing."""
        if call is None:
            return f", {record.name!r}, is recorded, but the body skips it now"
        if call.name != record.name:
            return f" is {call.name!r} now, but was {record.name!r} when it ran"
        if isinstance(call, StepCall) and not _matches_any(detail.arguments, call.digests):
            return f" is {call.name!r} now, but had other arguments when it ran"
        if detail.interrupted and not self.branches.is_doomed(call):
            return f", {call.name!r}, was cancelled, but the body waits for it now"
        return ""


def _matches_any(recorded: bytes, digests: tuple[bytes, ...]) -> bool:
    """Return whether any of the digests joined in `recorded` equals the one at the same position."""
    size = len(digests[0])
    return any(recorded[at * size :][:size] == each for at, each in enumerate(digests))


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
