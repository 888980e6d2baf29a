"""A process's role among those that share a database file: the one leader, or a follower."""

import asyncio
import logging
import os
from collections import deque
from contextlib import suppress
from pathlib import Path

import msgspec

from ...concurrency.background import Background
from ...errors import CoterieError, InvalidConfiguration, Outcome, Unavailable
from ...ports.clock import Clock
from ...ports.entropy import Entropy
from ...system.paths import make_folder
from ..common.shared import engine_closed
from .batch import Applied
from .config import SqliteConfig
from .follower import Follower
from .lock import WriterLock
from .notifier import Notifier
from .operations import Operation, Result, overloaded, resolve
from .schema import OpenFile
from .writer_thread import WriterThread

_log = logging.getLogger("coterie.sqlite")
_TICK_S = 0.25
"""How often timeouts are checked."""
_FIRST_WAIT_S = 0.002
_POLL_S = 0.5
"""How often the leader checks that its lock file and socket still exist."""


class _Pending:
    """An operation of this process that has no result yet."""

    __slots__ = ("future", "operation", "sent", "since")

    def __init__(self, operation: Operation, future: asyncio.Future[int], since: float) -> None:
        self.operation = operation
        self.future = future
        self.since = since
        self.sent = False
        """Whether a writer may have received it."""


