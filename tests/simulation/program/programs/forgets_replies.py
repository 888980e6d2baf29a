"""`counters:keyed` with a ledger that finds no reply again: each call runs the method."""

from __future__ import annotations

import uuid
from typing import Any

from counters import keyed as app

from coterie.calls.services.replies import Replies

__all__ = ["app"]

_run = getattr(Replies, "right_run", Replies.run)  # Every host imports this, and all share Coterie.


async def run(self: Replies, method: Any, key: str, arguments: Any, work: Any) -> bytes:
    reply: bytes = await _run(self, method, uuid.uuid4().hex, arguments, work)
    return reply


Replies.right_run = _run  # type: ignore[attr-defined]
Replies.run = run  # type: ignore[method-assign]
