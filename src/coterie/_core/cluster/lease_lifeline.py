"""Ends the lease of a process early, on engines that can tell with certainty that the process is gone.

Only SQLite can: the kernel releases a file lock when its process ends, and at no other time. A lease has a
file of its own, and does not share that of the node. Processes that are no nodes also hold locks, and a
thread may stay inside a lock after its node has stopped.
"""

from contextlib import suppress
from typing import Self

from ..errors import CoterieError
from ..kernel.runtime import Runtime
from ..ports.engine import HasLifelines, Lifeline
from ..ports.store import Commit, Put, Store


class LeaseLifeline:
    """The `Lifeline` of one lease. A Store entry under that lease tells other processes the lease's id."""

    def __init__(self, store: Store, prefix: str, id_: str, lifeline: Lifeline) -> None:
        self.poll_s: float = lifeline.poll_s
        self._store = store
        self._prefix = prefix
        self._id = id_
        self._lifeline = lifeline

    @classmethod
    def of(cls, runtime: Runtime) -> Self | None:
        """Return a new lifeline, or None if the engine has no certain evidence."""
        ports = runtime.ports
        engine = ports.store_engine
        if not isinstance(engine, HasLifelines):
            return None
        id_ = ports.entropy.identifier()
        lifeline = engine.lifeline(f"{runtime.app.name}.locks", id_)
        if not lifeline.is_certain:
            return None
        return cls(ports.store, f"{runtime.app.name}/lock-lifeline/", id_, lifeline)

    async def hold(self, lease: int) -> None:
        """Tie `lease` to the life of this process. If that fails, the lease only expires."""
        with suppress(CoterieError):
            await self._lifeline.hold()
            await self._store.commit(Commit((Put(self._prefix + self._id, b"", lease),), relaxed=True))

    async def revoke_leases_of_the_dead(self) -> None:
        """Revoke the leases of the processes that have ended. If that fails, the next call tries again."""
        with suppress(CoterieError):
            for id_ in await self._lifeline.find_broken(()):
                entry = await self._store.get(self._prefix + id_)
                if entry is not None:
                    await self._store.revoke(entry.lease)
                self._lifeline.forget(id_)

    def close(self) -> None:
        """Let other processes revoke the lease, as the end of this process would. Idempotent."""
        self._lifeline.close()

    def remove(self) -> None:
        """Leave nothing behind, once the lease has been revoked."""
        self._lifeline.forget(self._id)
        self._lifeline.close()
