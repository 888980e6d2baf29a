"""`Claim`: an entry of the Store that says which node owns some work: a call, a tick, a run or a partition.

The version of the entry is the fence. Every commit of the owner checks it, so a node that was replaced cannot
write, however long it has been frozen.

A commit without an answer may land at any later time. There are two ways to settle that. `insist` sends it
again until the answer is known. `settle` rewrites the entry, so that the Store refuses whatever is under way.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Self

from msgspec.structs import replace

from ..errors import Conflict, CoterieError, LeaseLost
from ..ports.store import ABSENT, Check, Commit, Fence, Put, Store, version_of
from .commits import joined
from .executions.outages import OUTAGES, is_cancelled, patiently
from .node_lease import NodeLease, NodeLeases

__all__ = ["Claim", "LeasedClaim", "Lost"]


class Lost(Exception):
    """Another node owns the work now, or nobody does."""


class Claim:
    """The right to some work, for as long as the entry that `put` has written is at `version`.

    The value of the entry must differ from that of any other owner. `random` spreads the pauses of an outage.
    """

    fences: tuple[Fence, ...] = ()

    def __init__(self, store: Store, put: Put, version: int, random: Callable[[], float]) -> None:
        self.key: str = put.key
        self.version: int = version
        self.in_doubt: bool = False
        """Whether a commit under this version got no answer, and so may still arrive."""
        self.ended: bool = False
        """Whether this node has given the work up."""
        self._store = store
        self._put = put
        self._random = random
        self._renewing = asyncio.Lock()

    @property
    def checks(self) -> tuple[Check, ...]:
        """The check that only the owner's commits pass."""
        return (Check(self.key, self.version),)

    async def commit(self, commit: Commit) -> int:
        """Make a commit once, and return its revision. Raises `Lost`, or `Conflict` for its own checks.

        An earlier one whose outcome is unknown cannot take effect after this one.
        """
        while True:
            await self.settle()
            version = self.version
            try:
                return await self._store.commit(replace(commit, checks=commit.checks + self.checks))
            except Conflict:
                await self.verify()
                if self.version == version:
                    raise
            except BaseException:
                self.in_doubt = True
                raise

    async def insist(self, commit: Commit) -> int | None:
        """Make a commit however long the Store is away. Return its revision, or None if a check has failed.

        It must have `checks`, and be safe to send again. Its first write shows whether it has landed, and may
        replace the claim's own entry. Raises `Lost` if it has landed, but the work has another owner by now.
        """
        try:
            version: int | None = await self._store.commit(commit)  # Almost always, that is all.
        except (asyncio.CancelledError, Conflict, *OUTAGES):
            if is_cancelled():
                raise
            version = await patiently(partial(self._commit_again, commit), self._random)
        if version is not None and commit.puts[0].key == self.key:
            self._put, self.version = commit.puts[0], version
        return version

    async def _commit_again(self, commit: Commit) -> int | None:
        with suppress(Conflict):  # Perhaps with an earlier attempt whose answer was lost.
            return await self._store.commit(commit)
        put = commit.puts[0]
        entry = await self._store.get(put.key)
        if entry is None or entry.value != put.value:
            return None
        if put.key != self.key:
            await self.verify()
        return entry.version

    def doubt(self) -> None:
        """Note that a commit which was made with `checks`, and not through `commit`, got no answer."""
        self.in_doubt = True

    async def settle(self) -> None:
        """Make sure that each failed `commit` has either happened or never will. Call it before reading."""
        if self.in_doubt:
            await self.renew()

    async def verify(self) -> None:
        """Raise `Lost` unless this node is the owner."""
        version = self.version
        if version_of(await self._store.get(self.key)) != version == self.version:
            if not self.in_doubt:
                raise Lost
            await self.renew()  # The last renewal may have lost its answer.

    async def renew(self) -> None:
        """Give the entry a new version, so that the Store refuses all commits that are still on their way."""
        version = self.version
        async with self._renewing:
            while self.version == version:
                self.in_doubt = True
                entry = await self._store.get(self.key)
                if self.ended or entry is None or entry.value != self._put.value:
                    raise Lost
                try:
                    check = Check(self.key, entry.version)
                    self.version = await self._store.commit(Commit((self._put,), (), (check,)))
                except LeaseLost as error:
                    raise Lost from error
                except Conflict:
                    continue
                self.in_doubt = False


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
