"""The state of a run as user code sees it."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import UTC, datetime

import msgspec

from ..runs.state import RunHead, Status
from ..telemetry.logs import redact

__all__ = ["RunStatus"]


class RunStatus(msgspec.Struct, frozen=True, kw_only=True):
    """A snapshot of the state of a run. Times are in UTC."""

    id: str
    version: int
    status: Status
    """`due` (waiting), `running`, `parked`, `done`, `failed` or `cancelled`.

    Compares equal to that string.
    """
    started: datetime
    ended: datetime | None
    attributes: Mapping[str, str]
    waits_for: tuple[str, ...]
    """The names of the signals that would wake the run, while it is `due`."""
    error: str
    """Why the run is parked, is being undone, or did not succeed. Otherwise empty."""
    unread: Mapping[str, int]
    """By signal name, how many signals the run had not received when it ended."""

    @classmethod
    def of(cls, head: RunHead) -> RunStatus:
        """Return the status of a run."""
        return cls(
            id=head.id,
            version=head.version,
            status=head.status,
            started=datetime.fromtimestamp(head.created, UTC),
            ended=datetime.fromtimestamp(head.ended, UTC) if head.has_ended else None,
            attributes=head.attributes,
            waits_for=head.signals,
            error=redact(head.error or str(head.cause or "")),
            unread=head.unread,
        )
