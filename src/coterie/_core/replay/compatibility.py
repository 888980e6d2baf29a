"""Checks a recorded run against the current code, without executing any step."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

import msgspec

from ..effects import StepRecord
from ..effects.error_registry import ErrorRegistry
from ..errors import InvalidArgument
from ..runs.state import TASK_STEP, UNDO, RunHead, Status, step_numbers
from ..tasks.task import Task
from .body import Continue
from .definition import WorkflowDefinition
from .event_loop import MustPark
from .replayer import Playback

__all__ = ["Replayed", "replay"]


class Replayed(msgspec.Struct):
    """The result of replaying a recorded run with the current code."""

    problem: str = ""
    """Why a run with these records cannot continue under this code. Empty if it can."""
    open: list[tuple[str, str]] = []
    """The positions and names of the calls that the run is waiting for."""
    undo: list[str] = []
    """The names of the steps that would be undone, in order, if the run failed or were cancelled now."""


def replay(
    workflows: Mapping[str, WorkflowDefinition[..., Any]],
    errors: ErrorRegistry,
    head: RunHead,
    records: Mapping[str, StepRecord],
) -> Replayed:
    """Replay the body of a run as far as its records go.

    `head.arguments` must be the arguments themselves, not their stored payload. `records` holds the results,
    in the order of `ordered_records`.
    """
    if head.workflow not in workflows:
        return Replayed(f"the program does not declare {head.title} any more")
    try:
        workflow = workflows[head.workflow].of(head)
        workflow.check(head.arguments, head.patches)
        if isinstance(workflow, Task):
            return Replayed(open=[] if TASK_STEP in records else [(TASK_STEP, workflow.base)])
        make_body = partial(workflow.body, head, head.arguments, node="replay", answers={}, errors=errors)
        playback = Playback(make_body, errors, head, records)
    except InvalidArgument as error:
        return Replayed(f"{head.title} cannot continue it: {error}")
    body = playback.body
    for call in playback.begun():
        playback.note_effect(call)
    replayed = Replayed(
        _problem(workflow, head, playback) or _missing_undo(playback, records),
        [(call.position, call.name) for call in body.open.values()],
        [call.name for call in body.to_undo() if f"{call.position}{UNDO}" not in records],
    )
    body.close()
    return replayed


def _problem(workflow: WorkflowDefinition[..., Any], head: RunHead, playback: Playback) -> str:
    """Return why the body does not match a run's records or outcome, or an empty string."""
    if (stuck := playback.problem) is not None:
        return str(stuck)
    if (ended := playback.body.ended) is None or isinstance(ended.value, Continue):
        return ""
    if (error := ended.error) is not None:
        now = f"{type(error).__name__}: {error}"
        return f"it had succeeded, but now fails with {now}" if head.status is Status.DONE else ""
    try:
        if head.cause is None:
            workflow.ending(head, ended.value)
    except MustPark as unfit:
        return str(unfit)
    return ""


def _missing_undo(playback: Playback, records: Mapping[str, StepRecord]) -> str:
    """Describe a step that the run has undone but that has no `undo` now, or return an empty string."""
    for position in playback.undone:
        if position not in playback.body.undoable:
            name = records[position + UNDO].name.removeprefix("undo ")
            return f"step {step_numbers(records)[position]}, {name!r}, was undone, but has no undo now"
    return ""
