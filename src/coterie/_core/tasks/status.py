"""The state of a run as user code sees it."""

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime

from ..effects.stalls import Stall
from ..runs.delays import Delay
from ..runs.filters import Cursor
from ..runs.state import RunRecord, Status
from ..telemetry.logs import redact


@dataclass(frozen=True, kw_only=True)
class RunStatus:
    """A snapshot of the state of a run. Times are in UTC."""

    id: str
    version: int
    status: Status
    """`scheduled`, `queued`, `running`, `retrying`, `waiting`, `parked`, `done`, `failed` or `cancelled`.

    Compares equal to that string.
    """
    started: datetime
    ended: datetime | None
    attributes: Mapping[str, str]
    waits_for: tuple[str, ...]
    """The names of the signals that would wake the run, while it is `waiting`."""
    error: str
    """Why the run is retrying, is parked, is being undone, or did not succeed. Otherwise empty.

    For a workflow, `Handle.status` gives the last error of a step that waits for its next attempt.
    """
    unread: Mapping[str, int]
    """By signal name, how many signals the run had not received when it ended."""
    attempt: int = 1
    """The number of the current, next or final attempt of a task, or of the step that `error` is about."""
    task: str = ""
    """The name of the task or workflow."""
    last_error: str = ""
    """The error of the last failed attempt that was followed by another, even if that has succeeded."""
    next_attempt: datetime | None = None
    """When a retrying task is queued again."""
    cursor: str = ""
    """The value for `after` with which `find` returns the runs that follow this one."""
    blocked_by: str = ""
    """What the run waits for without using attempts, such as "the app 'bank'". `error` then has the details.

    Only `Handle.status` sets this. A timer or a signal does not count.
    """
    blocked_since: datetime | None = None

    @classmethod
    def _of(cls, run: RunRecord, delay: Delay | None = None, stall: Stall | None = None) -> RunStatus:
        """Return the status of a run."""
        error = run.outcome.error or str(run.outcome.cause or "")
        attempt = run.progress.attempts
        if delay is not None:
            error = delay.reason
            attempt = delay.attempt
        blocked_since = None
        if stall is not None:
            error = run.outcome.error or stall.error
            blocked_since = datetime.fromtimestamp(stall.since, UTC)
        next_attempt = None
        if run.status is Status.RETRYING:
            next_attempt = datetime.fromtimestamp(run.wait.wake_at, UTC)
        return cls(
            id=run.id,
            version=run.version,
            status=run.status,
            started=datetime.fromtimestamp(run.request.created, UTC),
            ended=datetime.fromtimestamp(run.outcome.ended, UTC) if run.has_ended else None,
            attributes=run.request.attributes,
            waits_for=run.wait.signals,
            error=redact(error),
            attempt=attempt,
            unread=run.outcome.unread,
            task=run.name,
            last_error=redact(run.progress.last_error),
            next_attempt=next_attempt,
            cursor=Cursor.of(run).encode(),
            blocked_by="" if stall is None else stall.waits_for,
            blocked_since=blocked_since,
        )
