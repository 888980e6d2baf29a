"""The rules that make a saga all or nothing, as decisions about a run and its journal. No I/O.

The worker applies them when a step or a body fails, and `tasks/recovery.py` when a run is retried. The manual
states them for users in `docs/explanations/sagas.md`, and `tests/system/sagas` checks them on random
workflows. The sixth rule, on the order of messages, needs no journal: see `worker/waits.py`.
"""

import math
from collections.abc import Collection, Mapping
from typing import Literal, NamedTuple

from msgspec.structs import replace

from ..effects import StepRecord
from ..effects.error_registry import ErrorRegistry
from ..errors import Cancelled, Conflict, Outcome
from ..runs.exceptions import MustPark
from ..runs.journal import (
    CANCEL,
    SIGNAL,
    START_SUFFIX,
    TASK_STEP,
    TIMER,
    UNDO,
    OnRetry,
    StepDetail,
    is_undone,
    ordered_records,
    read_detail,
)
from ..runs.state import LATEST, RunRecord, Status, encode
from .body import BODY_RAISED, Body
from .replayer import Replayer

type Records = Mapping[str, StepRecord]

# Rule 1: All or nothing. A run that succeeds relies on no undone step. A run that fails or is cancelled has
# undone every step that has an `undo` and may have acted. `Body.undoable` lists those steps. An undo that has
# begun is finished, even if the code no longer asks for it: see `Replayer.half_undone`.


def undos_since(records: Records, failed: Collection[str]) -> list[StepRecord]:
    """Return the undos since the first failed call. An earlier one, as for a loser of `first`, is history."""
    failed_at = first_number(records, failed)
    undos = (record for position, record in records.items() if position.endswith(UNDO))
    return [record for record in undos if read_detail(record.detail).number >= failed_at]


def check_nothing_undone(run: RunRecord, records: Records, failed: Collection[str]) -> None:
    """Refuse to continue a run at the calls in `failed`, if it has undone a step since then."""
    if undone := undos_since(records, failed):
        name = undone[0].name.removeprefix("undo ")
        raise Conflict(
            f"the run {run.path} has undone its step {name!r}, so it cannot be retried", hint=fork_hint(run)
        )


def left_behind(records: Records) -> dict[str, StepRecord]:
    """Return the steps from before a retry that need an undo, but that the body has not reached again."""
    steps = {}
    for position, record in ordered_records(records).items():
        detail = read_detail(record.detail)
        is_kept = detail.is_from_before_a_retry and not detail.copied
        if is_kept and detail.needs_undo and not is_undone(records, position):
            steps[position] = record
    return steps


def check_nothing_left_behind(records: Records) -> None:
    """Park a run whose code no longer leads to such a step, and so to its undo."""
    if names := [repr(record.name) for record in left_behind(records).values()]:
        raise MustPark(
            f"all steps were undone except for {', '.join(names)}, which had ended before the retry, "
            "and which the body no longer calls. Restore the code and retry the run, or undo the rest by "
            "hand and terminate it"
        )


# Rule 2: A step is a step. To its parent, a child run is one step, which may have acted if one of its own
# steps has. The undo gets the key with which the step has acted: see `RunningStep.step_key`.


def steps_not_undone(records: Records) -> dict[str, StepDetail]:
    """Return the steps of a run that it has not undone, by position."""
    details = {position: read_detail(record.detail) for position, record in records.items()}
    return {
        position: detail
        for position, detail in details.items()
        if (detail.arguments or position == TASK_STEP)
        and not (position.endswith(UNDO) or is_undone(records, position) or detail.is_skipped)
    }


def has_left_effect(run: RunRecord, step: StepDetail, errors: ErrorRegistry) -> bool:
    """Return whether a step that was not undone may have had an effect."""
    cause = step.cause
    if cause is None or cause.after_effect:
        return True
    is_function_of_a_body = step.arguments and not step.child and not step.remote_run
    is_only_attempt = step.attempts == 1 and not run.ownership.interruptions and not run.progress.retries
    if is_function_of_a_body and is_only_attempt and errors.declares(cause.code):
        return False  # It has refused. Otherwise hardly any child would count as having undone itself.
    return cause.outcome is Outcome.UNKNOWN


# Rule 3: A child belongs to its parent. Once it has ended, only the parent's retry continues it.


class RetryElsewhere(Conflict):
    """A retry is refused, and the way forward is another run: its parent, or its parked child."""

    def __init__(self, message: str, *, path: str | None) -> None:
        hint = f"`coterie runs show TARGET {path}` says what can be done" if path else "retry that run"
        super().__init__(message, hint=hint)
        self.path: str | None = path
        """The other run, unless it belongs to another app."""


def is_ended_child(run: RunRecord) -> bool:
    """Return whether a run is a child that has ended without success."""
    return run.is_child and run.status in {Status.FAILED, Status.CANCELLED}


