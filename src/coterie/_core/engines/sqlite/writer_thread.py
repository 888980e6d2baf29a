"""Runs the leader on its own thread, with its own event loop.

That way the leader keeps writing for its followers even while the application's event loop is blocked, for
instance by a synchronous call.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import suppress

from ...concurrency.native import new_loop, start_thread
from ...concurrency.threads import run_in_own_thread
from ...ports.clock import Clock
from .batch import Applied
from .config import SqliteConfig
from .leader import WriteLeader
from .lock import WriterLock
from .operations import Operation, Result, overloaded, resolve
from .schema import prepare

_log = logging.getLogger("coterie.sqlite")

_MAX_COMPLETED = 1024
"""The most transactions queued for the main event loop. Beyond that, the watches resync instead."""

_QUICK_S = 0.002
"""A transaction faster than this may run on the main thread.

A round trip to the writer thread takes about a tenth of this time.
"""

Answer = tuple[asyncio.Future[int], Result]


class WriterThread:
    """The interface through which this process's main event loop uses the leader's thread."""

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
        self._thread_loop = new_loop(asyncio.SelectorEventLoop)
        self._submitted: list[tuple[Operation, asyncio.Future[int]]] = []
        self.waiting: int = 0
        """How many operations of this process have no result yet."""
        self._answers: list[Answer] = []
        """The results of the current transaction. Only the thread that holds the writer's lock uses it."""
        self._completed: deque[tuple[list[Answer], Applied | None]] = deque()
        """The results and effects of transactions, queued for the main event loop.

        The effects are None if they were dropped because the queue was full.
        """
        self._wakeup_pending = False
        """Whether the main event loop is already due to call `_receive`."""

    async def start(self, lock: WriterLock, session: str) -> dict[int, Result]:
        """Open the database, start accepting followers, and return the stored results of `session`."""
        self._join_thread = start_thread(self._run, "coterie-sqlite-writer")
        opening = self._call(self._open(lock, session))
        try:
            return await asyncio.shield(opening)
        except BaseException:
            with suppress(Exception):  # Leave nothing half open, even after a cancellation.
                await opening
                await self._call(self.leader.close())
            await self._stop()
            raise

    async def _open(self, lock: WriterLock, session: str) -> dict[int, Result]:
        created = prepare(self._config)
        expected = lock.record_pid()
        if created and expected:
            _log.warning("the database %s was deleted, so a new, empty one was created", self._config.path)
        elif created:
            _log.info("created the database %s", self._config.path)
        leader = WriteLeader(self._config, self._clock, self._boot, publish=self._notify_main_loop)
        try:
            await leader.serve(lock.listening_socket())
        except BaseException:
            await leader.close()
            raise
        self.leader = leader
        return leader.results_of(session)

    def submit(self, operation: Operation) -> asyncio.Future[int]:
        """Queue `operation` for the next transaction, and return a future for its result or error."""
        if self.waiting >= self._config.max_queue:
            raise overloaded(self.waiting)
        future: asyncio.Future[int] = self._loop.create_future()
        self.add(operation, future)
        return future

    def add(self, operation: Operation, future: asyncio.Future[int]) -> None:
        """Queue `operation` regardless of the limit, and complete `future` with its result or error."""
        self.waiting += 1
        if not self._submitted:
            self._loop.call_soon(self._send)
        self._submitted.append((operation, future))

    def _send(self) -> None:
        """Write the operations submitted in this event loop iteration, or pass them to the writer thread."""
        if self._submitted:
            submitted, self._submitted = self._submitted, []
            if not self._try_write_inline(submitted):
                self._thread_loop.call_soon_threadsafe(self._add_all, submitted)

    def _try_write_inline(self, submitted: list[tuple[Operation, asyncio.Future[int]]]) -> bool:
        """Try to run the transaction on the calling thread, and return whether it ran.

        This fast path applies if there are no followers, no other write is in progress, and the disk is so
        fast that switching threads would take longer.
        """
        leader = self.leader
        writer = self.leader.writer
        alone = self.waiting == len(submitted) <= self._config.max_batch and not leader.connections
        if not alone or leader.closing or writer.last_s > _QUICK_S or not writer.lock.acquire(blocking=False):
            return False
        batch = [(operation, self._answered, future, None) for operation, future in submitted]
        try:
            applied = writer.transact(batch, wait=False)
            self._wakeup_pending = True  # No wake-up is needed: this thread calls `_receive` below.
            leader.written_elsewhere(applied)
            self._notify_main_loop(applied or Applied())
        except BlockingIOError:
            return False
        finally:
            writer.lock.release()
        self._receive()
        return True

    def _receive(self) -> None:
        """Complete the futures of finished operations, and publish their changes to watches and readers."""
        self._wakeup_pending = False
        while self._completed:
            answers, applied = self._completed.popleft()
            self.waiting -= len(answers)
            for future, result in answers:
                resolve(future, result)
            if applied is None:
                self._resync()
            else:
                self._publish(applied)

    async def close(self) -> None:
        """Finish the submitted operations, disconnect the followers, and stop the thread."""
        self._send()
        try:
            await self._call(self.leader.close())
        finally:
            await self._stop()

    async def _stop(self) -> None:
        self._thread_loop.call_soon_threadsafe(self._thread_loop.stop)
        await run_in_own_thread(self._join_thread)

    def _call[T](self, work: Coroutine[object, object, T]) -> asyncio.Future[T]:
        return asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work, self._thread_loop))

    # On the leader's thread

    def _run(self) -> None:
        try:
            self._thread_loop.run_forever()
        finally:
            self._thread_loop.close()

    def _add_all(self, submitted: list[tuple[Operation, asyncio.Future[int]]]) -> None:
        add = self.leader.writer.add
        answered = self._answered
        for operation, future in submitted:
            add((operation, answered, future, None))

    def _answered(self, future: asyncio.Future[int], result: Result) -> None:
        self._answers.append((future, result))

    def _notify_main_loop(self, applied: Applied) -> None:
        """Queue a transaction's results and effects for the main event loop, and wake that loop."""
        answers, self._answers = self._answers, []
        completed = self._completed
        # While the main event loop is blocked, the number of its own operations is bounded, but followers
        # keep writing. So the queued effects need a limit.
        full = len(completed) >= _MAX_COMPLETED
        if not answers and (not (applied.commits or applied.appended) or len(completed) > _MAX_COMPLETED):
            return
        completed.append((answers, None if full else applied))
        if not self._wakeup_pending:
            self._wakeup_pending = True
            with suppress(RuntimeError):  # The main event loop is closed, so no caller is waiting.
                self._loop.call_soon_threadsafe(self._receive)
