"""Parks the workflows that no longer catch an error in their journal.

In 0.2, a step's exception reached the body as a `RemoteError`. Now it keeps its type, so users change their
`except` clauses. But the type of an old error was not stored. It would pass the new clause in the next
replay, and the run would fail and be undone.
"""

from __future__ import annotations

from contextlib import closing

from msgspec.structs import replace

from coterie._core.effects import StepRecord
from coterie._core.errors import InvalidArgument, RemoteError
from coterie._core.replay.compatibility import dry_replayer
from coterie._core.runs import transitions
from coterie._core.runs.history import load_journal_from
from coterie._core.runs.journal import ordered_records, read_detail
from coterie._core.runs.keys import RunKeys
from coterie._core.runs.payloads import Payloads
from coterie._core.runs.state import RunRecord, Status, Wait
from coterie._core.tasks.workflow import declared_workflows

from ..editor import Editor

__all__ = ["park_if_error_escapes"]

_REASON = (
    "a step failed under Coterie 0.2, so its error is still a RemoteError, which the body does not catch. "
    "Catch RemoteError as well, and retry the run. Without that change, a retry fails and undoes the run"
)


async def park_if_error_escapes(editor: Editor, payloads: Payloads, run: RunRecord) -> RunRecord:
    """Return the run, parked if its journal has a `RemoteError` and its replay now ends with an error."""
    workflow = declared_workflows(editor.app).get(run.workflow)
    if workflow is None or not workflow.has_body or not run.progress.began:
        return run
    if run.status not in {Status.QUEUED, Status.WAITING} or run.is_being_undone:
        return run
    journal = await load_journal_from(editor.store, RunKeys(editor.app.name), payloads, run)
    records = ordered_records(journal.records)
    if not any(map(_has_remote_error, records.values())):
        return run
    arguments = await payloads.read(run.request.arguments)
    try:
        replayer = dry_replayer(workflow, editor.app._errors, run, arguments, records)
    except InvalidArgument:  # The arguments no longer fit, which a node reports by itself.
        return run
    with closing(replayer.body) as body:
        for _ in replayer.replay():
            pass
        if body.ended is None or body.ended.error is None:
            return run
    return transitions.park(replace(run, status=Status.RUNNING, wait=Wait()), error=_REASON)


def _has_remote_error(record: StepRecord) -> bool:
    cause = read_detail(record.detail).cause
    return cause is not None and cause.code == RemoteError.code
