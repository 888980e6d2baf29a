"""Gives the space of deleted entries back to the file system."""

from __future__ import annotations

import asyncio
import sqlite3
import threading
from contextlib import suppress

__all__ = ["Space"]

_PAUSE_S = 1.0
"""How long after a write the file is looked at, at most once in that time."""
_STEP_PAGES = 1024
"""How many pages one transaction gives back, so that commits need not wait for long."""
_KEPT_PAGES = 1024
"""How many free pages the file keeps for new entries at least; a quarter of a larger file."""


class Space:
    """Shortens the file while many of its pages are free. Belongs to the writer's thread."""

    def __init__(self, connection: sqlite3.Connection, lock: threading.Lock) -> None:
        self._execute = connection.execute
        self._lock = lock
        self._timer: asyncio.TimerHandle | None = None
        self._gave = False
        """Whether pages were given back since the last checkpoint."""

    @property
    def idle(self) -> bool:
        """Whether no look at the file is scheduled."""
        return self._timer is None

    def look_later(self, loop: asyncio.AbstractEventLoop, after_s: float = _PAUSE_S) -> None:
        """Look soon whether there is something to give back."""
        if self._timer is None:
            self._timer = loop.call_later(after_s, self._look, loop)

    def _look(self, loop: asyncio.AbstractEventLoop) -> None:
        self._timer = None
        # The next commit reports an error such as a full disk.
        with self._lock, suppress(sqlite3.Error):
            [free] = self._execute("PRAGMA freelist_count").fetchone()
            [pages] = self._execute("PRAGMA page_count").fetchone()
            if free > max(_KEPT_PAGES, pages // 4):
                # A file whose owner has switched `auto_vacuum` off stays as it is.
                self._execute(f"PRAGMA incremental_vacuum({_STEP_PAGES})").fetchall()
                if self._execute("PRAGMA freelist_count").fetchone() != (free,):
                    self._gave = True
                    self.look_later(loop, 0.01)
            elif self._gave:
                self._gave = False
                self._checkpoint()

    def _checkpoint(self) -> None:
        """Copy the log into the file, which shortens both, unless somebody reads at this moment."""
        self._execute("PRAGMA busy_timeout = 0")
        try:
            self._execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
        finally:
            self._execute("PRAGMA busy_timeout = 5000")

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
