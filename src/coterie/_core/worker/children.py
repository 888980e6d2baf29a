"""Child runs: workflows and tasks that run as a step of another run.

The commit that starts a child also writes an entry to the parent's journal. So the parent can tell for
certain whether the child has started, and can prevent it from ever starting by writing that entry first. The
commit that ends the child adds a copy of the child's record to the entry. The copy lasts for as long as the
parent needs it, even if the child expires.
"""

import math
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from ..effects import OUTAGES, FinalStep, StepRecord, read_record
from ..effects.raised import attach_original
from ..errors import Conflict, NotFound
from ..ports.store import ABSENT, Check
from ..replay.commands import Arguments
from ..runs.causes import Cause
from ..runs.control import cancel
from ..runs.encoding import decode_run
from ..runs.exceptions import MustPark
from ..runs.history import with_result_loaded
from ..runs.journal import CHILD, RESUME, UNDO
from ..runs.parents import AwaitedChild
from ..runs.payloads import blob_prefix
from ..runs.starting import Start, start_run
from ..runs.state import Parent, RunRecord, Status
from ..runs.watching import wait_until_settled
from ..runs.writer import RunWriter
from ..tasks.child_links import (
    link_to_child,
    linked_child,
    may_have_acted,
    was_undone,
    with_key_of_step,
)
from ..tasks.handle import read_result
from ..tasks.hooks import with_inherited_context
from ..tasks.recovery import resume_child
from ..tasks.running_step import RunningStep, StepKind, key_of_task, mark_without_effect
from ..tasks.workflow import AnyTemplate


class ChildStep(StepKind):
    """The kind of step that starts a workflow or a task as a child run, and waits for it."""

    _is_a_run = True

    def __init__(self, template: AnyTemplate) -> None:
        self._template = template

    async def _attempt(self, step: RunningStep, given: Arguments) -> object:
        """Start the child unless it has already started, and return its result."""
        workflow = self._template.workflow
        parent = step.run.writer
        chosen = self._template.options
        options = replace(chosen, id=chosen.id or step.id)
        if step.timeout_s < math.inf:
            options = replace(options, timeout_s=step.timeout_s)
        template = replace(self._template, options=options)
        start = template.to_start(given.positional, given.keywords, awaited=True)
        start = replace(start, is_unique=not chosen.id, parent=Parent(parent.path, step.key + CHILD))
        if chosen.id and (parent.run.progress.retries or parent.run.is_child):
            stale = await parent.retry_outages(partial(step.run.stale_link_of, start.path))
            start = replace(start, supersedes=stale)
        if step.key.endswith(UNDO):
            start = with_key_of_step(start, step.step_key)
        start = with_inherited_context(workflow.presence, start)
        path = await parent.retry_outages(partial(_start, parent, step.key + CHILD, start))
        if step.key + RESUME in parent.journal.keys:
            await _resume(parent, step.key + RESUME, path)
        child = await _wait_for_child(step, self._awaited(step, path))
        child = await parent.retry_outages(partial(with_result_loaded, parent.runs, child))
        cause = child.outcome.cause
        if not child.has_ended or cause is None:
            return read_result(workflow, child)
        failure = parent.runs.error_of(cause)
        if step.call.pivot and await parent.retry_outages(partial(was_undone, parent.runs, child)):
            mark_without_effect(failure)
        if cause.preserved:
            raise attach_original(failure, parent.runs.payload_hook.decode(cause.preserved))
        raise failure

    def as_undo_of(self, step: StepKind, step_id: str) -> ChildStep:
        """Return this kind for an undo. If the step has run the same task, the undo needs another id."""
        template = self._template
        if not isinstance(step, ChildStep) or step._template.options.id or template.options.id:
            return self
        if step._template.workflow.base != template.workflow.base:
            return self
        return ChildStep(replace(template, options=replace(template.options, id=f"{step_id}-undo")))

    def _awaited(self, step: RunningStep, path: str) -> AwaitedChild:
        runs = step.run.writer.runs
        queue = self._template.options.queue
        lender = ""
        # Any key may have a limit of its own.
        if queue is not None and (self._template.options.key or runs.queue_in_force(queue.name)._has_limits):
            lender = step.run.record.lenders.get(queue.name, "")
        return AwaitedChild(path, step.key + CHILD, lender, self._template.workflow.has_body)

    def _child_link(self, step_name: str) -> str:
        return link_to_child(step_name, self._template.workflow.base, self._template.options.id)

    async def _settle(self, step: RunningStep, cause: Cause) -> bool:
        """Cancel the child and wait for it to end. It has left no effect if it undid all its steps."""
        parent = step.run.writer
        key = step.key + CHILD
        step.detach()
        await parent.check_owned()  # Only the owner may cancel a child.
        if step.key + RESUME in parent.journal.keys:
            await parent.delete([step.key + RESUME])
        entry = await _read_entry(parent, key)
        while entry is None:
            prevent_start = await parent.journal.put(key, StepRecord(""))
            await parent.commit((prevent_start,), Check(key, ABSENT))
            entry = await _read_entry(parent, key)
        path = entry.name
        if not path:
            return False
        with suppress(Conflict, NotFound):  # The child is past its pivot and will finish, or has expired.
            await parent.retry_outages(
                partial(cancel, parent.runs, path, interrupt=parent.run.is_interrupting)
            )
        child = await _wait_for_child(step, self._awaited(step, path))
        if child.status is Status.PARKED:
            raise MustPark(f"the child run {path} is parked")
        return await parent.retry_outages(partial(may_have_acted, parent.runs, child))

    async def _key_of_task(self, step: RunningStep) -> str:
        parent = step.run.writer
        if self._template.workflow.has_body:
            return ""
        entry = await _read_entry(parent, step.key + CHILD)
        if entry is not None and entry.detail:
            return key_of_task(parent.runs.keys, decode_run(entry.detail))
        record = parent.records.get(step.position)  # A run that has failed has lost its entries.
        path = record and linked_child(parent.runs.keys, parent.run, step.position, record)
        child = await parent.runs.get(path) if path else None
        return "" if child is None else key_of_task(parent.runs.keys, child.run)


