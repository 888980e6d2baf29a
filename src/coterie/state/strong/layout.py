"""Where maps lie in the Store, and `Layout`, which fences off processes that do not know of an index yet.

One key, `{app}/layout`, holds the tags of all maps. A process may trust its copy for the length of a lease
(Gray and Cheriton, "Leases", 1989). Whoever adds a tag waits that long before relying on it.

* A commit checks the version of that key, which also renews the lease.
* Writes of a single key skip the check, because engines have a fast path for them. If such a write ends
  after the lease, the process reads the layout again before it reports the result.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Coroutine, Set
from contextlib import suppress
from typing import Any, Protocol, TypeAlias

import msgspec
from msgspec.structs import replace

from ...errors import Conflict, Fenced, InvalidConfiguration, Outcome, Unavailable
from ...kernel import Attempts
from ...ports import Clock, Entropy
from ...ports.codec import record_decoder
from ...ports.guarantees import Scope
from ...ports.store import (
    ABSENT,
    Check,
    Commit,
    Entry,
    Page,
    Put,
    Store,
    StoreGuarantees,
    Watch,
    version_of,
)
from .fencing import unapplied

__all__ = [
    "CODE",
    "INDEX",
    "UNIQUE",
    "Amender",
    "Layout",
    "Tags",
    "backfills_prefix",
    "declarations_prefix",
    "derived_prefix",
    "entries_prefix",
    "maps_prefix",
    "other_consistency",
]

Tags: TypeAlias = dict[str, list[str]]

INDEX = "index:"
"""Starts the tag of an index. Its id follows."""
UNIQUE = ":unique"
"""A unique index has a second tag with this suffix. `Member.indexes` lists it twice in the same way."""
CODE = ":code:"
"""`Member.indexes` also lists each index with this suffix and the fingerprint of its function."""
LEASE_S = {Scope.PROCESS: 0.1, Scope.MACHINE: 0.25, Scope.NETWORK: 1.0}
"""All processes must agree on these."""
_DRIFT = 1.1

_read_tags: Callable[[bytes], Tags] = record_decoder(Tags, "the layout of the maps")


def declarations_prefix(app: str) -> str:
    """Return what the keys begin with that say how each eventual or causal map is declared."""
    return f"{app}/copied/"


def other_consistency(name: str, ours: str, theirs: str) -> InvalidConfiguration:
    """Return the error for a map that would look empty, since its data is kept in another way."""
    return InvalidConfiguration(
        f"the map {name!r} is {ours} here, but its data is {theirs}",
        hint="restore the declaration and --rows, or use a new name and copy the values",
    )


def maps_prefix(app: str) -> str:
    """Return what the keys of all entries of an app's strong maps begin with."""
    return f"{app}/map/"


def entries_prefix(app: str, name: str) -> str:
    """Return what the keys of the entries of one map begin with."""
    return f"{maps_prefix(app)}{name}/"


def derived_prefix(app: str, name: str) -> str:
    """Return what the keys of the timers and index records of a map begin with."""
    return f"{app}/derived/{name}/"


def backfills_prefix(app: str) -> str:
    """Return where the progress of each backfill is stored, under the path of its index."""
    return f"{app}/index/"


class Amender(Protocol):
    """Adapts the commits of a process to the tags of their maps."""

    async def amend(self, commit: Commit, tags: Tags, max_keys: int) -> Commit:
        """Return what to send for one attempt of `commit`, or raise. Not called while there are no tags."""
        ...

    async def repairs(self, commit: Commit, tags: Tags) -> tuple[Put, ...]:
        """Return what to write after a `commit` that may have been applied after the tags changed."""
        ...


