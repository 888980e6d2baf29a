"""The state of a run as user code sees it."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import UTC, datetime

import msgspec

from ..runs.state import RunRecord, Status
from ..telemetry.logs import redact

__all__ = ["RunStatus"]


class RunStatus(msgspec.Struct, frozen=True, kw_only=True):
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
    """Why the run is retrying, is parked, is being undone, or did not succeed. Otherwise empty."""
    unread: Mapping[str, int]
    """By signal name, how many signals the run had not received when it ended."""

    @classmethod
    def of(cls, run: RunRecord) -> RunStatus:
        """Return the status of a run."""
        return cls(
            id=run.id,
            version=run.version,
            status=run.status,
            started=datetime.fromtimestamp(run.request.created, UTC),
            ended=datetime.fromtimestamp(run.outcome.ended, UTC) if run.has_ended else None,
            attributes=run.request.attributes,
            waits_for=run.wait.signals,
            error=redact(run.outcome.error or str(run.outcome.cause or "")),
            unread=run.outcome.unread,
        )
