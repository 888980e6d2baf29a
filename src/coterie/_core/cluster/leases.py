"""A lease in the Store, and the calculation of how long its holder may rely on it."""

from typing import Self

from ..ports.clock import Clock
from ..ports.store import Store

QUEUE_FENCE = "queue:"
"""The name of a lock's fence starts with this, followed by the key prefix of the lock's wait queue.

The Store would keep a token for each fence name forever, so these fences are never sent to it. Instead, a
write checks that the queue still contains the entry whose version is the token.
"""
_DRIFT_S = 0.25
_RENEWAL_S = 3.0


class StoreLease:
    """A lease that was granted to this node, and that this node renews.

    The node relies on the lease until shortly before `ttl_s` has passed since the *start* of the last
    successful renewal. The engine counts from a later moment, so the node stops relying on the lease before
    the engine can expire it (Gray and Cheriton, "Leases", 1989). The margin covers the drift of both clocks
    over one lease period.
    """

    def __init__(self, store: Store, clock: Clock, id_: int, ttl_s: float, renewed_at: float) -> None:
        self.id: int = id_
        self.ttl_s: float = ttl_s
        self.renewed_at: float = renewed_at
        """When the last renewal started, on `Clock.boottime`, which runs even while the machine sleeps."""
        self._store = store
        self._clock = clock

    @classmethod
    async def grant(cls, store: Store, clock: Clock, ttl_s: float) -> Self:
        """Return a new lease of `ttl_s` seconds, or of the engine's minimum duration if that is longer."""
        ttl_s = max(ttl_s, store.guarantees.min_lease_s)
        began = clock.boottime()
        return cls(store, clock, await store.grant(ttl_s), ttl_s, began)

    @property
    def valid_for_s(self) -> float:
        """For how many more seconds the node may rely on the lease. 0 if it no longer may."""
        until = self.renewed_at + self.ttl_s - min(_DRIFT_S, self.ttl_s / 4)
        return max(0.0, until - self._clock.boottime())

    @property
    def valid(self) -> bool:
        """Whether the lease is certain not to have expired yet."""
        return self.valid_for_s > 0

    @property
    def renewal_in_s(self) -> float:
        """Seconds until the next renewal.

        A short lease is renewed after a third of `ttl_s`. A long lease is renewed after a tenth, so that its
        holder can be silent for almost all of `ttl_s`.
        """
        interval_s = min(self.ttl_s / 3, max(self.ttl_s / 10, _RENEWAL_S))
        return max(0.0, self.renewed_at + interval_s - self._clock.boottime())

    async def renew(self) -> None:
        """Extend the lease to its full duration. Raises `LeaseLost` if it has expired or was revoked."""
        began = self._clock.boottime()
        await self._store.renew(self.id)
        self.renewed_at = began

    async def revoke(self) -> None:
        """End the lease now, which deletes all entries that were written under it."""
        await self._store.revoke(self.id)
