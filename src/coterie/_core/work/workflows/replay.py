"""`replay`: checks a recorded run against the current code, without executing any step."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from ...errors import InvalidArgument
from ...kernel import StepRecord
from ...kernel.error_registry import ErrorRegistry
from .body import Stuck
from .branches import last_first
from .definition import WorkflowDefinition
from .playback import Playback
from .records import UNDO, Head, Status, number_of
from .steps import ContinueCall, StepCall
from .workflow import Workflow

__all__ = ["Replayed", "replay"]


class Replayed(msgspec.Struct):
    """What the code makes of a run."""

    problem: str = ""
    """Why a run with these records cannot continue under this code, or nothing."""
    open: list[tuple[str, str]] = []
    """What it is at: positions and names of the calls that have not ended."""
    undo: list[str] = []
    """What is undone if it is cancelled or fails now, in this order."""


def replay(
    workflows: Mapping[str, Workflow[..., Any]],
    errors: ErrorRegistry,
    head: Head,
    records: Mapping[str, StepRecord],
) -> Replayed:
    """Play the body of a run as far as its records go.

    `head` has the arguments as they were given, and `records` the results, by position.
    """
    if head.workflow not in workflows:
        return Replayed(f"the program does not declare {head.title} any more")
    try:
        workflow = workflows[head.workflow].of(head)
        workflow.check(head.arguments, head.patches)
        playback = Playback(workflow.body("replay", head, head.arguments, {}), errors, head, records)
    except InvalidArgument as error:
        return Replayed(f"{head.title} cannot continue it: {error}")
    playback.branches.close()
    calls = playback.unfinished()
    begun = [call for call in calls if isinstance(call, StepCall) and call.undo and not call.is_transaction]
    to_undo = [] if head.idle else last_first([*playback.done.values(), *begun])
    return Replayed(
        _problem(workflow, head, playback) or _missing_undo(playback, records),
        [(call.position, call.name) for call in calls],
        [call.name for call in to_undo if f"{call.position}{UNDO}" not in records],
    )


def _problem(workflow: WorkflowDefinition[..., Any], head: Head, playback: Playback) -> str:
    """Return why the body does not fit the records or the end of a run, or nothing."""
    if (stuck := playback.divergence or playback.branches.mistake) is not None:
        return str(stuck)
    if (ended := playback.branches.ended) is None or isinstance(ended.value, ContinueCall):
        return ""
    if (error := ended.error) is not None:
        now = f"{type(error).__name__}: {error}"
        return f"it had succeeded, but now fails with {now}" if head.status is Status.DONE else ""
    try:
        if head.cause is None:
            workflow.ending(head, ended.value)
    except Stuck as unfit:
        return str(unfit)
    return ""


def _missing_undo(playback: Playback, records: Mapping[str, StepRecord]) -> str:
    """Return what the run has undone and the code cannot undo any more, or nothing."""
    for position in playback.undone:
        if position not in playback.done:
            name = records[position + UNDO].name.removeprefix("undo ")
            return f"step {number_of(position)}, {name!r}, was undone, but has no undo now"
    return ""
