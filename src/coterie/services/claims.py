"""`LeasedClaim`: how a node owns an idempotent call while it runs."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Self

from msgspec.structs import replace

from coterie._core.cluster.claims import Claim
from coterie._core.cluster.node_lease import NodeLease, NodeLeases
from coterie._core.effects.outages import OUTAGES
from coterie._core.ports.store import ABSENT, Check, Commit, Put, version_of
from coterie._core.storage.commits import joined
from coterie.errors import Conflict, CoterieError, LeaseLost

__all__ = ["LeasedClaim"]


class LeasedClaim(Claim):
    """A claim that is gone when its node's `lease` ends. So nobody has to notice that the node has died."""

    def __init__(self, leases: NodeLeases, lease: NodeLease, put: Put, version: int) -> None:
        super().__init__(leases.store, put, version, leases.random)
        self.lease: NodeLease = lease

    @classmethod
    async def take(cls, leases: NodeLeases, key: str, value: bytes, also: Commit) -> Self:
        """Claim `key` in one commit with `also`. Raises `Conflict` if it is taken, or `Unavailable`."""
        while True:
            with suppress(LeaseLost):
                lease = await leases.current()
                put = Put(key, value, lease.id)
                taking = joined(also, Commit((put,), (), (Check(key, ABSENT),)))
                lease.attach(put, lambda _reason: None)  # From now on the lease is renewed.
                try:
                    version = await lease.commit(key, replace(taking, relaxed=also.relaxed))
                except BaseException:
                    lease.detach(put)
                    raise
                return cls(leases, lease, put, version)

    def when_lost(self, on_lost: Callable[[str], None], *, look: bool = False) -> None:
        """Call `on_lost(reason)` if the lease ends; with `look`, also if the entry is deleted."""
        self.lease.attach(self._put, on_lost, Check(self.key, self.version) if look else None)

    async def release(self, last: Callable[[], Awaitable[Commit]]) -> bool:
        """End the claim with the commit that `last` returns, which must delete or replace its entry.

        It tries again for as long as the lease lives. Returns False if the claim was gone without that.
        """
        while not self.lease.ended:
            with suppress(*OUTAGES):
                commit = await last()
                try:
                    await self._store.commit(replace(commit, checks=commit.checks + self.checks))
                    is_done = True
                except Conflict:  # With a check of its own, or with an attempt whose answer was lost.
                    entry = await self._store.get(self.key)
                    if version_of(entry) == self.version:
                        continue
                    is_done = entry is not None and any(put.value == entry.value for put in commit.puts)
                self._forget()
                return is_done
            await asyncio.sleep(0.05 + 0.2 * self._random())
        return False

    async def give_up(self) -> None:
        """Delete the entry with one attempt, unless it is released. `abandon` should follow."""
        if not self.ended:
            with suppress(CoterieError):
                await self._store.commit(Commit((), (self.key,), self.checks, relaxed=True))
                self._forget()

    def _forget(self) -> None:
        self.ended: bool = True
        self.lease.detach(self._put)

    def abandon(self) -> None:
        """Delete the entry as soon as the Store answers, unless it is released. Does not wait for that."""
        if not self.ended:
            self.lease.detach(self._put)
            self.lease.delete(self.key, self.version)