class Layout:
    """The Store that maps use, in front of `store`."""

    def __init__(self, app: str, store: Store, clock: Clock, entropy: Entropy, amender: Amender) -> None:
        self._store = store
        self._amender = amender
        self.tags: Tags = {}
        """By map, as this process last read them."""
        self.unchanged: Check = Check(f"{app}/layout", ABSENT)
        limits = store.guarantees
        self._room = limits.max_commit_keys
        """Commits with fewer keys than this can check the layout."""
        self.guarantees: StoreGuarantees = replace(limits, max_commit_keys=limits.max_commit_keys - 1)
        self.grant: Callable[[float], Coroutine[Any, Any, int]] = self._store.grant
        self.renew: Callable[[int], Coroutine[Any, Any, None]] = self._store.renew
        self.revoke: Callable[[int], Coroutine[Any, Any, None]] = self._store.revoke
        self._lease_s = LEASE_S[self.guarantees.scope]
        self._now = clock.boottime
        self._renew_at = self._expires_at = -math.inf
        self._entropy = entropy

    async def refresh(self) -> Check:
        """Read the tags, and return a check of the version that was read."""
        began = self._now()
        entry = await self._store.get(self.unchanged.key)
        found = Check(self.unchanged.key, version_of(entry))
        if began + self._lease_s >= self._expires_at or found.version > self.unchanged.version:
            if found != self.unchanged:
                self.tags, self.unchanged = _read_tags(entry.value) if entry else {}, found
            self._extend(began)
        return found

    def _extend(self, began: float) -> None:
        self._expires_at = max(self._expires_at, began + self._lease_s)
        self._renew_at = self._expires_at - self._lease_s / 2

    async def announce(self, name: str, tags: Set[str]) -> None:
        """Tag a map, and wait until no write that ignores the tags can be acknowledged any more."""
        await self._change(name, lambda old: old | tags)
        await asyncio.sleep(self._lease_s * _DRIFT)

    async def withdraw(self, name: str, tags: Set[str], *checks: Check) -> None:
        """Remove tags from a map, and wait until all processes know. Raises `Conflict` if `checks` fail."""
        await self._change(name, lambda old: old - tags, *checks)
        await asyncio.sleep(self._lease_s * _DRIFT)
        await self.refresh()

    async def _change(self, name: str, change: Callable[[set[str]], set[str]], *checks: Check) -> None:
        key = self.unchanged.key
        async for _ in Attempts(self._entropy):
            entry = await self._store.get(key)
            old, seen = _read_tags(entry.value) if entry else {}, Check(key, version_of(entry))
            new = old | {name: sorted(change(set(old.get(name, ()))))}
            new = {each: tags for each, tags in new.items() if tags}
            if new == old:
                return
            with suppress(Conflict):
                await self._store.commit(
                    Commit((Put(key, msgspec.msgpack.encode(new)),), (), (seen, *checks))
                )
                return
            await self._store.commit(Commit(checks=checks))
        raise Conflict("the layout of the maps keeps changing", hint="try again")

    async def get(self, key: str) -> Entry | None:
        return await self._store.get(key)

    async def scan(self, prefix: str, *, after: str = "", limit: int = 1000) -> Page:
        return await self._store.scan(prefix, after=after, limit=limit)

    async def commit(self, commit: Commit, attempts: Attempts | None = None) -> int:
        while True:
            if self.tags and self._now() >= self._renew_at:
                await unapplied(self.refresh())  # A tag that was withdrawn must not refuse the commit.
            seen, expires_at, began = self.unchanged, self._expires_at, self._now()
            max_keys = self.guarantees.max_commit_keys
            sent = await self._amender.amend(commit, self.tags, max_keys) if self.tags else commit
            writes = len(sent.puts) + len(sent.deletes)
            if writes < 2 and began < self._renew_at:
                break
            if writes + len(sent.checks) + len(sent.fences) + len(sent.ranges) >= self._room:
                if began < self._renew_at or await unapplied(self.refresh()) == seen:
                    break
                continue
            try:
                revision = await self._store.commit(replace(sent, checks=(*sent.checks, seen)))
            except Conflict as error:
                if isinstance(error, Fenced) or await unapplied(self.refresh()) == seen:
                    return await self._retry(error, commit, sent, attempts)
            else:
                if began >= self._renew_at and seen is self.unchanged:
                    self._extend(began)
                return revision
        try:
            revision = await self._store.commit(sent)
        except Conflict as error:
            return await self._retry(error, commit, sent, attempts)
        if self._now() >= expires_at:
            await self._validate_late(sent, seen)
        return revision

    async def _retry(self, error: Conflict, commit: Commit, sent: Commit, attempts: Attempts | None) -> int:
        """Commit again if only checks that the amender added have failed. Otherwise raise."""
        if error.code != Conflict.code or sent.checks == commit.checks:
            raise error
        await unapplied(self._store.commit(Commit(checks=commit.checks, ranges=commit.ranges)))
        attempts = attempts or Attempts(self._entropy)
        if await anext(attempts, None) is None:
            raise error
        return await self.commit(commit, attempts)

    async def _validate_late(self, commit: Commit, seen: Check) -> None:
        """Raise if the layout may have changed before an unchecked commit was applied."""
        try:
            if await self.refresh() == seen:
                return
            if repairs := await self._amender.repairs(commit, self.tags):
                await self.commit(Commit(repairs))
        except Unavailable as error:
            error.outcome = Outcome.UNKNOWN
            raise
        raise Unavailable(
            "a map was indexed while this write was delayed",
            hint="read the entry to find out whether the write was applied",
            outcome=Outcome.UNKNOWN,
        )

    def watch(self, prefix: str) -> Watch:
        return self._store.watch(prefix)

    async def close(self) -> None:
        """Do nothing. Whoever opened the engine closes it."""
