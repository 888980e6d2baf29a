"""A node claims an idempotency key while it runs the call, so that duplicates wait for the reply."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Self

from msgspec.structs import replace

from coterie._core.cluster.claims import Claim
from coterie._core.cluster.node_lease import NodeLease, NodeLeases
from coterie._core.effects.outages import OUTAGES
from coterie._core.ports.store import ABSENT, Check, Commit, Put, version_of
from coterie.errors import Conflict, CoterieError, LeaseLost


class LeasedClaim(Claim):
    """A claim on a Store key that expires with its node's lease, so a crash needs no cleanup."""

    def __init__(self, leases: NodeLeases, lease: NodeLease, put: Put, version: int) -> None:
        super().__init__(leases.store, put, version, leases.random)
        self.lease: NodeLease = lease

    @classmethod
    async def take(cls, leases: NodeLeases, key: str, value: bytes, checks: tuple[Check, ...] = ()) -> Self:
        """Claim `key` for this node. Raises `Unavailable`, or `Conflict` if it is taken or a check fails."""
        while True:
            with suppress(LeaseLost):
                lease = await leases.current()
                put = Put(key, value, lease.id)
                taking = Commit((put,), (), (Check(key, ABSENT), *checks), relaxed=True)
                lease.attach(put)  # From now on the lease is renewed.
                try:
                    version = await lease.commit(key, taking)
                except BaseException:
                    lease.detach(put)
                    raise
                return cls(leases, lease, put, version)

    def when_lost(self, on_lost: Callable[[str], None]) -> None:
        """Call `on_lost(reason)` if the node loses the lease that holds this claim."""
        self.lease.attach(self._put, on_lost)

    async def release(self, make_commit: Callable[[], Awaitable[Commit]]) -> bool:
        """End the claim with the commit from `make_commit`, which must delete or replace the claimed key.

        Outages are retried until the lease ends. Returns False if the claim was lost before the commit was
        confirmed.
        """
        while not self.lease.ended:
            with suppress(*OUTAGES):
                commit = await make_commit()
                try:
                    await self._store.commit(replace(commit, checks=commit.checks + self.checks))
                    is_done = True
                except Conflict:  # A check failed, perhaps because an earlier try did commit.
                    entry = await self._store.get(self.key)
                    if version_of(entry) == self.version:
                        continue
                    is_done = entry is not None and any(put.value == entry.value for put in commit.puts)
                self._forget()
                return is_done
            await asyncio.sleep(0.05 + 0.2 * self._random())
        return False

    async def give_up(self) -> None:
        """Try once to delete the claim, unless it has ended. Call `abandon` next, in case this fails."""
        if not self.ended:
            with suppress(CoterieError):
                await self._store.commit(Commit((), (self.key,), self.checks))
                self._forget()

    def _forget(self) -> None:
        self.ended: bool = True
        self.lease.detach(self._put)

    def abandon(self) -> None:
        """Delete the claim in the background once the Store is reachable, unless the claim has ended."""
        if not self.ended:
            self.lease.detach(self._put)
            self.lease.delete(self.key, self.version)
