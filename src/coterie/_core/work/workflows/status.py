"""`RunStatus`: what a program sees of the state of a run."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import UTC, datetime

import msgspec

from ...kernel.telemetry.logs import redact
from .records import RunHead, Status

__all__ = ["RunStatus"]


class RunStatus(msgspec.Struct, frozen=True, kw_only=True):
    """Where a run is. Times are in UTC."""

    id: str
    version: int
    status: Status
    """`due` (it waits), `running`, `parked`, `done`, `failed` or `cancelled`; it equals that text."""
    started: datetime
    ended: datetime | None
    attributes: Mapping[str, str]
    waits_for: tuple[str, ...]
    """The signals that would wake it, while it is `due`."""
    error: str
    """Why it is parked, is being undone, or has not succeeded. Otherwise empty."""
    unread: Mapping[str, int]
    """How many signals of each kind it had not taken when it ended."""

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
