"""The methods of `App` that declare locks and leaders."""

from collections.abc import Awaitable, Callable
from datetime import timedelta

from ..kernel.declarations import Declarations, checked_function, checked_name
from .coordination import WaitTime
from .election import Election
from .leaders import LeaderFunction
from .lease import Lease
from .locks import Lock, Lockable, ReadWriteLock, Semaphore

_MAX_LOCKS = 1000
"""The size limit of `NamedLocks`, needed because an application may generate lock names at run time."""


class NamedLocks(dict[str, Lockable | ReadWriteLock]):
    """The first `_MAX_LOCKS` locks that the application has created, by kind and name."""


class CoordinationDeclarations(Declarations):
    """The part of `App` for work that nodes must not do at the same time."""

    def lock(self, name: str, *, wait_s: WaitTime | timedelta = "auto") -> Lock:
        """Return the lock called `name`: `async with app.lock("restock") as lease:`. See `Lock`.

        Args:
            name: Identifies the lock in the cluster.
            wait_s: The most seconds to wait. None means no limit. `"auto"` is a minute, or two leases if that
                is longer.
        """
        return self._named("lock", Lock(name, wait_s=wait_s))

    def read_write_lock(self, name: str, *, wait_s: WaitTime | timedelta = "auto") -> ReadWriteLock:
        """Return the lock `name`, which many readers or one writer can hold. See `ReadWriteLock`.

        Args:
            name: Identifies the lock in the cluster.
            wait_s: The most seconds to wait. None means no limit. `"auto"` is a minute, or two leases if that
                is longer.
        """
        lock = ReadWriteLock(name, wait_s=wait_s)
        lock.read._presence = lock.write._presence = self._presence
        return self._named("read-write lock", lock)

    def semaphore(self, name: str, permits: int, *, wait_s: WaitTime | timedelta = "auto") -> Semaphore:
        """Return the semaphore `name`, which up to `permits` tasks can hold concurrently. See `Semaphore`.

        Args:
            name: Identifies the semaphore in the cluster.
            permits: How many tasks may hold it at a time, from 1 to 500.
            wait_s: The most seconds to wait. None means no limit. `"auto"` is a minute, or two leases if that
                is longer.
        """
        return self._named("semaphore", Semaphore(name, permits, wait_s=wait_s))

    def election(self, name: str, *, wait_s: float | timedelta | None = None) -> Election:
        """Return the election `name`: `async with election as lease:` waits until this task leads.

        Args:
            name: Identifies the election in the cluster.
            wait_s: The most seconds that a candidate waits. None means no limit.
        """
        return self._named("election", Election(name, wait_s=wait_s))

    def _named[L: Lockable | ReadWriteLock](self, kind: str, lock: L) -> L:
        named = self.state(NamedLocks)
        if len(named) < _MAX_LOCKS:
            named[f"{kind} {lock.name!r}"] = lock
        return self._presence.adopt(lock)

    def leader[D: Callable[[Lease], Awaitable[object]]](self, name: str) -> Callable[[D], D]:
        """Declare an `async def f(lease)` that runs only on the node that leads the election `name`.

        The function is cancelled when the lease is lost or the node drains. If the function returns, the node
        keeps leading and does not run it again. If the function raises, another node may become the leader.
        """
        checked_name("a leader", name)

        def declare(function: D) -> D:
            checked_function(f"the leader {name!r}", function, "lease")
            self.declare("leader", LeaderFunction(name, function))
            return function

        return declare
