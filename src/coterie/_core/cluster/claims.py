"""Claims: entries in the Store that record which node owns a piece of work, such as a call or a partition.

The version of the entry is the fence. Every commit by the owner checks that version, so a node that has been
replaced cannot write, however long it was frozen.

A commit that got no response may still be applied at any later time. `Claim.settle` rewrites the entry, so
that the Store rejects any commit that is still in flight.
"""

import asyncio
from collections.abc import Callable

from msgspec.structs import replace

from ..errors import Conflict, LeaseLost
from ..ports.store import Check, Commit, Fence, Put, Store, version_of


class Lost(Exception):
    """This node no longer owns the work: it has another owner now, or no owner."""


class Claim:
    """Ownership of a piece of work, which lasts while the entry written by `put` is at `version`.

    Each owner must write a different value to the entry. `random` is a source of jitter for the backoff
    during an outage.
    """

    fences: tuple[Fence, ...] = ()

    def __init__(self, store: Store, put: Put, version: int, random: Callable[[], float]) -> None:
        self.key: str = put.key
        self.version: int = version
        self.in_doubt: bool = False
        """Whether a commit under this version got no response, and so may still be applied."""
        self.ended: bool = False
        """Whether this node has given up the work."""
        self._store = store
        self._put = put
        self._random = random
        self._renewing = asyncio.Lock()

    @property
    def checks(self) -> tuple[Check, ...]:
        """The check that only the owner's commits pass."""
        return (Check(self.key, self.version),)

    async def commit(self, commit: Commit) -> int:
        """Apply `commit` at most once, as the owner, and return its revision.

        Raises `Lost` if this node is not the owner, or `Conflict` if one of the commit's own checks fails. An
        earlier commit with an unknown outcome cannot take effect after this one.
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
        """Record that a commit got no response. For callers that use `checks` directly, not `commit`."""
        self.in_doubt = True

    async def settle(self) -> None:
        """Ensure that each failed commit has either been applied or never will be. Call before reading."""
        if self.in_doubt:
            await self.renew()

    async def verify(self) -> None:
        """Raise `Lost` unless this node is the owner."""
        version = self.version
        stored_version = version_of(await self._store.get(self.key))
        # A difference proves nothing if this node has renewed the claim during the read.
        if stored_version != version and self.version == version:
            if not self.in_doubt:
                raise Lost
            await self.renew()  # The last renewal may have succeeded although its response was lost.

    async def renew(self) -> None:
        """Give the entry a new version, so that the Store rejects all commits that are still in flight."""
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
