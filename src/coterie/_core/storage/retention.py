"""Shared leases for entries that are retained for a long time and then expire automatically."""

import asyncio
from collections.abc import Mapping

from msgspec.structs import replace

from ..errors import LeaseLost
from ..ports.store import Commit, Put, Store

_SHARES = 24
_MAX_USES = 10_000
"""The most entries per lease. Engines delete a lease's entries all at once, and millions would stall them."""


class Retention:
    """Provides leases that retain entries for at least `seconds`.

    Each lease is handed out for 1/24 of that time. So many entries share a lease, and an entry may be
    retained for up to that much longer.
    """

    def __init__(self, store: Store, seconds: float) -> None:
        self._store = store
        self._share_s = max(seconds / _SHARES, store.guarantees.min_lease_s)
        self.seconds: float = seconds
        self._time = asyncio.get_running_loop().time
        self._granting = asyncio.Lock()
        self._lease = 0
        self._uses = 0
        self._until = 0.0

    async def lease(self) -> int:
        """Return the lease for an entry that is about to be written."""
        while not (lease := self.lease_nowait()):
            stale = self._lease
            async with self._granting:
                if self._lease == stale:
                    self._lease = await self._store.grant(self.seconds + self._share_s)
                    self._until = self._time() + self._share_s
                    self._uses = 0
        return lease

    def lease_nowait(self) -> int:
        """Like `lease`, but return 0 instead of waiting for a new lease to be granted."""
        if self._time() >= self._until or self._uses >= _MAX_USES:
            return 0
        self._uses += 1
        return self._lease

    async def put(self, values: Mapping[str, bytes], along_with: Commit) -> None:
        """Store `values` by key under the shared lease, in one commit with `along_with`."""
        lease = await self.lease()
        puts = [Put(key, value, lease) for key, value in values.items()]
        try:
            await self._store.commit(replace(along_with, puts=(*puts, *along_with.puts)))
        except LeaseLost:
            self.forget()
            raise

    def forget(self) -> None:
        """Discard the current lease because the Store no longer has it. The next entry gets a new lease."""
        self._until = 0.0
