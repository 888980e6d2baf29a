"""`counters:keyed` with a ledger that finds no reply again: each call runs the method."""

from __future__ import annotations

import uuid
from typing import Any

from counters import keyed as app

from coterie.calls.services.ledger import ReplyLedger

__all__ = ["app"]

_run = getattr(ReplyLedger, "right_run", ReplyLedger.run)  # Every host imports this, and all share Coterie.


async def run(self: ReplyLedger, method: Any, key: str, arguments: Any, work: Any) -> bytes:
    reply: bytes = await _run(self, method, uuid.uuid4().hex, arguments, work)
    return reply


ReplyLedger.right_run = _run  # type: ignore[attr-defined]
ReplyLedger.run = run  # type: ignore[method-assign]
