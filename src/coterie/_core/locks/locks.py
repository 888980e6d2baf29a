"""Locks, read-write locks and semaphores: fenced, fair, and with bounded waits."""

import sys
from datetime import timedelta
from types import TracebackType
from typing import TYPE_CHECKING

from ..concurrency.open_blocks import enter_block, leave_block
from ..concurrency.synchronous import Synchronous, sync_types
from ..concurrency.synchronous.portal import calling_thread
from ..concurrency.synchronous.transactions import is_in_transaction
from ..errors import InvalidArgument
from ..ranges import in_seconds
from .coordination import WaitTime, bound
from .lease import Lease
from .lock_machine import Mode
from .names import checked_name
from .queueing import QueueSpec, held
from .sections import end_section

_MAX_PERMITS = 500


class Lockable(Synchronous):
    """Base class for locks held with `async with`. The `with` block is cancelled if the lease is lost."""

    _cleanup_methods = ("release",)

    def __init__(self, spec: QueueSpec, wait_s: WaitTime | timedelta) -> None:
        """Only Coterie calls this constructor."""
        limit: WaitTime = in_seconds(wait_s)
        is_seconds = isinstance(limit, (int, float)) and limit >= 0
        if not is_seconds and limit not in {"auto", None}:
            raise InvalidArgument(f"wait_s must be at least 0, 'auto', or None for no limit, got {wait_s!r}")
        self._spec = spec
        self._wait_s = limit

    def _refuse_in_transaction(self) -> None:
        """Refuse an exclusive lock that would end before the commit, so that the next holder saw old rows."""
        spec = self._spec
        if spec.reads or spec.kind == "semaphore":
            return
        thread = calling_thread(self)
        is_open = thread.is_in_transaction if thread else is_in_transaction()
        if is_open:
            raise InvalidArgument(
                f"cannot take {spec} inside a transaction, because it would be released before the commit",
                hint="lock the rows instead, with select_for_update() or with_for_update(), or take the lock "
                "first and begin the transaction inside it. With ATOMIC_REQUESTS, that needs a view with "
                "@transaction.non_atomic_requests",
            )

    if TYPE_CHECKING:

        @property
        def sync(self) -> sync_types.BlockingLockable:
            """The same object for code that is not `async`. Its methods block."""
            ...

    @property
    def name(self) -> str:
        """The name of the lock."""
        return self._spec.name

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.name!r})"

    async def __aenter__(self) -> Lease:
        self._refuse_in_transaction()
        coordination = bound()
        for_thread = calling_thread(self) is not None
        lease = await coordination.acquire(self._spec, self._wait_s, for_thread=for_thread)
        return await enter_block(self, held(coordination.queues, self._spec, lease))

    async def __aexit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, tb: TracebackType | None
    ) -> None:
        block = leave_block(self)
        if block is None:
            raise InvalidArgument(f"this task does not hold {self._spec}")
        await block.__aexit__(exc_type, exc, tb)

    async def acquire(self) -> Lease:
        """Wait for the lock and return the lease. Release it with `release(lease)`.

        Raises the same errors as `async with`. Nothing is cancelled if the lease is lost, so check
        `lease.lost`.
        """
        self._refuse_in_transaction()
        return await bound().acquire(self._spec, self._wait_s, for_thread=calling_thread(self) is not None)

    async def release(self, lease: Lease) -> None:
        """Release a lease that `acquire` returned. Does nothing if the lease has already ended."""
        thread = calling_thread(self)
        is_failing = thread.is_failing if thread else sys.exception() is not None
        lease._occupants.holder = None
        try:
            await end_section(lease, well=not is_failing)
        finally:
            await bound().queues.release(self._spec, lease)


class Lock(Lockable):
    """A lock that one task in the cluster holds at a time. Waiters acquire it in the order of their requests.

        async with app.lock("restock"):
            await stock.put("tea", 10)

    Raises `DeadlineExceeded` if the lock is not free before the call's deadline, or within `wait_s` seconds.
    None means no limit, and 0 means only if the lock is free now. `"auto"` is a minute, or two leases if that
    is longer, so that the wait outlasts a holder that has crashed.

    If the lease is lost, the `with` block is cancelled and `LeaseLost` is raised. A thread cannot be
    cancelled, so it gets that error only when it leaves the block.

    Raises `InvalidArgument` if the task already holds the lock. It also does so inside Django's `atomic` or a
    `@db.transaction`, where the lock would end before the commit. Two cases have the same problem, but are
    not detected: the application's own SQLAlchemy session, and `async_to_sync` inside `atomic`.

    The lock does not guarantee that nobody else holds it while the `with` block runs. A process can be paused
    until its lease has expired. The block's writes to strong maps then raise `Fenced`.
    """

    def __init__(self, name: str, *, wait_s: WaitTime | timedelta = "auto") -> None:
        super().__init__(QueueSpec("lock", checked_name("a lock", name)), wait_s)


class ReadWriteLock(Synchronous):
    """A lock that can be held by many readers or by one writer.

    A reader waits for the writers that requested the lock before it, and a writer waits for all earlier
    requests. A steady stream of readers therefore cannot starve a writer. A reader cannot upgrade to a writer
    without releasing the lock.
    """

    def __init__(self, name: str, *, wait_s: WaitTime | timedelta = "auto") -> None:
        self.name: str = checked_name("a read-write lock", name)
        """The name of the lock."""
        self.read: Lockable = Lockable(QueueSpec("rwlock", name, Mode.SHARED, mixed=True), wait_s)
        """The lock for readers, which other readers can share: `async with lock.read as lease:`."""
        self.write: Lockable = Lockable(QueueSpec("rwlock", name, Mode.EXCLUSIVE, mixed=True), wait_s)
        """The exclusive lock for writers: `async with lock.write as lease:`."""

    if TYPE_CHECKING:

        @property
        def sync(self) -> sync_types.BlockingReadWriteLock:
            """The same object for code that is not `async`. Its methods block."""
            ...

    def __repr__(self) -> str:
        return f"ReadWriteLock({self.name!r})"


class Semaphore(Lockable):
    """A lock that up to `permits` tasks in the cluster can hold concurrently.

    A semaphore's leases have no `Fence`, because a later holder does not displace an earlier one. A write
    with `fence=lease` is refused only once that lease itself has ended.
    """

    def __init__(self, name: str, permits: int, *, wait_s: WaitTime | timedelta = "auto") -> None:
        if type(permits) is not int or not 1 <= permits <= _MAX_PERMITS:
            raise InvalidArgument(f"a semaphore must have 1 to {_MAX_PERMITS} permits, got {permits!r}")
        self.permits: int = permits
        """How many tasks may hold it at a time."""
        spec = QueueSpec("semaphore", checked_name("a semaphore", name), Mode.EXCLUSIVE, permits, mixed=True)
        super().__init__(spec, wait_s)
