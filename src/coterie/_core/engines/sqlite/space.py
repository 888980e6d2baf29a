"""Returns the disk space of deleted entries to the file system, by incremental vacuum."""

import asyncio
import sqlite3
import threading
from contextlib import suppress

_PAUSE_S = 1.0
"""The delay between a write and the check for free pages. Writes during the delay share one check."""
_STEP_PAGES = 1024
"""The number of pages that one transaction releases. It is small so that commits do not wait long."""
_KEPT_PAGES = 1024
"""The minimum number of free pages kept for new entries. A large file keeps a quarter of its pages."""


class SpaceReclaimer:
    """Shrinks the database file while many of its pages are free. Use it only on the writer thread."""

    def __init__(self, connection: sqlite3.Connection, lock: threading.Lock) -> None:
        self._execute = connection.execute
        self._lock = lock
        self._timer: asyncio.TimerHandle | None = None
        self._released_pages = False
        """Whether pages were released since the last checkpoint."""

    @property
    def idle(self) -> bool:
        """Whether no check for free pages is scheduled."""
        return self._timer is None

    def check_later(self, loop: asyncio.AbstractEventLoop, after_s: float = _PAUSE_S) -> None:
        """Schedule a check for free pages, unless one is already scheduled."""
        if self._timer is None:
            self._timer = loop.call_later(after_s, self._vacuum_step, loop)

    def _vacuum_step(self, loop: asyncio.AbstractEventLoop) -> None:
        self._timer = None
        # Errors such as a full disk can be ignored here, because the next commit reports them.
        with self._lock, suppress(sqlite3.Error):
            [free] = self._execute("PRAGMA freelist_count").fetchone()
            [pages] = self._execute("PRAGMA page_count").fetchone()
            if free > max(_KEPT_PAGES, pages // 4):
                # This does nothing if the file's owner has turned `auto_vacuum` off.
                self._execute(f"PRAGMA incremental_vacuum({_STEP_PAGES})").fetchall()
                if self._execute("PRAGMA freelist_count").fetchone() != (free,):
                    self._released_pages = True
                    self.check_later(loop, 0.01)
            elif self._released_pages:
                self._released_pages = False
                self._checkpoint()

    def _checkpoint(self) -> None:
        """Checkpoint and truncate the WAL, which shrinks both files. Does not wait for active readers."""
        self._execute("PRAGMA busy_timeout = 0")
        try:
            self._execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
        finally:
            self._execute("PRAGMA busy_timeout = 5000")

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
