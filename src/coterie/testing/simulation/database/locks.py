"""Makes PostgreSQL's lock waits and deadlock detection deterministic, and independent of real time."""

import asyncio
import posix
import signal
from collections.abc import Generator
from contextlib import contextmanager

from ..errors import Refused
from .backend import SERVER_TIMEOUT_S, ServerProcess
from .messages import error


class LockWaits:
    """Tracks the backends that are suspended while they wait for a lock. `monitor` queries their blockers."""

    def __init__(self, monitor: ServerProcess) -> None:
        self._monitor = monitor
        self._waiting: dict[int, asyncio.Event] = {}

    def drive(self, backend: ServerProcess) -> bool:
        """Run a backend until it responds (True), or sleeps or waits for a lock (False).

        If its wait would complete a deadlock cycle, its statement fails instead.
        """
        asleep = f"SELECT 1 FROM pg_stat_get_activity({backend.pid}) WHERE wait_event_type = 'Lock'"  # noqa: S608
        waited_s = 0.0
        while True:
            wait_s = max(0.002, waited_s / 4)
            if backend.work(wait_s):
                return True
            if backend.sleeps_until is not None:
                return False
            if self._blockers(backend.pid)[backend.pid] and self._monitor.run_sql(asleep):
                if not self._closes_cycle(backend.pid):
                    return False
                backend.interrupt(error("40P01", "deadlock detected"))
            waited_s += wait_s
            if waited_s > SERVER_TIMEOUT_S:
                raise Refused(
                    f"a statement that takes more than {SERVER_TIMEOUT_S:g} s", hint="use fewer rows"
                )

    @contextmanager
    def waiting(self, backend: ServerProcess, is_over: asyncio.Event) -> Generator[None]:
        """Suspend a backend that waits for a lock. Within the block, `is_over` is set once it is granted."""
        if backend.sleeps_until is None:
            backend.stop()
            self._waiting[backend.pid] = is_over
        self.wake_unblocked()
        try:
            yield
        finally:
            self._waiting.pop(backend.pid, None)

    def wake_unblocked(self) -> None:
        """Wake the sessions whose locks have been granted. Call this whenever a backend has run."""
        for pid, blockers in self._blockers(*self._waiting).items():
            if not blockers:
                self._waiting[pid].set()

    def release(self) -> None:
        """Resume all suspended backends, because the simulation has ended."""
        for pid in self._waiting:
            posix.kill(pid, signal.SIGCONT)

    def _blockers(self, *pids: int) -> dict[int, list[int]]:
        sql = f"SELECT array_to_string(pg_blocking_pids(unnest(ARRAY{[*pids]})), ' ')"
        rows = self._monitor.run_sql(sql) if pids else []
        return {pid: [*map(int, row.split())] for pid, row in zip(pids, rows, strict=True)}

    def _closes_cycle(self, pid: int) -> bool:
        blockers = self._blockers(pid, *self._waiting)
        ahead = blockers.pop(pid)
        while ahead and pid not in ahead:
            ahead += blockers.pop(ahead.pop(), [])
        return bool(ahead)
