"""Checks a recorded run against the current code, without executing any step."""

from collections.abc import Mapping
from functools import partial
from typing import Any

import msgspec

from ..effects import StepRecord
from ..effects.error_registry import ErrorRegistry
from ..errors import InvalidArgument
from ..runs.exceptions import MustPark
from ..runs.journal import TASK_STEP, UNDO, read_detail, step_numbers
from ..runs.state import RunRecord, Status
from ..telemetry.secrets import conceal_inputs, without_inputs
from .body import Continue
from .commands import Recorded
from .definition import WorkflowDefinition
from .replayer import Replayer
from .saga_rules import left_behind


class Replayed(msgspec.Struct):
    """The result of replaying a recorded run with the current code."""

    problem: str = ""
    """Why a run with these records cannot continue under this code. Empty if it can."""
    open: list[tuple[str, str]] = []
    """The positions and names of the calls that the run is waiting for."""
    undo: list[str] = []
    """The names of the steps that would be undone, in order, if the run failed or were cancelled now."""


def dry_replayer(
    workflow: WorkflowDefinition[..., Any],
    errors: ErrorRegistry,
    run: RunRecord,
    arguments: bytes,
    records: Mapping[str, StepRecord],
    *,
    calls: dict[str, Recorded] | None = None,
) -> Replayer:
    """Return a replayer for a run that this process does not own, and will not continue."""
    make_body = partial(
        workflow.body, run, arguments, node="replay", answers={}, errors=errors, is_replay=True, calls=calls
    )
    return Replayer(make_body, errors, run, records)


def replay(
    workflows: Mapping[str, WorkflowDefinition[..., Any]],
    errors: ErrorRegistry,
    run: RunRecord,
    records: Mapping[str, StepRecord],
    *,
    calls: dict[str, Recorded] | None = None,
) -> Replayed:
    """Replay the body of a run as far as its records go.

    `run` and `records` have the form that `read_history` returns. The body's steps and waits for signals are
    added to `calls`, if that is given.
    """
    if run.workflow not in workflows:
        return Replayed(f"the program does not declare {run.title} any more")
    try:
        workflow = workflows[run.workflow].of(run)
        workflow.check(run.request.arguments, run.request.patches)
        if not workflow.has_body:
            return Replayed(open=[] if TASK_STEP in records else [(TASK_STEP, workflow.base)])
        replayer = dry_replayer(workflow, errors, run, run.request.arguments, records, calls=calls)
    except InvalidArgument as error:
        return Replayed(f"{run.title} cannot continue it: {error}")
    for _ in replayer.replay():
        pass
    body = replayer.body
    for call in replayer.begun():
        replayer.mark_undoable(call)
    reached = {call.position: call.name for call in body.to_undo() if f"{call.position}{UNDO}" not in records}
    unreached = [record.name for position, record in left_behind(records).items() if position not in reached]
    replayed = Replayed(
        _masked(_problem(workflow, run, replayer), workflow, run) or _missing_undo(replayer, records),
        [(call.position, call.name) for call in body.open.values()],
        [*reversed(unreached), *reached.values()],
    )
    body.close()
    return replayed


def _masked(problem: str, workflow: WorkflowDefinition[..., Any], run: RunRecord) -> str:
    if not problem:
        return ""
    error = MustPark(problem)
    conceal_inputs(error, lambda: workflow.arguments.decode(run.request.arguments))
    return without_inputs(problem)


def _problem(workflow: WorkflowDefinition[..., Any], run: RunRecord, replayer: Replayer) -> str:
    """Return why the body does not match a run's records or outcome, or an empty string."""
    if (stuck := replayer.problem) is not None:
        return str(stuck)
    if (ended := replayer.body.ended) is None or isinstance(ended.value, Continue):
        return ""
    if (error := ended.error) is not None:
        now = f"{type(error).__name__}: {error}"
        return f"it had succeeded, but now fails with {now}" if run.status is Status.DONE else ""
    try:
        if run.outcome.cause is None:
            workflow.encode_result(ended.value)
    except MustPark as unfit:
        return str(unfit)
    return ""


def _is_kept(record: StepRecord | None) -> bool:
    return record is not None and read_detail(record.detail).is_from_before_a_retry


def _missing_undo(replayer: Replayer, records: Mapping[str, StepRecord]) -> str:
    """Describe a step that the run has undone but that has no `undo` now, or return an empty string."""
    for position in replayer.undone:
        if position not in replayer.body.undoable and not _is_kept(records.get(position)):
            name = records[position + UNDO].name.removeprefix("undo ")
            return f"step {step_numbers(records)[position]}, {name!r}, was undone, but has no undo now"
    return ""
