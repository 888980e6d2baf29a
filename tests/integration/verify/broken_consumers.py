"""The program of the workload `topics`, whose consumers start a partition from its first event."""

from __future__ import annotations

from coterie.testing.verify.systems.node import app
from coterie.topics import checkpoints
from coterie.topics.progress import Cursor

__all__ = ["app"]

checkpoints.read_cursor = lambda _: Cursor(0)  # type: ignore[attr-defined]