async def _read_entry(parent: RunWriter, key: str) -> StepRecord | None:
    """Return the parent's entry for a child. Its name is the child's path, or empty if it must not start."""
    entry = await parent.get(key)
    if entry is None:
        return None
    return read_record(entry.value)


async def _start(parent: RunWriter, key: str, start: Start) -> str:
    """Start a child unless it has already started, and return its path."""
    entry = await _read_entry(parent, key)
    if entry is not None and entry.name:
        return entry.name
    if entry is not None:  # An earlier owner gave up on the child, and died before recording that.
        await parent.delete([key])
    try:
        await start_run(parent.runs, start, FinalStep(parent.journal, key, StepRecord(start.path)))
    except OUTAGES:
        await parent.check_owned()
        raise
    return start.path


async def _resume(parent: RunWriter, key: str, path: str) -> None:
    """Continue a child that a retry has left to its step."""
    try:
        await parent.retry_outages(partial(resume_child, parent.runs, path, key))
    except Conflict as refusal:
        raise MustPark(f"the child run {path} cannot continue: {refusal.message}") from refusal


async def _wait_for_child(step: RunningStep, awaited: AwaitedChild) -> RunRecord:
    """Return the record of a child once the child has ended or is parked."""
    parent = step.run.writer
    waiting = parent.retry_outages(partial(wait_until_settled, parent.runs, awaited.path))
    try:
        child = await step.run.wait_for_child(awaited, waiting)
    except NotFound:
        entry = await _read_entry(parent, awaited.key)
        if entry is None or not entry.detail:
            raise
        child = decode_run(entry.detail, parent.runs.payload_hook)
    if blob_prefix(child.outcome.result):  # The copy of a large result belongs to the parent.
        parent.payloads.has_blobs = True
    return child