class WriterCandidate:
    """Acts as the leader while this process holds the writer lock, and as a follower otherwise.

    A follower numbers each operation and keeps it pending until a leader answers. When the leader dies, its
    followers resend their pending operations to the next leader, which reads from the database which of them
    were already applied.
    """

    def __init__(self, config: SqliteConfig, clock: Clock, entropy: Entropy) -> None:
        # The lock is named after the database file, so all processes must resolve symlinks to the same path.
        self.config: SqliteConfig = msgspec.structs.replace(config, path=Path(os.path.realpath(config.path)))
        self.notifier: Notifier = Notifier()
        self._clock = clock
        self._entropy = entropy
        self._loop = asyncio.get_running_loop()
        self._session = entropy.identifier()
        self._lock = WriterLock(self.config.path)
        self._writer: WriterThread | None = None
        """The writer thread while this process is the leader, and None otherwise."""
        self._follower: Follower | None = None
        self._followed: tuple[int, int] | None = None
        self._pending: dict[int, _Pending] = {}
        self._unsent: deque[int] = deque()
        self._in_flight: set[int] = set()
        self._last_number = 0
        self._timer: asyncio.TimerHandle | None = None
        self._joined: asyncio.Future[None] = self._loop.create_future()
        self._drained: asyncio.Future[None] | None = None
        self._background = Background(entropy.random)
        self._takeovers = 0
        self._last_error = ""
        self._closed = False

    async def join(self) -> None:
        """Wait until this process is the leader or a follower. Raises the same errors as `open_engine`."""
        make_folder(self.config.path.parent)
        self._background.run("the search for the writer of the SQLite file", self._run)
        try:
            async with asyncio.timeout(self.config.operation_timeout_s):
                await self._joined
        except TimeoutError:
            await self._stop()
            raise Unavailable(
                f"the process that writes {self.config.path} is not responding",
                hint=f"check whether {self._lock.holder()} is suspended",
                outcome=Outcome.NOT_APPLIED,
            ) from None
        except BaseException:
            await self._stop()
            raise

    def statistics(self) -> dict[str, int | float | str]:
        """Return this process's role and its write counters."""
        leader = None if self._writer is None else self._writer.leader
        return {
            "role": "follower" if leader is None else "writer",
            "takeovers": self._takeovers,
            "operations_waiting": len(self._pending) if self._writer is None else self._writer.waiting,
            "transactions_total": 0 if leader is None else leader.writer.batches,
            "operations_total": 0 if leader is None else leader.writer.operations,
            "processes": 0 if leader is None else len(leader.peers) + 1,
        }

    async def leave(self) -> None:
        """Wait for the pending operations, then disconnect and release the writer lock if it is held."""
        self._closed = True
        if self._pending:
            self._drained = self._loop.create_future()
            with suppress(TimeoutError):
                async with asyncio.timeout(self.config.operation_timeout_s):
                    await self._drained
        await self._stop()
        for pending in self._pending.values():
            if not pending.future.done():
                outcome = Outcome.UNKNOWN if pending.sent else Outcome.NOT_APPLIED
                pending.future.set_exception(Unavailable("the engine was closed", outcome=outcome))
        self._pending.clear()

    async def _stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        await self._background.stop()
        if self._writer is not None:
            await self._writer.close()
        self._lock.release()

    # Operations

    def submit(self, operation: Operation) -> asyncio.Future[int]:
        """Submit `operation` to the leader, and return a future for its result or error."""
        if self._closed:
            raise engine_closed()
        if self._writer is not None:
            # The writer thread dies with this process, so the operation never has to be resent to another
            # leader.
            return self._writer.submit(operation)
        if len(self._pending) >= self.config.max_queue:
            raise overloaded(len(self._pending))
        future: asyncio.Future[int] = self._loop.create_future()
        self._last_number += 1
        number = self._last_number
        self._pending[number] = _Pending(operation, future, self._loop.time())
        if self._timer is None:
            self._timer = self._loop.call_later(_TICK_S, self._check_timeouts)
        self._unsent.append(number)
        self._send()
        return future

    def _send(self) -> None:
        follower = self._follower
        if follower is None:
            return
        while self._unsent and len(self._in_flight) < self.config.max_unanswered:
            number = self._unsent.popleft()
            pending = self._pending.get(number)
            if pending is not None:
                pending.sent = True
                self._in_flight.add(number)
                oldest_pending = next(iter(self._pending))
                follower.submit(pending.operation, number, oldest_pending - 1)

    def _finish(self, number: int, result: Result) -> None:
        pending = self._pending.get(number)
        if pending is None:
            return  # The operation has already timed out.
        resolve(pending.future, result)
        self._remove(number)
        if self._unsent:
            self._send()

    def _remove(self, number: int) -> None:
        del self._pending[number]
        self._in_flight.discard(number)
        if self._drained is not None and not self._pending and not self._drained.done():
            self._drained.set_result(None)

    def _check_timeouts(self) -> None:
        """Fail the operations that have been pending for too long. `_pending` is ordered oldest first."""
        self._timer = None
        now = self._loop.time()
        for number, pending in list(self._pending.items()):
            if now - pending.since < self.config.operation_timeout_s:
                break
            self._time_out(number, pending)
        self._send()
        if self._pending:
            self._timer = self._loop.call_later(_TICK_S, self._check_timeouts)
            if self._follower is not None and now - next(iter(self._pending.values())).since > _TICK_S:
                self._check_writer(self._follower)

    def _time_out(self, number: int, pending: _Pending) -> None:
        if not pending.future.done():
            cause = f": {self._last_error}" if self._last_error else ""
            pending.future.set_exception(
                Unavailable(
                    f"the process that writes {self.config.path} did not respond within "
                    f"{self.config.operation_timeout_s:g} s{cause}",
                    hint=f"check whether {self._lock.holder()} is suspended",
                    outcome=Outcome.UNKNOWN if pending.sent else Outcome.NOT_APPLIED,
                )
            )
        self._remove(number)

    def _check_writer(self, follower: Follower) -> None:
        """Disconnect if the leader is dead, since a child that it forked may keep the connection open.

        The leader is dead if its lock is free, or if another process has replaced the socket.
        """
        with suppress(CoterieError):
            if self._lock.acquire() or self._lock.socket_identity() != self._followed:
                follower.abort()

    # Leading and following

    async def _run(self) -> None:
        """Become the leader whenever the lock is free, and follow the current leader otherwise."""
        wait_s = _FIRST_WAIT_S
        while True:
            try:
                if self._lock.acquire():
                    if self._writer is None:  # A stray cancellation may have left it leading.
                        await self._lead()
                    if not await self._wait_for_lock_loss():
                        return
                    await self._step_down()
                    continue
                began = self._loop.time()
                if await self._follow() and self._loop.time() - began > _TICK_S:
                    wait_s = _FIRST_WAIT_S
                    # The leader died, so retry without a delay. A shorter connection may mean that the leader
                    # refused this process, which calls for backoff.
                    continue
                self._last_error = ""
            except Exception as error:  # noqa: BLE001 - without this task no operation would ever end
                self._last_error = str(error)
                if not self._joined.done():
                    self._joined.set_exception(error if isinstance(error, CoterieError) else _refused(error))
                    return
                _log.warning(
                    "%s: waiting for a process to become the database's writer: %s", self.config.path, error
                )
            # The first waits are short, because another process is probably about to become the writer.
            await asyncio.sleep(wait_s * (0.5 + self._entropy.random()))
            wait_s = min(wait_s * 1.5, 0.1)

    async def _lead(self) -> None:
        writer = WriterThread(
            self.config, self._clock, boot_id(), publish=self._publish, resync=self.notifier.resync
        )
        try:
            results = await writer.start(self._lock, self._session)
        except BaseException:
            self._lock.release()
            raise
        self._writer = writer
        self._takeovers += 1
        self._unsent.clear()
        self._in_flight.clear()
        for number, pending in list(self._pending.items()):
            if number in results:
                resolve(pending.future, results[number])
            else:  # No timeout from here on: the leader always learns the outcome of its own writes.
                writer.add(pending.operation, pending.future)
            self._remove(number)
        self._on_new_leader()

    async def _wait_for_lock_loss(self) -> bool:
        """Wait until the lock file or socket is removed, and return whether the database still exists."""
        file = OpenFile(self.config.path)
        while self._lock.is_intact():  # noqa: ASYNC110 - there is no event to wait for
            await asyncio.sleep(_POLL_S)
        try:
            file.check()
        except Unavailable:
            return False  # The writer rejects all operations until this process restarts.
        _log.warning("the writer's lock or socket of %s was removed", self.config.path)
        return True

    async def _step_down(self) -> None:
        """Finish the submitted operations and release the lock. Later ones wait for the next leader."""
        assert self._writer is not None  # noqa: S101 - this process leads
        writer, self._writer = self._writer, None
        closing = asyncio.create_task(writer.close())
        try:
            await asyncio.shield(closing)
        finally:
            await closing  # Finish closing even if this task is cancelled because the process is leaving.
            self._lock.release()

    async def _follow(self) -> bool:
        """Follow the leader until the connection is lost. Return False if there was no leader."""
        self._followed = self._lock.socket_identity()
        try:
            with self._lock.socket_address() as address:
                _, follower = await self._loop.create_unix_connection(
                    lambda: Follower(self._session, self.notifier, self._finish), address
                )
        except FileNotFoundError, ConnectionError:
            return False
        self._follower = follower
        self._in_flight.clear()
        self._unsent = deque(self._pending)
        self._send()
        self._on_new_leader()
        try:
            await asyncio.shield(follower.lost)
        finally:
            self._follower = None
            self._in_flight.clear()
            self._unsent = deque(self._pending)
            follower.abort()
        self.notifier.resync()
        return True

    def _on_new_leader(self) -> None:
        """Resync the watches after a change of leader, since commits in between were not published."""
        self.notifier.resync()
        self._last_error = ""
        if not self._joined.done():
            self._joined.set_result(None)

    # Watches

    def _publish(self, applied: Applied) -> None:
        if self.notifier.watched:
            self.notifier.publish(applied.changes(self.notifier.prefixes()))
        if applied.appended:
            self.notifier.readers.wake(applied.appended)

    async def subscribe(self) -> None:
        """Wait until the notifier is guaranteed to publish every later commit to watched keys."""
        while self._writer is None and not self._closed:
            if self._follower is not None:
                with suppress(Unavailable):
                    await self._follower.subscribe(self.notifier.prefixes())
                    return
            await asyncio.sleep(0.005)  # Wait for a new leader.


def boot_id() -> str:
    """Return an id that is unique to this boot of the machine, or "" if the system provides none."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
    except OSError:
        return ""


def _refused(error: Exception) -> InvalidConfiguration:
    return InvalidConfiguration(f"the file cannot be shared between processes: {error!r}")
