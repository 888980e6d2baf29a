"""A base class for `Store` implementations that validates each call before it reaches the database."""

import asyncio
import math
from abc import ABC, abstractmethod

from ...errors import Outcome, Unavailable
from ...ports.store import (
    Commit,
    Entry,
    Page,
    StoreGuarantees,
    Watch,
    validate_commit,
    validate_key,
    validate_prefix,
    validate_scan,
    validate_ttl,
)
from .commits import is_lease, lease_lost, validate_numbers


class BaseStore(ABC):
    """Base class for a `Store` that rejects invalid arguments, and rejects all calls once closed.

    Each valid call goes to the abstract method of the same name with a leading underscore. Those methods only
    receive lease ids that `grant` could have returned.
    """

    def __init__(self, guarantees: StoreGuarantees) -> None:
        self.guarantees: StoreGuarantees = guarantees
        self._closed = False
        self._failure = ""
        self._failed_at = -math.inf

    def check(self) -> None:
        """Raise `Unavailable` if the store is closed."""
        if self._closed:
            raise Unavailable("the store is closed", outcome=Outcome.NOT_APPLIED)

    async def get(self, key: str) -> Entry | None:
        validate_key(key, self.guarantees.max_key_bytes)
        self.check()
        return await self._get(key)

    async def scan(self, prefix: str, *, after: str = "", limit: int = 1000) -> Page:
        validate_scan(prefix, after, limit)
        self.check()
        return await self._scan(prefix, after, limit)

    async def commit(self, commit: Commit) -> int:
        validate_commit(commit, self.guarantees)
        validate_numbers(commit)  # An integer that the database cannot store would fail a whole batch.
        self.check()
        try:
            return await self._commit(commit)
        except Unavailable as error:
            self._failure = error.message
            self._failed_at = asyncio.get_running_loop().time()
            raise

    def failure(self, within_s: float) -> str:
        """See `RemembersFailure`."""
        if asyncio.get_running_loop().time() - self._failed_at < within_s:
            return self._failure
        return ""

    async def grant(self, ttl_s: float) -> int:
        validate_ttl(ttl_s, self.guarantees)
        self.check()
        return await self._grant(ttl_s)

    async def renew(self, lease: int) -> None:
        self.check()
        if not is_lease(lease):
            raise lease_lost(lease)
        await self._renew(lease)

    async def revoke(self, lease: int) -> None:
        self.check()
        if is_lease(lease):
            await self._revoke(lease)

    def watch(self, prefix: str) -> Watch:
        validate_prefix(prefix)
        return self._watch(prefix)

    @abstractmethod
    async def _get(self, key: str) -> Entry | None: ...

    @abstractmethod
    async def _scan(self, prefix: str, after: str, limit: int) -> Page: ...

    @abstractmethod
    async def _commit(self, commit: Commit) -> int: ...

    @abstractmethod
    async def _grant(self, ttl_s: float) -> int: ...

    @abstractmethod
    async def _renew(self, lease: int) -> None: ...

    @abstractmethod
    async def _revoke(self, lease: int) -> None: ...

    @abstractmethod
    def _watch(self, prefix: str) -> Watch: ...
