"""Stores that break their contract, to show that a test would notice. They wrap the port of any engine."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from coterie.ports.store import Commit, Store


class WrappedStore:
    """Passes everything on to `inner`. A subclass overrides what it does otherwise."""

    def __init__(self, inner: Store) -> None:
        self.inner = inner

    def __getattr__(self, name: str) -> Any:
        return getattr(self.inner, name)


class IgnoresChecks(WrappedStore):
    """Applies each commit that writes under `prefix`, whatever its checks and fences say."""

    def __init__(self, inner: Store, prefix: str = "") -> None:
        super().__init__(inner)
        self._prefix = prefix

    async def commit(self, commit: Commit) -> int:
        written = (*(put.key for put in commit.puts), *commit.deletes)
        if any(key.startswith(self._prefix) for key in written):
            commit = replace(commit, checks=(), fences=(), ranges=())
        return await self.inner.commit(commit)
