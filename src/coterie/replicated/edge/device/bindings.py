"""Map operations on an edge: eventual maps use the local copy, and strong maps call the centre."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import closing
from typing import Any, NoReturn, Self, TypeForm

from coterie._core.kernel.operations import Operations
from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.store import Commit, Entry, Page, StoreGuarantees, validate_commit, validate_key
from coterie.errors import (
    CoterieError,
    InvalidArgument,
    Outcome,
    TooLarge,
    Unavailable,
    Unsupported,
)

from ...crdt import CrdtEntries, Delta, Dot
from ...merged.access.local import LocalFeed, Row, Written, engine_timeout_s, scan
from ...merged.access.maps import MergedMap
from ...merged.skew import CheckedClock
from ...merged.state.changes import Mutator
from ...merged.state.durable import Durable
from ..shared.protocol import (
    ENTRY_BYTES,
    MAX_UPDATE_ENTRIES,
    Read,
    Request,
    Scan,
    StrongWrite,
)
from ..shared.subscriptions import check_syncable
from .client import Edge
from .disk import EdgeDisk

_MAX_UPDATE_BYTES = 512 * 1024
"""The maximum size of one update on an edge, chosen so that an upload fits into one Log record."""


def centre_only(what: str) -> Unsupported:
    """Return the error for using a feature on an edge that needs the centre's engine, such as a lock."""
    return Unsupported(
        f"an edge node cannot use {what}",
        hint="do this in the centre; code on an edge can call a service or write to an eventual map instead",
    )


class CentreOnly:
    """A base for partial implementations on an edge: every undefined attribute raises `Unsupported`."""

    def __init__(self, what: str) -> None:
        self._what = what

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("__"):
            raise AttributeError(name)
        raise centre_only(self._what)


class EdgeAccess:
    """Runs eventual-map operations on an edge's local copy. `fresh` and `durable` sync with the centre."""

    has_outbox = False

    def __init__(self, runtime: Runtime, disk: EdgeDisk, edge: Edge) -> None:
        self.operations: Operations = runtime.operations
        self.clock: CheckedClock = disk.clock
        self._disk = disk
        self._edge = edge

    def after(self, needs: object) -> Self:
        """Ignore causal dependencies. The operation fails later, because edges do not sync causal maps."""
        return self

    def _log(self, mapping: MergedMap[Any], stored: str) -> Durable:
        key = stored.partition("/")[2]
        prefixes = self._edge.prefixes.get(mapping.name, ())
        if not key.startswith(prefixes):  # An empty value would be a wrong answer.
            check_syncable(mapping)
            part = f"{key!r} of" if key else "all of"
            raise InvalidArgument(
                f"this edge does not sync {part} the map {mapping.name!r}",
                hint=f"its prefixes are: {', '.join(prefixes) or 'none'}; add one with --sync",
            )
        return self._disk.copies[mapping.name].log

    async def _sync(self, outcome: Outcome) -> None:
        try:
            await self._edge.sync(timeout_s=engine_timeout_s())
        except CoterieError as error:
            raise type(error)(error.message, hint=error.hint, outcome=outcome) from None

    async def read(self, mapping: MergedMap[Any], key: str, *, fresh: bool) -> CrdtEntries:
        log = self._log(mapping, key)
        if fresh:
            await self._sync(Outcome.NOT_APPLIED)
        return log.view.get(key)

    async def write(self, mapping: MergedMap[Any], key: str, mutate: Mutator, *, durable: bool) -> Written:
        def bounded(entries: CrdtEntries, dot: Dot) -> tuple[Delta | None, CrdtEntries]:
            delta, entries = mutate(entries, dot)
            if delta is None:
                return None, entries
            added = [change for change in delta.changes if change[2] is not None]
            size = sum(
                (len(path) + ENTRY_BYTES) * (1 + len(old)) + len(new or b"") for path, old, new in added
            )
            if size > _MAX_UPDATE_BYTES or sum(len(old) or 1 for _, old, _ in added) > MAX_UPDATE_ENTRIES:
                raise TooLarge(
                    f"an update of {key!r} is too large to upload", hint="split it into several updates"
                )
            return delta, entries

        await self.read(mapping, key, fresh=durable)
        if self._disk.stopping:
            raise Unavailable("the edge is shutting down", outcome=Outcome.NOT_APPLIED)
        written = await self._log(mapping, key).write(key, bounded)
        if durable:
            await self._sync(Outcome.UNKNOWN)
        return written

    async def scan(self, mapping: MergedMap[Any], prefix: str, *, fresh: bool) -> AsyncGenerator[Row]:
        await self.read(mapping, prefix, fresh=fresh)
        async for row in scan(self._log(mapping, prefix), prefix):
            yield row

    async def watch(self, mapping: MergedMap[Any], prefix: str) -> AsyncGenerator[Row | None]:
        with closing(LocalFeed(self._log(mapping, prefix), prefix)) as feed:
            async for row in self.scan(mapping, prefix, fresh=False):
                yield row
            yield None
            while (rows := await feed.poll()) is not None:
                for row in rows:
                    yield row


class CentreStore(CentreOnly):
    """A partial `Store` that forwards a strong map's single-key operations and scans to the centre."""

    def __init__(self, runtime: Runtime, edge: Edge, name: str) -> None:
        super().__init__(f"watches or caches of the strong map {name!r}")
        self.guarantees: StoreGuarantees = runtime.ports.store.guarantees
        self.prefix: str = f"{runtime.app.name}/map/{name}/"
        self._edge = edge
        self._name = name

    async def _ask[T](self, request: Request, tp: TypeForm[T]) -> T:
        wait_s = engine_timeout_s()
        try:
            async with asyncio.timeout(wait_s):
                return await self._edge._current_connection().ask(request, tp)
        except TimeoutError:
            outcome = Outcome.UNKNOWN if isinstance(request, StrongWrite) else Outcome.NOT_APPLIED
            raise Unavailable(f"the centre did not respond within {wait_s:.3g} s", outcome=outcome) from None

    async def get(self, key: str) -> Entry | None:
        validate_key(key, self.guarantees.max_key_bytes)
        return await self._ask(Read(self._name, key.removeprefix(self.prefix)), Entry | None)

    async def scan(self, prefix: str, *, after: str = "", limit: int = 1000) -> Page:
        validate_key(prefix, self.guarantees.max_key_bytes)
        return await self._ask(Scan(self._name, prefix.removeprefix(self.prefix), after, limit), Page)

    async def commit(self, commit: Commit) -> int:
        validate_commit(commit, self.guarantees)
        key, *others = {
            *commit.deletes,
            *(put.key for put in commit.puts),
            *(each.key for each in commit.checks),
        }
        if others or commit.fences or not (commit.puts or commit.deletes):
            raise Unsupported(
                f"an edge node can change only one key of the strong map {self._name!r} at a time",
                hint="an edge cannot use fences, or write within idempotent methods",
            )
        value = commit.puts[0].value if commit.puts else None
        expect = commit.checks[0].version if commit.checks else None
        return await self._ask(StrongWrite(self._name, key.removeprefix(self.prefix), value, expect), int)
