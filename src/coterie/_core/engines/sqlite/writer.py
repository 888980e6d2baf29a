"""Group commit: operations that arrive during a transaction share the next one."""

import asyncio
import math
import sqlite3
import threading
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial

import msgspec

from ...errors import CorruptData, CoterieError, Outcome, Unavailable
from ...ports.clock import Clock
from .batch import Applied, Applier
from .commit_delay import CommitDelay
from .config import SqliteConfig
from .operations import Request, Result, failed
from .schema import OpenFile, connect, translate_error
from .sessions import SessionLog
from .space import SpaceReclaimer

_DELAY_S = 0.001
"""How long a transaction waits for processes that were just answered; see `commit_delay`."""


class Writer:
    """Runs the write transactions on the writer thread, whose event loop blocks during each one.

    Another thread may call `transact` while it holds `lock`.
    """

    def __init__(
        self, config: SqliteConfig, clock: Clock, boot: str, *, on_written: Callable[[Applied | None], None]
    ) -> None:
        self._config = config
        self._clock = clock
        self.lock: threading.Lock = threading.Lock()
        self.last_s: float = math.inf
        """How long the last transaction took."""
        self._on_written = on_written
        """Called after each transaction with its effects, or with None if it failed."""
        self._loop = asyncio.get_running_loop()
        self._queue: deque[Request] = deque()
        self._scheduled = False
        self._closing = False
        self.delay: CommitDelay = CommitDelay()
        self._delay_timer: asyncio.TimerHandle | None = None
        self.batches: int = 0
        self.operations: int = 0
        self._connection = connect(config, writer=True)
        try:
            self.applier: Applier = Applier(self._connection, clock, boot)
            self.applier.forget_sessions(config.session_s)
            self._sessions = SessionLog(self.applier.sessions())
            self._file = OpenFile(config.path)
            self.space: SpaceReclaimer = SpaceReclaimer(self._connection, self.lock)
        except sqlite3.Error as error:
            self._connection.close()
            raise translate_error(error, config.path) from error
        except (LookupError, TypeError, ValueError, msgspec.MsgspecError) as error:
            self._connection.close()
            raise CorruptData(
                f"{config.path} is damaged: {error!r}", hint="restore it from a backup"
            ) from error

    @property
    def queued(self) -> int:
        """How many operations wait for a transaction."""
        return len(self._queue)

    def add(self, request: Request) -> None:
        """Queue `request` for the next transaction."""
        self._queue.append(request)
        origin = request[3]
        self.delay.submitted("" if origin is None else origin[0])
        self._schedule()

    def _schedule(self) -> None:
        """Start a transaction after this event loop iteration, so that more operations can join it."""
        if not self._scheduled:
            self._scheduled = True
            self._loop.call_soon(self._write)

    def _write(self) -> None:
        self._scheduled = False
        waiting = self._queue
        if not waiting or self._delayed():
            return
        batch = [waiting.popleft() for _ in range(min(len(waiting), self._config.max_batch))]
        with self.lock:
            applied = self.transact(batch)
            self.delay.answered({"" if origin is None else origin[0] for _, _, _, origin in batch})
            self._on_written(applied)
        self.space.check_later(self._loop)
        # Wait one more iteration, so that the event loop first reads what arrived during the transaction.
        self._loop.call_soon(self._schedule)

    def transact(self, batch: Sequence[Request], *, wait: bool = True) -> Applied | None:
        """Apply a batch in one transaction, and pass each result to its callback.

        Returns the batch's effects, or None if the transaction failed. If `wait` is false and another program
        is writing, raises `BlockingIOError` without applying anything.
        """
        began = self._clock.monotonic()
        self._connection.execute(f"PRAGMA busy_timeout = {5000 if wait else 0}")
        outcome = self._apply(batch, wait=wait)
        self.last_s = self._clock.monotonic() - began
        self.batches += 1
        self.operations += len(batch)
        results = [failed(outcome)] * len(batch) if isinstance(outcome, CoterieError) else outcome.results
        for (_, callback, tag, _), result in zip(batch, results, strict=True):
            callback(tag, result)
        return outcome if isinstance(outcome, Applied) else None

    def _sessions_of(
        self, batch: Sequence[Request], results: Sequence[Result]
    ) -> Sequence[tuple[str, bytes]]:
        self.applier.forget_sessions(self._config.session_s)  # Or a long-lived leader accumulates them.
        return self._sessions.prepare(batch, results)

    def _apply(self, batch: Sequence[Request], *, wait: bool) -> Applied | CoterieError:
        operations = [request[0] for request in batch]
        try:
            self._file.check()
            if any(origin is not None for _, _, _, origin in batch):
                applied = self.applier.apply(operations, partial(self._sessions_of, batch))
                self._sessions.confirm()
            else:
                applied = self.applier.apply(operations)
            self._file.check(Outcome.UNKNOWN)
        except CoterieError as error:
            return error
        except sqlite3.Error as error:
            if not wait and str(getattr(error, "sqlite_errorname", "")).startswith("SQLITE_BUSY"):
                raise BlockingIOError from error
            return translate_error(error, self._config.path)
        except Exception as error:  # noqa: BLE001 - a bug must not leave the callers without an answer
            return Unavailable(f"the writer failed: {error!r}", outcome=Outcome.NOT_APPLIED)
        return applied

    def _delayed(self) -> bool:
        """Return whether to delay the transaction for processes that will probably submit more soon."""
        if self.delay.expected and not self._closing:
            if self._delay_timer is None:
                self._delay_timer = self._loop.call_later(_DELAY_S, self._end_delay)
            return True
        if self._delay_timer is not None:
            self._delay_timer.cancel()
            self._delay_timer = None
        return False

    def _end_delay(self) -> None:
        self._delay_timer = None
        self.delay.time_out()
        self._schedule()

    def close(self) -> None:
        """Finish what was submitted, and close the file."""
        self._closing = True
        while self._queue:
            self._write()
        self.space.close()
        with self.lock:
            self._connection.close()
