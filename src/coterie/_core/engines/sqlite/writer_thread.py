"""Runs the leader on a thread of its own, with an event loop of its own.

So a process whose event loop is blocked, by a synchronous call for instance, still writes for the others.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, TypeVar

from ...ports.clock import Clock
from ...ports.threads import aside
from .batch import Applied
from .config import SqliteConfig
from .leader import WriteLeader
from .lock import WriterLock
from .operations import Operation, Result, overloaded, resolve
from .schema import prepare

__all__ = ["WriterThread"]

_log = logging.getLogger("coterie.sqlite")
T = TypeVar("T")

_MAX_NEWS = 1024
"""How many transactions may wait for this process to hear of them. After that it restarts its watches."""

_QUICK_S = 0.002
"""To wake another thread and to be woken by it takes about a tenth of this time."""

Answer = tuple[asyncio.Future[int], Result]


class WriterThread:
    """The leader as the process that it lives in sees it, from the thread of its event loop."""

    leader: WriteLeader

    def __init__(
        self,
        config: SqliteConfig,
        clock: Clock,
        boot: str,
        *,
        publish: Callable[[Applied], None],
        resync: Callable[[], None],
    ) -> None:
        self._config = config
        self._clock = clock
        self._boot = boot
        self._publish = publish
        self._resync = resync
        self._loop = asyncio.get_running_loop()
        self._thread_loop = asyncio.SelectorEventLoop()
        self._thread = threading.Thread(target=self._run, name="coterie-sqlite-writer", daemon=True)
        self._submitted: list[tuple[Operation, asyncio.Future[int]]] = []
        self.waiting: int = 0
        """How many operations of this process have no result yet."""
        self._answers: list[Answer] = []
        """Results of the present transaction. Belongs to the thread that has the writer's lock."""
        self._news: deque[tuple[list[Answer], Applied | None]] = deque()
        """What transactions did, for this process; None instead of changes that were left out."""
        self._told = False
        """Whether this process was woken to look at the news."""

    async def start(self, lock: WriterLock, session: str) -> dict[int, Result]:
        """Open the file and take followers; return the results that are stored for `session`."""
        self._thread.start()
        opening = self._call(self._open(lock, session))
        try:
            return await asyncio.shield(opening)
        except BaseException:
            with suppress(Exception):  # Whoever is cancelled leaves nothing half open.
                await opening
                await self._call(self.leader.close())
            await self._stop()
            raise

    async def _open(self, lock: WriterLock, session: str) -> dict[int, Result]:
        created = prepare(self._config)
        expected = lock.note_database()
        if created and expected:
            _log.warning("the database %s is gone; a new and empty one takes its place", self._config.path)
        elif created:
            _log.info("created the database %s", self._config.path)
        leader = WriteLeader(self._config, self._clock, self._boot, publish=self._tell)
        try:
            await leader.serve(lock.listening_socket())
        except BaseException:
            await leader.close()
            raise
        self.leader = leader
        return leader.results_of(session)

    def submit(self, operation: Operation) -> asyncio.Future[int]:
        """Do `operation` in the next transaction; return the future of its result or error."""
        if self.waiting >= self._config.max_queue:
            raise overloaded(self.waiting)
        future: asyncio.Future[int] = self._loop.create_future()
        self.add(operation, future)
        return future

    def add(self, operation: Operation, future: asyncio.Future[int]) -> None:
        """Do `operation`, and end `future` with its result or error."""
        self.waiting += 1
        if not self._submitted:
            self._loop.call_soon(self._send)
        self._submitted.append((operation, future))

    def _send(self) -> None:
        """Hand over what was submitted in this iteration of the loop."""
        if self._submitted:
            submitted, self._submitted = self._submitted, []
            if not self._write_here(submitted):
                self._thread_loop.call_soon_threadsafe(self._add_all, submitted)

    def _write_here(self, submitted: list[tuple[Operation, asyncio.Future[int]]]) -> bool:
        """Write on this thread, and return whether that was done.

        It writes if no other process takes part, nothing else is being written, and the disk is so quick that
        going to the other thread would take longer.
        """
        leader, writer = self.leader, self.leader.writer
        alone = self.waiting == len(submitted) <= self._config.max_batch and not leader.connections
        if not alone or leader.closing or writer.last_s > _QUICK_S or not writer.lock.acquire(blocking=False):
            return False
        batch = [(operation, self._answered, future, None) for operation, future in submitted]
        try:
            applied = writer.transact(batch, wait=False)
            self._told = True  # Nobody need wake this thread.
            leader.written_elsewhere(applied)
            self._tell(applied or Applied())
        except BlockingIOError:
            return False
        finally:
            writer.lock.release()
        self._receive()
        return True

    def _receive(self) -> None:
        """End the futures of operations that are done, and publish what others may watch."""
        self._told = False
        while self._news:
            answers, applied = self._news.popleft()
            self.waiting -= len(answers)
            for future, result in answers:
                resolve(future, result)
            if applied is None:
                self._resync()
            else:
                self._publish(applied)

    async def close(self) -> None:
        """Finish what was submitted, disconnect the followers, and end the thread."""
        self._send()
        try:
            await self._call(self.leader.close())
        finally:
            await self._stop()

    async def _stop(self) -> None:
        self._thread_loop.call_soon_threadsafe(self._thread_loop.stop)
        await aside(self._thread.join)

    def _call(self, work: Coroutine[Any, Any, T]) -> asyncio.Future[T]:
        return asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work, self._thread_loop))

    # On the leader's thread

    def _run(self) -> None:
        try:
            self._thread_loop.run_forever()
        finally:
            self._thread_loop.close()

    def _add_all(self, submitted: list[tuple[Operation, asyncio.Future[int]]]) -> None:
        add, answered = self.leader.writer.add, self._answered
        for operation, future in submitted:
            add((operation, answered, future, None))

    def _answered(self, future: asyncio.Future[int], result: Result) -> None:
        self._answers.append((future, result))

    def _tell(self, applied: Applied) -> None:
        """Tell this process what a transaction did."""
        answers, self._answers = self._answers, []
        news = self._news
        # If its event loop is blocked, what it waits for is bounded, but not what others do.
        full = len(news) >= _MAX_NEWS
        if not answers and (not (applied.commits or applied.appended) or len(news) > _MAX_NEWS):
            return
        news.append((answers, None if full else applied))
        if not self._told:
            self._told = True
            with suppress(RuntimeError):  # That loop was closed, so nobody waits for this.
                self._loop.call_soon_threadsafe(self._receive)
