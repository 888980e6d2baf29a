"""A lease in the Store, and for how long its node may rely on it."""

from __future__ import annotations

from typing import Self

from ..ports.clock import Clock
from ..ports.store import Store

__all__ = ["QUEUE_FENCE", "StoreLease"]

QUEUE_FENCE = "queue:"
"""The name of a lock's fence is this, followed by the prefix of the entries in its queue.

The Store would keep a token for each name for ever. So such a fence never gets there: a write checks instead
that the entry whose version is the token is still in the queue.
"""
_DRIFT_S = 0.25


class StoreLease:
    """A lease that this node was granted and renews.

    The node relies on it until a little before `ttl_s` have passed since the *start* of the last renewal that
    succeeded. The engine counts from a later moment, so the node stops before the engine can expire the lease
    (Gray and Cheriton, "Leases", 1989). The margin covers the drift of both clocks over one lease.
    """

    def __init__(self, store: Store, clock: Clock, id_: int, ttl_s: float, renewed_at: float) -> None:
        self.id: int = id_
        self.ttl_s: float = ttl_s
        self.renewed_at: float = renewed_at
        """When the last renewal began, by `Clock.boottime`, which continues while the machine sleeps."""
        self._store = store
        self._clock = clock

    @classmethod
    async def grant(cls, store: Store, clock: Clock, ttl_s: float) -> Self:
        """Return a new lease of `ttl_s` seconds, or of the shortest time that the engine can keep."""
        ttl_s = max(ttl_s, store.guarantees.min_lease_s)
        began = clock.boottime()
        return cls(store, clock, await store.grant(ttl_s), ttl_s, began)

    @property
    def valid_for_s(self) -> float:
        """For how long the node may rely on it from now on, in seconds; 0 if it may not any more."""
        until = self.renewed_at + self.ttl_s - min(_DRIFT_S, self.ttl_s / 4)
        return max(0.0, until - self._clock.boottime())

    @property
    def valid(self) -> bool:
        """Whether the lease certainly lives at this moment."""
        return self.valid_for_s > 0

    @property
    def renewal_in_s(self) -> float:
        """How long to wait before the next renewal: a third of the lease after the last one."""
        return max(0.0, self.renewed_at + self.ttl_s / 3 - self._clock.boottime())

    async def renew(self) -> None:
        """Give the lease its full time again; raise `LeaseLost` if it has ended."""
        began = self._clock.boottime()
        await self._store.renew(self.id)
        self.renewed_at = began

    async def revoke(self) -> None:
        """End the lease now, and with it all that was written under it."""
        await self._store.revoke(self.id)
