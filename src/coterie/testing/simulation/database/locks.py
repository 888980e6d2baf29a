"""Which backend waits for which. The server knows, but would act on it at a moment of real time."""

from __future__ import annotations

import asyncio
import posix
import signal
from collections.abc import Generator
from contextlib import contextmanager

from ..errors import Refused
from .backend import PATIENCE_S, ServerProcess
from .messages import error

__all__ = ["LockWaits"]


class LockWaits:
    """The backends that are stopped since they wait for a lock. `monitor` asks the server about them."""

    def __init__(self, monitor: ServerProcess) -> None:
        self._monitor = monitor
        self._waiting: dict[int, asyncio.Event] = {}

    def drive(self, backend: ServerProcess) -> bool:
        """Let a backend work until it has answered (True), or waits. The one that closes a cycle fails."""
        asleep = f"SELECT 1 FROM pg_stat_get_activity({backend.pid}) WHERE wait_event_type = 'Lock'"  # noqa: S608
        waited_s = 0.0
        while not backend.work(wait_s := max(0.002, waited_s / 4)):
            if backend.sleeps_until is not None:
                return False
            if self._blockers(backend.pid)[backend.pid] and self._monitor.ask(asleep):
                if not self._closes_cycle(backend.pid):
                    return False
                backend.interrupt(error("40P01", "deadlock detected"))
            if (waited_s := waited_s + wait_s) > PATIENCE_S:
                raise Refused(f"a statement that takes more than {PATIENCE_S:g} s", hint="use fewer rows")
        return True

    @contextmanager
    def waiting(self, backend: ServerProcess, is_over: asyncio.Event) -> Generator[None, None, None]:
        """Stop a backend that waits for a lock. Within the block, `is_over` is set when it has got it."""
        if backend.sleeps_until is None:
            backend.stop()
            self._waiting[backend.pid] = is_over
        self.pass_on()
        try:
            yield
        finally:
            self._waiting.pop(backend.pid, None)

    def pass_on(self) -> None:
        """Tell those that have got their locks. Call it whenever a backend has worked."""
        for pid, blockers in self._blockers(*self._waiting).items():
            if not blockers:
                self._waiting[pid].set()

    def release(self) -> None:
        """Let all continue, since the universe is over."""
        for pid in self._waiting:
            posix.kill(pid, signal.SIGCONT)

    def _blockers(self, *pids: int) -> dict[int, list[int]]:
        sql = f"SELECT array_to_string(pg_blocking_pids(unnest(ARRAY{[*pids]})), ' ')"
        rows = self._monitor.ask(sql) if pids else []
        return {pid: [*map(int, row.split())] for pid, row in zip(pids, rows, strict=True)}

    def _closes_cycle(self, pid: int) -> bool:
        blockers = self._blockers(pid, *self._waiting)
        ahead = blockers.pop(pid)
        while ahead and pid not in ahead:
            ahead += blockers.pop(ahead.pop(), [])
        return bool(ahead)
