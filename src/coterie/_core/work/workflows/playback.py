"""`Playback`: gives the body of a workflow its records, and checks that they match its calls. No I/O.

A step must have the name and the arguments of its record. Its `Fingerprints` may differ, since the object
that it is bound to may be a client. But in three cases it is another item, and the run is parked:

- The look of the record turns up at another step. So the body has come to the items in another order.
- The body has put other data into it. A second play shows that: it makes the object anew, with the same data.
  A shared client would be the very same object, and a fresh token or a time would differ once more.
- It looks different, and a loop around the step is at another item.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any

from ...errors import InvalidArgument
from ...kernel import StepRecord
from ...kernel.error_registry import ErrorRegistry
from ...kernel.executions import Entry, variable_at
from .body import PlayedBody, Stuck
from .branches import Branches, last_first
from .records import UNDO, Detail, Head, number_of, read_detail
from .steps import Recorded, StepCall, UndoCall, WaitCall

__all__ = ["Playback", "played", "shortened"]

_SHORT = 4
"""How many bytes a record keeps of each digest in a state."""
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
        self.changed: dict[tuple[str, Entry], Mapping[int, object]] = {}
        """By the position of a step, the entries of its state that were different when it ran."""
        self._strayed: dict[str, str] = {}
        """By the position of a step, the variable of a loop that held another item when it ran."""
        self._errors = errors
        self._head = head
        self._records = records
        self._looks = body.calls.looks
        self._displaced: dict[bytes, list[str]] = {}
        """By their look, the positions of the records whose step has another one now."""
        self._stopped: set[str] = set()
        self._differing: set[str] = set()
        details = {position: read_detail(record.detail) for position, record in records.items()}
        self._order = {position: (each.until, each.number) for position, each in details.items()}
        self._diverged_at = ""
        for position in sorted(details, key=self._order.__getitem__):
            self._match(position, records[position], details[position])
        self._note_mistaken()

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
        self._note_mistaken()
        if self.divergence is not None:
            raise self.divergence

    def compare_with(self, earlier: Playback) -> None:
        """Note the steps whose objects both plays have made alike, but not as they once were."""
        for (position, entry), objects in self.changed.items():
            others = earlier.changed.get((position, entry))
            if others is not None and objects.keys().isdisjoint(others):
                self._note_other_object(position, "the body makes it from other data now")

    def note_strayed(self) -> Playback:
        """Note the steps whose loop has come to another item, and return itself."""
        for position, variable in self._strayed.items():
            self._note_wrong_step(position, f"ran when `{variable}` was another item")
        return self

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
        elif isinstance(call, StepCall):
            self._compare_fingerprints(call, detail)
        if call is None or call.name != record.name:
            self._stopped.add(position)
        elif not detail.until:
            try:
                self._deliver(call, record, detail)
            except Stuck as stuck:
                self._stopped.add(position)
                self._diverge(position, stuck)

    def _compare_fingerprints(self, call: StepCall, detail: Detail) -> None:
        look, state, items = call.fingerprints
        if (mark := detail.fingerprint[: len(look)]) and mark != look:
            self._displaced.setdefault(mark, []).append(call.position)
            if places := items.differing(detail.items):
                self._strayed[call.position] = variable_at(places[0])
        recorded = _by_place(detail.state)
        for place, values in _by_place(state).items():
            marks = {each[:_SHORT] for each in values}
            before = recorded.get(place[:_SHORT], marks)
            # What only one of them has is new in the code, or a step had already put it there.
            if not (before <= marks or marks <= before):
                self.changed |= {(call.position, (place, each)): state[place, each] for each in values}

    def _note_mistaken(self) -> None:
        """Note the steps that have got the record of an object which the body now uses at another step."""
        for look in self._looks if self._displaced else ():
            for position in self._displaced.pop(look, ()):
                self._note_other_object(position, "the body comes to them in another order now")
        self._looks.clear()

    def _note_other_object(self, position: str, why: str) -> None:
        self._note_wrong_step(position, f"was for another object when it ran: {why}")

    def _note_wrong_step(self, position: str, how: str) -> None:
        self.done.pop(position, None)  # Its undo is for the wrong object, too.
        self._note_difference(position, f", {self._records[position].name!r}, {how}")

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
        if isinstance(call, StepCall) and call.held and (other := call.held.difference(detail.variables)):
            return f", {call.name!r}, was for another object when it ran: {other}"
        if detail.interrupted and not self.branches.is_doomed(call):
            return f", {call.name!r}, was cancelled, but the body waits for it now"
        return ""


def played(
    body: Callable[[], PlayedBody],
    errors: ErrorRegistry,
    head: Head,
    records: Mapping[str, StepRecord],
) -> Playback:
    """Return a new `body` that has got its records. If its objects have changed, it is the second one."""
    first = Playback(made := body(), errors, head, records)
    if not first.changed:
        return first.note_strayed()
    first.branches.close()  # Two at a time would disturb each other.
    made.calls.answers.clear()
    second = Playback(body(), errors, head, records)
    second.compare_with(first)
    return second.note_strayed()


def shortened(state: Iterable[Entry]) -> tuple[Entry, ...]:
    """Return the state of a step as its record keeps it."""
    return tuple((place[:_SHORT], value[:_SHORT]) for place, value in state)


def _matches_any(recorded: bytes, digests: tuple[bytes, ...]) -> bool:
    """Return whether any of the digests joined in `recorded` equals the one at the same position."""
    size = len(digests[0])
    return any(recorded[at * size :][:size] == each for at, each in enumerate(digests))


def _by_place(entries: Iterable[Entry]) -> dict[bytes, set[bytes]]:
    values: dict[bytes, set[bytes]] = {}
    for place, value in entries:
        values.setdefault(place, set()).add(value)
    return values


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
