"""Child runs: workflows and tasks that run as a step of another run.

The commit that starts a child also writes an entry to the parent's journal. So the parent can tell for
certain whether the child has started, and can prevent it from ever starting by writing that entry first. The
commit that ends the child adds a copy of the child's head to the entry. The copy lasts for as long as the
parent needs it, even if the child's own head expires.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Any, cast

from msgspec.structs import replace

from ..effects import OUTAGES, FinalStep, StepRecord, read_record
from ..errors import Conflict, NotFound
from ..ports.context import CURRENT, Call
from ..ports.store import ABSENT, Check
from ..replay.commands import Arguments, RunningStep, StepKind
from ..replay.event_loop import MustPark
from ..runs.client import Start
from ..runs.options import RunOptions
from ..runs.payloads import pieces_of
from ..runs.state import CHILD, UNDO, Cause, Parent, RunHead, Status, path_of, read_head
from ..runs.writer import OwnedRun
from ..tasks.workflow import Workflow

__all__ = ["ChildStep"]


class ChildStep(StepKind):
    """The kind of step that starts a workflow or a task as a child run, and waits for it."""

    is_a_run = True

    def __init__(self, workflow: Workflow[..., Any]) -> None:
        self._workflow = workflow

    async def attempt(self, step: RunningStep, given: Arguments) -> Any:
        """Start the child unless it has already started, and return its result."""
        workflow, parent, id_ = self._workflow, cast("OwnedRun", step.run), step.step_key
        timeout_s = None if step.key.endswith(UNDO) else step.call.timeout_s
        options = RunOptions(id=id_, queue=workflow.queue, timeout_s=timeout_s)
        start = workflow.to_start(given.positional, given.keywords, options, None, id_, awaited=True)
        start = replace(start, is_unique=True, parent=Parent(parent.path, step.key + CHILD))
        path = await parent.retry_outages(partial(_start, parent, step.key + CHILD, start))
        head = await _settled(step, path)
        result = await parent.retry_outages(partial(parent.runs.payloads(path).read, head.result))
        return workflow.result_of(replace(head, result=result))

    async def settle(self, step: RunningStep, cause: Cause) -> bool:
        """Cancel the child and wait for it to end. It has left no effect if it undid all its steps."""
        parent, key = cast("OwnedRun", step.run), step.key + CHILD
        CURRENT.set(Call(parent.runs.runtime.name, parent.runs.runtime.bindings))
        await parent.check_owned()  # Only the owner may cancel a child.
        while (entry := await parent.retry_outages(partial(_entry, parent, key))) is None:
            await parent.commit((await parent.journal.put(key, StepRecord("")),), Check(key, ABSENT))
        if not (path := entry.name):
            return False
        # The child is past its pivot and will finish, or it ended long ago.
        with suppress(Conflict, NotFound):
            await parent.retry_outages(partial(parent.runs.cancel, path))
        head = await _settled(step, path)
        if head.status is Status.PARKED:
            raise MustPark(f"the child run {path} is parked. Resume it, and then this one")
        # Effects may remain if the child was terminated (`error`), or had earlier turns, which are not
        # undone.
        return head.status is Status.DONE or bool(head.error or head.turn)


async def _entry(parent: OwnedRun, key: str) -> StepRecord | None:
    """Return the parent's entry for a child. Its name is the child's path, or empty if it must not start."""
    entry = await parent.runs.store.get(key)
    return None if entry is None else read_record(entry.value)


async def _start(parent: OwnedRun, key: str, start: Start) -> str:
    """Start a child unless it has already started, and return its path."""
    if (entry := await _entry(parent, key)) is not None and entry.name:
        return entry.name
    if entry is not None:  # An earlier owner gave up on the child, and died before recording that.
        await parent.delete([key])
    path = path_of(start.workflow.name, start.id)
    try:
        await parent.runs.start(start, FinalStep(parent.journal, key, StepRecord(path)))
    except OUTAGES:
        await parent.check_owned()
        raise
    return path


async def _settled(step: RunningStep, path: str) -> RunHead:
    """Return the head of a child once the child has ended or is parked."""
    parent = cast("OwnedRun", step.run)
    try:
        head = await parent.wait_for_child(
            step.call.position, parent.retry_outages(partial(parent.runs.wait, path))
        )
    except NotFound:
        entry = await parent.retry_outages(partial(_entry, parent, step.key + CHILD))
        if entry is None or not entry.detail:
            raise
        head = read_head(entry.detail)
    # The pieces of a copied result belong to the parent.
    parent.payloads.has_pieces |= bool(pieces_of(head.result))
    return head