def check_is_no_ended_child(run: RunRecord) -> None:
    """Refuse to retry a child alone. Its parent may have undone itself, or taken another path."""
    if is_ended_child(run):
        parent = None if run.request.parent is None else run.request.parent.path
        raise RetryElsewhere(
            f"the run {run.path} is a step of {parent or 'a run of another app'}, and continues only with it",
            path=parent,
        )


def stops_its_parent(
    parent: RunRecord, position: str, child: RunRecord, errors: ErrorRegistry, *, is_reopened: bool
) -> bool:
    """Return whether the end of the child at `position` would stop a parked run again."""
    cause = child.outcome.cause
    if cause is None or not child.has_ended:
        return False
    if position.endswith(UNDO):
        return True
    if parent.is_being_undone:
        return False
    return is_reopened or (bool(parent.progress.pivot) and not errors.declares(cause.code))


# Rule 4: After a pivot, a run only goes forward. It is parked instead of undone.


def check_may_be_undone(run: RunRecord, cause: object) -> None:
    """Park a run whose body has failed after its pivot."""
    if pivot := run.progress.pivot:
        raise MustPark(
            f"the run failed after its pivot {pivot!r}, so nothing is undone: {cause}. "
            "Handle the error in the body and retry the run, or terminate it"
        )


def has_undone_itself(run: RunRecord, records: Records) -> bool:
    """Return whether a child that has ended counts as a pivot without an effect.

    Its steps that are neither a pivot nor have an undo do not count. If it has failed with nothing to undo,
    it can still be continued, so its parent is parked.
    """
    if run.has_effects:
        return False
    if run.status is Status.CANCELLED:
        return not run.outcome.retry_risk
    # The failure may have interrupted a step that had nothing to undo, and that ended only after the undos.
    finished = [position for position, detail in _finished(records).items() if not detail.interrupted]
    return bool(finished) and finished[-1].endswith(UNDO)


# Rule 5: A parked run has a way out. So a failed run is parked only if a retry could continue it, and a retry
# takes back what the body has done because of its failure.

_CLEANED_UP = "has run steps after its failure, as in an `except` block, and they may have undone others"
_READ_THE_CLOCK = "has called now() after a step failed, so a retry may repeat later steps with another time"


def prefers_parking(
    chosen: Literal["undo", "park"] | None, body: Body, error: BaseException, records: Records
) -> bool:
    """Return whether a body that has raised `error` should wait for a fix. `chosen` is its `failed=`."""
    is_expected = body.errors.find(error) is not None or isinstance(error, Cancelled)
    if is_expected or not body.failures.is_from_a_step(error):
        return False
    if chosen is not None:
        return chosen == "park"
    # A signal cannot be received again. But with nothing to undo, even a failed run can be retried.
    has_signal = any(position.startswith(SIGNAL) and records[position].result for position in records)
    return has_signal and bool(body.undoable)


class RetryPoint(NamedTuple):
    """The positions of the calls that have failed a run, and its `RunOutcome.retry_risk`."""

    failed: Collection[str] = ()
    risk: str = ""

    def is_safe(self, records: Records) -> bool:
        """Return whether a retry could continue here: there is no risk, and nothing was undone since."""
        return not self.risk and bool(self.failed) and not undos_since(records, self.failed)


def find_retry_point(body: Body, records: Records) -> RetryPoint:
    """Return where a retry would continue a body that has failed or was cancelled."""
    finished = _finished(records)
    failed = _failed_calls(body, finished)
    if failed:
        first = min((finished[position] for position in failed), key=lambda detail: detail.number)
        later = {position for position, detail in finished.items() if detail.number > first.number}
        # The steps that were cancelled because of the failure are still to be done.
        failed |= {position for position in later & body.failures.cancelled if finished[position].cause}
        if later - failed and body.clock_read_at >= first.at:
            return RetryPoint(failed, _cleanup_risk(body) or _READ_THE_CLOCK)
    return RetryPoint(failed, _cleanup_risk(body))


def _failed_calls(body: Body, finished: Mapping[str, StepDetail]) -> set[str]:
    # The final undos are included, so that a retry knows them from earlier ones.
    failed = {CANCEL, *(position + UNDO for position in body.undoable)}
    if body.ended is not None and body.ended.raised is not None:
        steps = body.failures.positions_behind(body.ended.raised)
        timers = [position for position in finished if position.startswith(TIMER)]
        failed |= steps
        if not steps and timers and isinstance(body.ended.error, TimeoutError):
            failed.add(max(timers, key=lambda position: finished[position].number))
    return failed & finished.keys()


def _cleanup_risk(body: Body) -> str:
    ended = body.ended
    if ended is None or ended.raised is None:
        return "was stuck or has ignored its timeout, so a retry may take another path"
    if body.failures.has_cleaned_up_after(ended.raised):
        return _CLEANED_UP
    return ""


