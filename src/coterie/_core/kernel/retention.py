"""Leases for entries that are kept for a long time and then vanish by themselves."""

from __future__ import annotations

import asyncio

from ..ports.store import Store

__all__ = ["Retention"]

_SHARES = 24
_MAX_USES = 10_000
"""An engine deletes all entries of a lease at once. Millions of them would stall it."""


class Retention:
    """Leases that keep entries for at least `seconds`.

    A lease is used for a 24th of that time, so many entries share it, and live for up to that much longer.
    """

    def __init__(self, store: Store, seconds: float) -> None:
        self._store = store
        self._share_s = max(seconds / _SHARES, store.guarantees.min_lease_s)
        self._seconds = seconds
        self._time = asyncio.get_running_loop().time
        self._granting = asyncio.Lock()
        self._lease = 0
        self._uses = 0
        self._until = 0.0

    async def lease(self) -> int:
        """Return the lease for an entry that is written now."""
        while not (lease := self.at_hand()):
            stale = self._lease
            async with self._granting:
                if self._lease == stale:
                    self._lease = await self._store.grant(self._seconds + self._share_s)
                    self._until, self._uses = self._time() + self._share_s, 0
        return lease

    def at_hand(self) -> int:
        """Do as `lease` if that need not wait, and otherwise return 0."""
        if self._time() >= self._until or self._uses >= _MAX_USES:
            return 0
        self._uses += 1
        return self._lease

    def forget(self) -> None:
        """Grant another lease for the next entry: the Store no longer knows this one."""
        self._until = 0.0
