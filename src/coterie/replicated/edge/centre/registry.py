"""The registry of edges in the centre's Store: the owner of each writer id, and each edge's last status."""

import asyncio
import hmac
from collections import defaultdict
from collections.abc import Set
from contextlib import suppress

import msgspec

from coterie import Principal
from coterie._core.cluster.node_requests import TIMEOUT_S, NodeRequest
from coterie._core.effects.outages import OUTAGES
from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.store import ABSENT
from coterie._core.storage.commits import joined
from coterie._core.storage.contention import Attempts
from coterie._core.storage.table import Table
from coterie.errors import Conflict, PermissionDenied, Unavailable

from ...merged.peers.messenger import digest_of

_MAX_LOOKUPS = 20
_FORGET_AFTER_S = 90 * 86400.0


class EdgeRecord(msgspec.Struct):
    """The status of an edge's latest connection. Bytes sent and received are from the edge's viewpoint."""

    name: str
    principal: str
    node: str
    sync: list[str]
    seen_at: float
    """When the edge last sent a request, in seconds since 1970."""
    bytes_sent: int
    bytes_received: int
    problem: str
    connected: bool
    expires: float | None = None
    """When the edge's API key or client certificate expires, in seconds since 1970."""


class _Owner(msgspec.Struct, frozen=True, array_like=True):
    identity: tuple[str, ...]
    token: bytes = b""


def _identity(who: Principal | None) -> tuple[str, ...]:
    return () if who is None else who.identity


EDGES = NodeRequest[None, list[EdgeRecord]]("edges")
"""The request that asks a node for its connected edges."""


class EdgeRegistry:
    """Stores which principal owns each writer id, and each edge's status. `who=None` means the app itself."""

    def __init__(self, runtime: Runtime) -> None:
        self._ports = runtime.ports
        self._store = runtime.ports.store
        prefix = f"{runtime.app.name}/edge/"
        self._claims = Table(self._store, f"{prefix}writer/", _Owner, "the owner of an edge's writer")
        self._seen = Table(self._store, f"{prefix}seen/", EdgeRecord, "an edge")
        self._counts = Table(self._store, f"{prefix}count/", int, "a principal's edges")
        self._owners: dict[int, tuple[str, ...]] = {}
        self._unowned: set[int] = set()  # Their data was imported from another cluster.
        self._writers = defaultdict[tuple[str, ...], set[int]](set)

    def owner(self, writer: int) -> tuple[str, ...] | None:
        """Return the identity that a writer belongs to, if this node has looked it up."""
        return self._owners.get(writer)

    async def writers_of(self, who: Principal, among: Set[int]) -> set[int]:
        """Return the known writer ids of `who`, after looking up the owners of the ids in `among`."""
        unknown = sorted(among - self._owners.keys() - self._unowned)
        prefixes = [str(writer) for writer in unknown]
        if len(prefixes) > _MAX_LOOKUPS:
            prefixes = [""]  # Scan all claims instead.
        for start in prefixes:
            for writer, owner in (await self._claims.all(start)).items():
                self._learn(int(writer), owner)
        self._unowned.update(each for each in unknown if each not in self._owners)
        return self._writers[who.identity]

    def _learn(self, writer: int, owner: _Owner) -> None:
        identity = self._owners[writer] = owner.identity
        self._writers[identity].add(writer)

    async def _create[T](self, table: Table[T], key: str, value: T, who: Principal | None, limit: int) -> T:
        """Write `key` unless it exists, count it towards the `limit` of `who`, and return its value."""
        counter = str(digest_of(_identity(who)))
        async for _ in Attempts(self._ports.entropy):
            row = await table.get(key)
            if row is not None:
                return row.value
            commit = table.put(key, value, expect=ABSENT)
            if who is not None:
                _, count, version = await self._counts.get(counter) or (counter, 0, ABSENT)
                if count >= limit:
                    hint = "raise [edges] max_edge_writers in the centre; the edge keeps its changes"
                    raise PermissionDenied(f"{who} has reached its limit of {limit:,} writers", hint=hint)
                commit = joined(commit, self._counts.put(counter, count + 1, expect=version))
            with suppress(Conflict):
                await self._store.commit(commit)
                return value
        raise Unavailable(f"too many edges of {who} are registering at once")

    async def claim(self, writer: int, who: Principal | None, limit: int) -> None:
        """Register `who` as the permanent owner of a writer id. Raises `PermissionDenied` if it is taken."""
        if writer not in self._owners:
            stored = await self._create(self._claims, str(writer), _Owner(_identity(who)), who, limit)
            self._learn(writer, stored)
        if who is not None and self._owners[writer] != who.identity:
            raise PermissionDenied(
                f"{who} may not upload the changes of another principal",
                hint="when you replace the credential of an edge, keep its name",
            )

    async def swap_token(self, writer: int, who: Principal | None, old: bytes, new: bytes) -> bool:
        """Compare and swap the resume token of a writer id, so only one clone of a disk can resume it."""
        row = await self._claims.get(str(writer))
        if (
            row is not None
            and row.value.identity == _identity(who)
            and hmac.compare_digest(row.value.token, old)
        ):
            with suppress(Conflict):
                await self._store.commit(
                    self._claims.put(row.key, _Owner(_identity(who), new), expect=row.version)
                )
                return True
        return False

    async def remember(self, record: EdgeRecord, who: Principal | None, limit: int) -> None:
        """Store an edge's status, so that operators can see it while the edge is disconnected."""
        key = str(digest_of((record.principal, record.name)))
        value = msgspec.structs.replace(record, connected=False)
        if await self._create(self._seen, key, value, who, limit) != value:
            await self._store.commit(msgspec.structs.replace(self._seen.put(key, value), relaxed=True))

    async def records(self) -> list[EdgeRecord]:
        """Return all edges that were seen in the last 90 days."""
        return list((await self._seen.all()).values())

    async def sweep(self) -> None:
        """Delete the records of edges that have been away for 90 days. They can still return."""
        for key, record in (await self._seen.all()).items():
            if record.seen_at < self._ports.clock.time() - _FORGET_AFTER_S:
                await self._store.commit(self._seen.delete(key))


async def known_edges(runtime: Runtime) -> list[EdgeRecord]:
    """Return the latest record of each edge, from the nodes and, if it answers, from the Store."""

    async def stored() -> list[EdgeRecord]:
        try:
            async with asyncio.timeout(TIMEOUT_S.get()):
                return await EdgeRegistry(runtime).records()
        except (*OUTAGES, TimeoutError):
            return []

    records, answers = await asyncio.gather(stored(), EDGES.ask_all(runtime, None))
    for connected in answers.answered.values():
        records += connected
    latest = {(each.name, each.principal): each for each in sorted(records, key=lambda each: each.seen_at)}
    return [latest[key] for key in sorted(latest)]
