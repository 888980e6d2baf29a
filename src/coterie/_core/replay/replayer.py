"""Replays a run's records into a body, and checks that they match the body's calls. No I/O."""

from collections.abc import Callable, Iterator, Mapping

from ..effects import StepRecord, deserialize_error
from ..effects.error_registry import ErrorRegistry
from ..errors import Diverged, InvalidArgument
from ..runs.causes import Cause
from ..runs.exceptions import MustPark
from ..runs.journal import CANCEL, UNDO, StepDetail, is_undone, read_detail, step_numbers
from ..runs.state import RunRecord
from .body import BODY_RAISED, Body
from .commands import Recorded, StepCall, UndoCall, WaitCall

_UNFINISHED_STEP_ADVICE = (
    "It had only begun, but may have had an effect. Restore the code or the item, and retry. In a new "
    "version, read lists in a step. To continue without that step, retry with restart, unless it is a child"
)
"""The advice for users when the start record of a step does not match the body."""


class Replayer:
    """Feeds a new body the `records` of its run, as far as they match its calls.

    `records` maps positions to records, in the order of `ordered_records`. `make_body` is called with the
    records' details.
    """

    def __init__(
        self,
        make_body: Callable[[Mapping[str, StepDetail]], Body],
        errors: ErrorRegistry,
        run: RunRecord,
        records: Mapping[str, StepRecord],
    ) -> None:
        details = {position: read_detail(record.detail) for position, record in records.items()}
        self.body: Body = make_body(details)
        self.is_past_pivot: bool = False
        """Whether a pivot step has succeeded."""
        self.open_pivot: str = ""
        """The name of the pivot for which the body waits after the last record, if any."""
        self.open_steps: set[str] = set()
        """The positions of all steps for which the body waits after the last record."""
        self.divergence: MustPark | None = None
        """Describes the first record that does not match the body. Once this is set, no call may begin."""
        self.mismatch: str = ""
        """The position of the first mismatched record, if that is only the start record of a step."""
        self.stranded: list[str] = []
        """Descriptions of the recorded steps that need an undo which the body no longer provides."""
        self.undone: list[str] = []
        """The positions of the steps that were undone after the body had ended."""
        self.half_undone: list[StepCall] = []
        """The steps whose undo has begun, although the body no longer asks for it."""
        self.last: int = max((detail.number for detail in details.values()), default=0)
        """The highest sequence number among the records."""
        self.delivered: int = 0
        """How many records the body has received."""
        self.delivered_bytes: int = 0
        """The size of their results."""
        self.unmatched: set[str] = set()
        """The positions of all records that do not match the body."""
        self.new_digests: dict[str, bytes] = {}
        """For each such record that can only mean one call with other arguments, that call's last digest."""
        self._errors = errors
        self._run = run
        self._records = records
        self._details = details

    def replay(self) -> Iterator[None]:
        """Feed the body all records. A long replay takes seconds, so this yields before each one."""
        for position, record in self._records.items():
            yield
            turn = self.body.turn
            detail = self._details[position]
            self._match(position, record, detail)
            if not detail.until:  # Even if it does not match, so that later timers and their steps still may.
                self.body.turn = turn + 1
        steps = [call for call in self.body.open.values() if isinstance(call, StepCall)]
        self.open_steps = {call.position for call in steps}
        self.open_pivot = next((call.name for call in steps if call.pivot), "")

    @property
    def problem(self) -> MustPark | None:
        """Why the body cannot continue, or None if it can."""
        return self.divergence or self.body.programming_error

    def begun(self) -> list[StepCall]:
        """Return the open steps that have a start record in the journal."""
        calls = self.body.open.values()
        return [call for call in calls if isinstance(call, StepCall) and call.position in self._records]

    def mark_undoable(self, call: StepCall) -> None:
        """Mark a step as possibly having had an effect, so that its `undo` runs if the run is undone."""
        if call.undo is not None:
            self.body.undoable[call.position] = call

    def deliver(self, position: str, record: StepRecord, detail: StepDetail) -> None:
        """Give the body the record of an open call, or of the run's cancellation.

        Raises `MustPark` if the result does not fit its type.
        """
        if position == CANCEL:
            self.body.cancel(detail.at, interrupt=detail.interrupts_all)
            return
        self.delivered += 1
        self.delivered_bytes += len(record.result)
        call = self.body.open[position]
        if isinstance(call, UndoCall):
            del self.body.undoable[position]
        elif isinstance(call, StepCall) and (not detail.copied or self._has_copied_undo(position)):
            if call.may_have_acted(detail.cause):
                self.mark_undoable(call)
            self.is_past_pivot |= call.pivot and detail.cause is None
        self._answer(call, record, detail)

    def _has_copied_undo(self, position: str) -> bool:
        """Return whether a fork copied a step's undo record too. If not, the fork never undoes the step."""
        return position + UNDO in self._records

    def _answer(self, call: Recorded, record: StepRecord, detail: StepDetail) -> None:
        if detail.cause is None:
            self.body.answer(call, detail.at, _result(call, record), None)
        else:
            self.body.answer(call, detail.at, None, self._error_of(call, detail.cause))

    def _error_of(self, call: Recorded, cause: Cause) -> Exception:
        if not cause.preserved:
            return self._errors.from_failure(cause.failure)
        try:
            error = deserialize_error(cause.preserved)
        except Diverged as missing:  # With another type, the body could take another path than before.
            raise MustPark(
                f"the error of the step {call.name!r} cannot be replayed: {missing.message}. Import its "
                "class at the top of a module of the program, and retry the run"
            ) from None
        vars(error).setdefault("__notes__", []).append(f"\nIn the step:\n{cause.traceback}")
        return error

    def _match(self, position: str, record: StepRecord, detail: StepDetail) -> None:
        """Deliver a record, or note how it diverges. Later records may still match and need an undo."""
        body = self.body
        target = position.removesuffix(UNDO)
        call = body.open.get(target)
        try:
            if position != target and not isinstance(call, UndoCall):
                self._record_undo(target, record, detail)
            elif call is None and position != CANCEL:
                is_withdrawn = detail.until and (detail.is_skipped or position in body.withdrawn)
                if not (is_withdrawn or detail.is_from_before_a_retry):
                    self._record_unmatched(position, record, detail)
            elif detail.interrupted and call is not None and target not in body.to_interrupt:
                self._record_difference(
                    position, f", {record.name!r}, was cancelled, but the body waits for it now"
                )
            elif not detail.until:
                self.deliver(target, record, detail)
        except MustPark as stuck:
            self.unmatched.add(position)
            self.divergence = self.divergence or stuck

    def _record_undo(self, position: str, undo: StepRecord, detail: StepDetail) -> None:
        """Handle an undo that the body does not ask for. Unless the run is being undone, it must stop."""
        if self._is_overtaken(position):
            return
        self.undone.append(position)
        call = self.body.undoable.get(position) or self.body.open.get(position)
        if detail.is_start and isinstance(call, StepCall):
            self.half_undone.append(call)
        if self._run.outcome.cause is None and self.divergence is None:
            self.divergence = self.body.programming_error or MustPark(
                f"the step {undo.name.removeprefix('undo ')!r} was undone, but the body relies on it now. "
                "A retry runs it again, with a new key"
            )

    def _is_overtaken(self, position: str) -> bool:
        """Return whether the body has succeeded without reaching a step from before a retry again."""
        has_succeeded = self.body.ended is not None and self.body.ended.error is None
        detail = self._details.get(position)
        return has_succeeded and detail is not None and detail.is_from_before_a_retry

    def _record_unmatched(self, position: str, record: StepRecord, detail: StepDetail) -> None:
        """Handle a record that matches no open call. A call that differs only in arguments still gets it."""
        unrecorded = [call for call in self.body.open.values() if call.position not in self._records]
        candidates = (*unrecorded, *self.body.open.values())
        if answer := next((call for call in candidates if _is_answer(call, record)), None):
            if not detail.until:
                self._answer(answer, record, detail)
            return
        namesakes = [call for call in unrecorded if self._may_be_the_same(call, record, detail)]
        similar = next(iter(namesakes), None)
        if isinstance(similar, StepCall):
            if len(namesakes) == 1:
                self.new_digests[position] = similar.digests[-1]
            self._record_difference(position, f" is {record.name!r} now, but had other arguments when it ran")
            if not detail.until:
                self._answer(similar, record, detail)
        elif unrecorded and similar is None:
            self._record_difference(
                position, f" is {unrecorded[0].name!r} now, but was {record.name!r} when it ran"
            )
        else:
            self._record_difference(position, f", {record.name!r}, is recorded, but the body skips it now")

    def _may_be_the_same(self, call: Recorded, record: StepRecord, detail: StepDetail) -> bool:
        """Return whether a call may be the recorded one with other arguments. A bug's cleanup never is."""
        is_cleanup = isinstance(call, StepCall) and call.is_cleanup
        is_after_a_bug = self._run.outcome.error.startswith(BODY_RAISED)
        return call.name == record.name and (not detail.is_cleanup or (is_cleanup and not is_after_a_bug))

    def _record_difference(self, position: str, difference: str) -> None:
        self.unmatched.add(position)
        run = self._run
        record = self._records[position]
        detail = read_detail(record.detail)
        is_stranded = detail.needs_undo and not detail.copied and not is_undone(self._records, position)
        if self.divergence is not None and not is_stranded:
            return
        step = f"step {step_numbers(self._records)[position.removesuffix(UNDO)]}"
        if is_stranded:
            doubt = " (begun, so it may have had no effect)" if detail.is_start else ""
            self.stranded.append(f"{step}, {record.name!r}{doubt}")
        if self.divergence is None:
            remedy = (
                f"If the code of {run.title} has changed, restore it and declare the new code with "
                f"version={run.version + 1}. Otherwise move clocks, random numbers and reads into steps"
            )
            if detail.is_start:
                remedy = _UNFINISHED_STEP_ADVICE
            if position in self.new_digests:
                remedy += ". If the change is harmless, retry with accept_changes"
            stuck = MustPark(f"{step}{difference}. {remedy}")
            self.divergence = self.body.programming_error or stuck
            self.mismatch = position if detail.is_start and self.body.programming_error is None else ""


def _is_answer(call: Recorded, record: StepRecord) -> bool:
    return isinstance(call, StepCall) and call.is_answer and call.name == record.name


def _result(call: Recorded, record: StepRecord) -> object:
    try:
        if isinstance(call, StepCall):
            return call.result.decode(record.result)
        return (
            call.signal._codec.decode(record.result) if isinstance(call, WaitCall) and record.result else None
        )
    except InvalidArgument as error:
        raise MustPark(f"the result of the step {call.name!r} no longer fits its type: {error}") from error