def reopened(records: Records, failed: Collection[str], dropped: Collection[str]) -> dict[str, StepRecord]:
    """Return the journal with which a failed run continues. Timers that were still running begin again."""
    failed_at = first_number(records, failed)
    journal = {}
    for position, record in ordered_records(records).items():
        detail = read_detail(record.detail)
        if detail.until:
            if detail.on_retry is not None or detail.is_skipped:  # It is from an earlier retry.
                journal[position + START_SUFFIX] = record
        elif detail.number < failed_at:
            journal[position] = record
        elif position not in dropped and position != CANCEL and not position.startswith(TIMER):
            journal[position + START_SUFFIX] = _open_again(record, detail.on_retry or OnRetry.REUSE)
    return journal


def has_reacted_to_a_bug(run: RunRecord, records: Records, replayer: Replayer) -> bool:
    """Return whether a parked run has made calls because of a bug that `replayer` no longer meets.

    A `TaskGroup` may have interrupted or undone other steps, and a `finally` block may have called more. Any
    other difference means that the code has changed, and restoring it is the way out.
    """
    stray = replayer.unmatched | {position + UNDO for position in replayer.undone}
    if not stray or run.is_being_undone:
        return False
    if run.outcome.error.startswith(BODY_RAISED):
        return True
    for position, record in ordered_records(records).items():
        if position in stray and not position.startswith(TIMER):  # A timeout may have fired meanwhile.
            detail = read_detail(record.detail)
            return position.endswith(UNDO) or detail.interrupted or detail.is_cleanup
    return False


def without_calls(records: Records, positions: Collection[str]) -> dict[str, StepRecord]:
    """Return a journal without these calls and their undos, and without the timers that were set later."""
    finished = [*_finished(records)]
    turn = next((turn for turn, position in enumerate(finished) if position in positions), len(finished))
    return {
        position: record
        for position, record in records.items()
        if position.removesuffix(START_SUFFIX).removesuffix(UNDO) not in positions
        and not (position.startswith(TIMER) and int(position.split(".")[1]) > turn)
    }


def with_reactions_taken_back(
    run: RunRecord, records: Records, reactions: Collection[str], replayer: Replayer, *, restart: bool
) -> dict[str, StepRecord]:
    """Return the journal with which a run continues after a bug. `replayer` has replayed the whole journal.

    An interrupted step is executed again, and an undone one is skipped, so that its call gets a new key. Any
    other step may have undone work, so the run must be cancelled. After a pivot, `restart` skips it too.
    """
    journal = without_calls(records, reactions)
    latest = ordered_records(records)
    for position, record in latest.items():
        detail = read_detail(record.detail)
        if position.startswith(TIMER) and detail.until:  # Timers that were still running begin again.
            journal.pop(position + START_SUFFIX, None)
        if position not in reactions or not (detail.arguments or record.result):
            continue
        if not detail.arguments:  # A signal cannot be received again.
            journal[position + START_SUFFIX] = _open_again(record, OnRetry.REUSE)
        elif detail.interrupted and position + UNDO not in latest:
            journal[position + START_SUFFIX] = _open_again(record, OnRetry.EXECUTE)
        elif is_undone(records, position) or (restart and replayer.is_past_pivot):
            skipped = StepDetail(
                detail.at, detail.arguments, took_s=detail.took_s, until=LATEST, is_skipped=True
            )
            journal[position + START_SUFFIX] = StepRecord(record.name, b"", encode(skipped))
        else:
            raise _refusal_after_cleanup(run, record, replayer)
    return journal


def _refusal_after_cleanup(run: RunRecord, step: StepRecord, replayer: Replayer) -> Conflict:
    why = f"does not match the code: {replayer.divergence}"
    if read_detail(step.detail).is_cleanup:
        why = f"has called {step.name!r} because of its bug, which may have undone other steps"
    hint = "restore the code, or terminate the run" if run.progress.pivot else fork_hint(run)
    if replayer.is_past_pivot:
        hint = f"check what {step.name!r} has done. A retry with restart calls it again where the body does"
    return Conflict(f"the run {run.path} {why}", hint=hint)


def _open_again(record: StepRecord, on_retry: OnRetry) -> StepRecord:
    """Turn the record of a call into a start record, which says what a retry does with the call."""
    detail = replace(read_detail(record.detail), on_retry=on_retry, number=0, until=LATEST)
    if on_retry is OnRetry.EXECUTE:
        detail = replace(detail, cause=None, interrupted=False, copied=False)
    return StepRecord(record.name, record.result, encode(detail))


def fork_hint(run: RunRecord) -> str:
    """Return the alternative to a retry that is refused."""
    if run.has_ended:
        return "`fork` starts a new run, from the beginning or from a step"
    return (
        "`cancel` undoes the run. If you `fork` it from a step instead, then `terminate` it, because "
        "`cancel` would undo what the fork has reused"
    )


def first_number(records: Records, positions: Collection[str]) -> float:
    """Return the lowest sequence number of these calls, or infinity if there are none."""
    return min(
        (read_detail(records[position].detail).number for position in positions if position in records),
        default=math.inf,
    )


def _finished(records: Records) -> dict[str, StepDetail]:
    """Return the details of the calls that have an outcome, in their order."""
    details = {position: read_detail(record.detail) for position, record in ordered_records(records).items()}
    return {position: detail for position, detail in details.items() if not detail.until}
