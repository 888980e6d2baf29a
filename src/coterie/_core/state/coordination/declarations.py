"""How an app declares locks and leaders."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar

from ...kernel.declarations import Declarations, checked_function, checked_name
from .election import Election
from .leaders import LeaderFunction
from .lease import Lease
from .locks import Lock, Lockable, ReadWriteLock, Semaphore

__all__ = ["CoordinationDeclarations", "NamedLocks"]

D = TypeVar("D", bound="Callable[[Lease], Awaitable[object]]")
L = TypeVar("L", bound="Lockable | ReadWriteLock")

_MAX_LOCKS = 1000
"""A program may make up names of locks while it runs."""


class NamedLocks(dict[str, Lockable | ReadWriteLock]):
    """The first locks that the program has named, by kind and name."""


class CoordinationDeclarations(Declarations):
    """The methods of an app for work that nodes must not do at the same time."""

    def lock(self, name: str, *, wait_s: float | None = 30.0) -> Lock:
        """Return the lock called `name`: `async with app.lock("restock") as lease:`. See `Lock`."""
        return self._named("lock", Lock(name, wait_s=wait_s))

    def read_write_lock(self, name: str, *, wait_s: float | None = 30.0) -> ReadWriteLock:
        """Return the lock `name` that many hold for reading, or one for writing. See `ReadWriteLock`."""
        lock = ReadWriteLock(name, wait_s=wait_s)
        lock.read.presence = lock.write.presence = self.presence
        return self._named("read-write lock", lock)

    def semaphore(self, name: str, places: int, *, wait_s: float | None = 30.0) -> Semaphore:
        """Return the lock `name` that up to `places` hold at once. See `Semaphore`."""
        return self._named("semaphore", Semaphore(name, places, wait_s=wait_s))

    def election(self, name: str, *, wait_s: float | None = None) -> Election:
        """Return the election `name`: `async with election as lease:` waits until this task leads."""
        return self._named("election", Election(name, wait_s=wait_s))

    def _named(self, kind: str, lock: L) -> L:
        if len(named := self.state(NamedLocks)) < _MAX_LOCKS:
            named[f"{kind} {lock.name!r}"] = lock
        return self.presence.adopt(lock)

    def leader(self, name: str) -> Callable[[D], D]:
        """Declare an `async def f(lease)` that runs on one node only: the one that leads the election `name`.

        The function is cancelled when the lease is lost or the node drains. When it returns, the node keeps
        leading and does not run it again. When it raises, another node may lead.
        """
        checked_name("a leader", name)

        def declare(function: D) -> D:
            checked_function(f"the leader {name!r}", function, "lease")
            self.declare("leader", LeaderFunction(name, function))
            return function

        return declare
