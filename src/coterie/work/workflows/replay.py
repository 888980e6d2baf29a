"""`replay`: checks a recorded run against the current code, without executing any step."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

import msgspec

from ...calls.services import ErrorRegistry
from ...errors import InvalidArgument
from ...kernel import StepRecord
from .body import PlayedBody, Stuck
from .payloads import Seals
from .player import Continued, JournalOver, Player
from .records import UNDO, Head, Status, number_of
from .steps import Body, SleepCall, StepCall, WaitCall
from .workflow import Workflow

__all__ = ["Replayed", "replay"]


class Replayed(msgspec.Struct):
    """What the code makes of a run."""

    problem: str = ""
    """Why a run with these records cannot continue this code, or nothing."""
    open: list[tuple[str, str]] = []
    """What it is at: positions and names of the calls that have not ended."""
    undo: list[str] = []
    """What is undone if it is cancelled or fails now, in this order."""


class _Replay(Player):
    """Gives a body what was recorded, and notes where the records end. Sleeps last until `now`."""

    def __init__(self, errors: ErrorRegistry, head: Head, seals: Seals, now: float) -> None:
        super().__init__("replay", errors, head, seals)
        self.open: list[StepCall | SleepCall | WaitCall] = []
        self._now = now

    async def act(
        self, call: StepCall | SleepCall | WaitCall, record: StepRecord | None, *, unsure: bool
    ) -> StepRecord:
        """Return the record of a sleep that is over. Everything else is still to be done."""
        if record is not None and msgspec.msgpack.decode(record.result, type=float) <= self._now:
            return record
        self.open.append(call)
        return await self.stop_at(call)


async def replay(
    workflows: Mapping[str, Workflow[..., Any]],
    errors: ErrorRegistry,
    head: Head,
    records: Mapping[str, StepRecord],
    seals: Seals,
    *,
    now: float = math.inf,
) -> Replayed:
    """Play the body of a run as far as its records go.

    `head` has the arguments as they were given, and `records` the results, by position. A sleep is over if it
    ends until `now`, in seconds since 1970.
    """
    workflow = workflows.get(head.workflow)
    if workflow is None:
        return Replayed(f"the program does not declare {head.title} any more")
    try:
        workflow.check(head.arguments, head.patches)
        coroutine = workflow.call(head.arguments)
    except InvalidArgument as error:
        return Replayed(f"{head.title} cannot continue it: {error}")
    player = _Replay(errors, head, seals, now)
    player.load(records.items())
    patches = {name: name in head.patches for name in workflow.patches}
    body = PlayedBody("replay", coroutine, Body(patches, head.began, set(), {}), unsure=False)
    problem = ""
    try:
        workflow.encode_result(await player.drive(body))
    except (Continued, JournalOver):
        pass
    except Stuck as stuck:
        problem = str(stuck)
    except Exception as error:  # noqa: BLE001 - the program's own code runs here
        try:
            failure = player.answer_of(body, error)
            if head.status is Status.DONE:
                problem = f"it had succeeded, but now fails with {type(failure).__name__}: {failure}"
        except Stuck as stuck:
            problem = str(stuck)
    finally:
        body.close()
    return Replayed(
        problem or _missing(player, records),
        [(call.position, call.name) for call in player.open],
        [call.name for call in player.to_undo() if f"{call.position}{UNDO}" not in records],
    )


def _missing(player: _Replay, records: Mapping[str, StepRecord]) -> str:
    """Return what the run has done and the code does not do any more, or nothing."""
    try:
        player.check_replayed()
    except Stuck as stuck:
        return str(stuck)
    can_undo = {f"{call.position}{UNDO}" for call in player.done}
    undone = sorted(position for position in records if position.endswith(UNDO))
    for position in undone:
        if position not in can_undo:
            name = records[position].name.removeprefix("undo ")
            return f"step {number_of(position)}, {name!r}, was undone, but has no undo now"
    return ""
