"""What the centre's Store knows of edges: who owns each writer, and when each edge was last seen."""

from __future__ import annotations

import hmac
from collections import defaultdict
from collections.abc import Set
from contextlib import suppress

import msgspec

from ..errors import Conflict, PermissionDenied, Unavailable
from ..kernel import Attempts, Runtime
from ..kernel.questions import Question
from ..kernel.reading import read_all
from ..ports.codec import record_decoder
from ..ports.context import Principal
from ..ports.store import ABSENT, Check, Commit, Put, version_of
from ..state.merged.roster import digest_of

__all__ = ["EDGES", "EdgeRecord", "Registry"]

_MAX_LOOKUPS = 20
_FORGET_AFTER_S = 90 * 86400.0


class EdgeRecord(msgspec.Struct):
    """An edge and its latest connection. Bytes are those of that connection, as the edge counts them."""

    name: str
    principal: str
    node: str
    sync: list[str]
    seen_at: float
    """When it last sent a request, in seconds since 1970."""
    bytes_sent: int
    bytes_received: int
    problem: str
    connected: bool
    expires: float | None = None
    """When its API key or client certificate expires, in seconds since 1970."""


class _Owner(msgspec.Struct, frozen=True, array_like=True):
    identity: tuple[str, ...]
    token: bytes = b""


_encode = msgspec.msgpack.encode
_read_owner = record_decoder(_Owner, "the owner of an edge's writer")
_read_record = record_decoder(EdgeRecord, "the record of an edge")


def _identity(who: Principal | None) -> tuple[str, ...]:
    return () if who is None else who.identity


EDGES = Question[None, list[EdgeRecord]]("edges")
"""Which edges are connected to a node."""


class Registry:
    """A principal of None is the app itself."""

    def __init__(self, runtime: Runtime) -> None:
        self._ports, self._store = runtime.ports, runtime.ports.store
        self._prefix = f"{runtime.app.name}/edge/"
        self._owners: dict[int, tuple[str, ...]] = {}
        self._unowned: set[int] = set()  # Their data was imported from another cluster.
        self._writers = defaultdict[tuple[str, ...], set[int]](set)

    def owner(self, writer: int) -> tuple[str, ...] | None:
        """Return the identity that a writer belongs to, if this node has looked it up."""
        return self._owners.get(writer)

    async def writers_of(self, who: Principal, among: Set[int]) -> set[int]:
        """Return the writers of `who`, including all that are `among` the given ones."""
        prefix = f"{self._prefix}writer/"
        unknown = sorted(among - self._owners.keys() - self._unowned)
        for start in [""] if len(unknown) > _MAX_LOOKUPS else map(str, unknown):
            for entry in await read_all(self._store, prefix + start):
                self._learn(int(entry.key.removeprefix(prefix)), entry.value)
        self._unowned.update(each for each in unknown if each not in self._owners)
        return self._writers[who.identity]

    def _learn(self, writer: int, stored: bytes) -> None:
        identity = self._owners[writer] = _read_owner(stored).identity
        self._writers[identity].add(writer)

    async def _create(self, key: str, value: bytes, who: Principal | None, limit: int) -> bytes:
        """Write `key` unless it exists, count it towards the `limit` of `who`, and return its value."""
        counter = f"{self._prefix}count/{digest_of(_identity(who))}"
        async for _ in Attempts(self._ports.entropy):
            if (entry := await self._store.get(key)) is not None:
                return entry.value
            puts, checks = [Put(key, value)], [Check(key, ABSENT)]
            if who is not None:
                entry = await self._store.get(counter)
                if (count := int(entry.value) if entry else 0) >= limit:
                    hint = "raise [gateway] max_edge_writers in the centre; the edge keeps its changes"
                    raise PermissionDenied(f"{who} has used up its {limit:,} writers", hint=hint)
                puts.append(Put(counter, b"%d" % (count + 1)))
                checks.append(Check(counter, version_of(entry)))
            with suppress(Conflict):
                await self._store.commit(Commit(tuple(puts), (), tuple(checks)))
                return value
        raise Unavailable(f"too many edges of {who} are registering at once")

    async def claim(self, writer: int, who: Principal | None, limit: int) -> None:
        """Give a new writer to `who` for good. Raises `PermissionDenied` if it is somebody else's."""
        if writer not in self._owners:
            stored = await self._create(
                f"{self._prefix}writer/{writer}", _encode(_Owner(_identity(who))), who, limit
            )
            self._learn(writer, stored)
        if who is not None and self._owners[writer] != who.identity:
            raise PermissionDenied(
                f"{who} may not upload the changes of another principal",
                hint="when you replace the credential of an edge, keep its name",
            )

    async def swap_token(self, writer: int, who: Principal | None, old: bytes, new: bytes) -> bool:
        """Replace the token of a writer if it is `old`. Of several copies of a disk, only one succeeds."""
        if (entry := await self._store.get(f"{self._prefix}writer/{writer}")) is not None:
            owner = _read_owner(entry.value)
            if owner.identity == _identity(who) and hmac.compare_digest(owner.token, old):
                put = Put(entry.key, _encode(_Owner(owner.identity, new)))
                with suppress(Conflict):
                    await self._store.commit(Commit((put,), (), (Check(entry.key, entry.version),)))
                    return True
        return False

    async def remember(self, record: EdgeRecord, who: Principal | None, limit: int) -> None:
        """Store what operators see of an edge while it is away."""
        key = f"{self._prefix}seen/{digest_of((record.principal, record.name))}"
        value = _encode(msgspec.structs.replace(record, connected=False))
        if await self._create(key, value, who, limit) != value:
            await self._store.commit(Commit((Put(key, value),), relaxed=True))

    async def records(self) -> list[EdgeRecord]:
        """Return all edges that were seen in the last 90 days."""
        return [_read_record(entry.value) for entry in await read_all(self._store, f"{self._prefix}seen/")]

    async def sweep(self) -> None:
        """Delete the records of edges that have been away for 90 days. They can still return."""
        for entry in await read_all(self._store, f"{self._prefix}seen/"):
            if _read_record(entry.value).seen_at < self._ports.clock.time() - _FORGET_AFTER_S:
                await self._store.commit(Commit((), (entry.key,)))
