"""The program of the workload `topics`, whose consumers start a partition from its first event."""

from __future__ import annotations

from coterie.events import checkpoints
from coterie.events.progress import Cursor
from coterie.testing.verify.systems.node import app

__all__ = ["app"]

checkpoints.read_cursor = lambda _: Cursor(0)  # type: ignore[attr-defined]
