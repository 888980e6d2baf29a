"""`Claim`: an entry of the Store that says which node owns some work: a call or a partition.

The version of the entry is the fence. Every commit of the owner checks it, so a node that was replaced cannot
write, however long it has been frozen.

A commit without an answer may land at any later time. `settle` rewrites the entry, so that the Store refuses
whatever is under way.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from msgspec.structs import replace

from ..errors import Conflict, LeaseLost
from ..ports.store import Check, Commit, Fence, Put, Store, version_of

__all__ = ["Claim", "Lost"]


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
