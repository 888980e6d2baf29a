"""The client side of the simulated engine: its Store, Log and Rows ports."""

import asyncio
from collections import deque
from collections.abc import Sequence

from coterie._core.engines.memory.log import MemoryLog
from coterie._core.engines.memory.store import MemoryStore
from coterie._core.ports.guarantees import Consistency, Durability, SharingScope
from coterie._core.ports.log import Bounds, LogGuarantees, Record, Segment
from coterie._core.ports.rows import Row
from coterie._core.ports.store import (
    ChangeBatch,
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
from coterie.errors import Outcome, Unavailable

from ..network.stack import Stack
from .connection import EngineConnection
from .server import StandInServer

_PROBE_S = 2.0
"""After this long without a change, a watch checks that its subscription at the engine is still alive."""
_WAIT_S = 1.0
"""The duration of one long poll for new Log records."""


class StandIn(StandInServer):
    """An engine of a simulated cluster. Each host that uses it calls `open`."""

    def open(self) -> StandInClient:
        """Return a client for the host whose code calls this."""
        return StandInClient(self, self.world.loop.environment.stack)


class StandInClient:
    """One host's client of the simulated engine, which implements `Engine`."""

    name = "simulated"

    def __init__(self, server: StandInServer, source: Stack) -> None:
        self.store: StandInStore = StandInStore(EngineConnection(server, source))
        self.log: StandInLog = StandInLog(EngineConnection(server, source))
        self.rows: StandInRows = StandInRows(EngineConnection(server, source))

    def statistics(self) -> dict[str, int | float | str]:
        return {"watches": self.store.watches}

    async def close(self) -> None:
        await self.store.close()
        await self.log.close()
        await self.rows.close()


class StandInStore:
    """A `Store` that calls the simulated engine over the simulated network."""

    def __init__(self, connection: EngineConnection) -> None:
        self._connection = connection
        self._server = connection.server
        self._inner: MemoryStore = connection.server.memory.store
        self._open: dict[StandInWatch, None] = {}
        weak = self._server.weak
        self.guarantees: StoreGuarantees = StoreGuarantees(
            engine="simulated",
            consistency=Consistency.LINEARIZABLE,
            durability=Durability.MACHINE_LOSS,
            scope=SharingScope.NETWORK,
            min_lease_s=0.3,
            # A weak engine claims to be strong, as its users believe: the point is to see what follows.
            notes=tuple(f"weak: {each}" for each in sorted(weak)),
        )

    @property
    def watches(self) -> int:
        return len(self._open)

    async def get(self, key: str) -> Entry | None:
        validate_key(key, self.guarantees.max_key_bytes)
        return await self._connection.call(lambda: self._server.get(key))

    async def scan(self, prefix: str, *, after: str = "", limit: int = 1000) -> Page:
        validate_scan(prefix, after, limit)
        return await self._connection.call(lambda: self._inner.scan(prefix, after=after, limit=limit))

    async def commit(self, commit: Commit) -> int:
        validate_commit(commit, self.guarantees)
        return await self._connection.call(lambda: self._server.commit(commit), writes=True)

    async def grant(self, ttl_s: float) -> int:
        validate_ttl(ttl_s, self.guarantees)
        return await self._connection.call(lambda: self._server.grant(ttl_s), writes=True)

    async def renew(self, lease: int) -> None:
        await self._connection.call(lambda: self._inner.renew(lease), writes=True)

    async def revoke(self, lease: int) -> None:
        await self._connection.call(lambda: self._inner.revoke(lease), writes=True)

    def watch(self, prefix: str) -> Watch:
        validate_prefix(prefix)
        watch = StandInWatch(self._connection, self._inner, prefix, self._open)
        self._open[watch] = None
        return watch

    async def close(self) -> None:
        for watch in list(self._open):
            watch.fail(Unavailable("the store is closed", outcome=Outcome.NOT_APPLIED))
        self._open.clear()
        self._connection.close()


class StandInWatch(Watch):
    """A `Watch` of the simulated engine. Batches of changes arrive in order over the simulated network."""

    def __init__(
        self, connection: EngineConnection, store: MemoryStore, prefix: str, known: dict[StandInWatch, None]
    ) -> None:
        self._connection = connection
        self._store = store
        self._prefix = prefix
        self._known = known
        self._batches: deque[ChangeBatch] = deque()
        self._changed = asyncio.Event()
        self._error: BaseException | None = None
        self._closed = False
        self._task: asyncio.Task[None] | None = None
        """The task in the engine's process that sends changes to this watch."""

    async def __anext__(self) -> ChangeBatch:
        if self._task is None and not self._closed and self._error is None:
            await self._connection.call(self._subscribe)
        while not self._closed:
            if self._batches:
                return self._batches.popleft()
            if self._error is not None:
                raise self._error
            self._changed.clear()
            try:
                async with asyncio.timeout(_PROBE_S):
                    await self._changed.wait()
            except TimeoutError:
                await self._probe()
        raise StopAsyncIteration

    async def _subscribe(self) -> None:
        if self._task is None:
            self._task = self._connection.server.world.loop.create_task(self._feed())

    async def _feed(self) -> None:
        """Send every batch to the client; runs at the engine."""
        server = self._connection.server
        async with self._store.watch(self._prefix) as batches:
            async for batch in batches:
                self._connection.answers.send(lambda batch=batch: self._arrive(batch), self._wanted)  # type: ignore[misc]
                while len(self._batches) > 1000 and self._wanted():  # noqa: ASYNC110
                    await asyncio.sleep(server.timeout_s)  # The client is slow, or paused.

    def _wanted(self) -> bool:
        return not self._closed and self._error is None

    def _arrive(self, batch: ChangeBatch) -> None:
        self._batches.append(batch)
        self._changed.set()

    async def _probe(self) -> None:
        """Fail with `Unavailable` unless the engine responds and still sends changes to this watch."""
        process = self._connection.server.process
        alive = await self._connection.call(self._is_fed)
        if not alive or process is not self._connection.server.process:
            self.fail(Unavailable("the watch was lost", outcome=Outcome.NOT_APPLIED))

    async def _is_fed(self) -> bool:
        scope = getattr(self._task, "scope", None)
        return self._task is not None and not self._task.done() and scope is self._connection.server.scope

    def fail(self, error: BaseException) -> None:
        """Make the watch raise `error` once the batches already received have been consumed."""
        if self._error is None:
            self._error = error
            self._changed.set()

    async def aclose(self) -> None:
        self._closed = True
        self._known.pop(self, None)
        self._changed.set()
        task = self._task
        if task is not None and not task.done():
            self._connection.requests.send(task.cancel, lambda: True)


class StandInLog:
    """A `Log` that calls the simulated engine over the simulated network."""

    def __init__(self, connection: EngineConnection) -> None:
        self._connection = connection
        self._inner: MemoryLog = connection.server.memory.log
        self.guarantees: LogGuarantees = LogGuarantees(
            engine="simulated", durability=Durability.MACHINE_LOSS, scope=SharingScope.NETWORK
        )

    async def create(self, topic: str, partitions: int) -> None:
        await self._connection.call(lambda: self._inner.create(topic, partitions), writes=True)

    async def topics(self) -> dict[str, int]:
        return await self._connection.call(self._inner.topics)

    async def append(self, topic: str, partition: int, records: Sequence[Record]) -> int:
        return await self._connection.call(lambda: self._inner.append(topic, partition, records), writes=True)

    async def read(self, topic: str, partition: int, offset: int, *, limit: int = 1000) -> Segment:
        return await self._connection.call(lambda: self._inner.read(topic, partition, offset, limit=limit))

    async def wait(self, topic: str, partition: int, offset: int) -> None:
        async def poll() -> bool:
            try:
                async with asyncio.timeout(_WAIT_S):
                    await self._inner.wait(topic, partition, offset)
            except TimeoutError:
                return False
            return True

        while not await self._connection.call(poll):
            pass

    async def bounds(self, topic: str, partition: int) -> Bounds:
        return await self._connection.call(lambda: self._inner.bounds(topic, partition))

    async def trim(self, topic: str, partition: int, before: int) -> None:
        await self._connection.call(lambda: self._inner.trim(topic, partition, before), writes=True)

    async def delete(self, topic: str) -> None:
        await self._connection.call(lambda: self._inner.delete(topic), writes=True)

    async def close(self) -> None:
        self._connection.close()


class StandInRows:
    """A `Rows` port that calls the simulated engine over the simulated network."""

    place = "simulated rows"

    def __init__(self, connection: EngineConnection) -> None:
        self._connection = connection
        self._inner = connection.server.rows

    async def read(self, key: str, *, quorum: bool) -> list[Row]:
        return await self._connection.call(lambda: self._inner.read(key, quorum=quorum))

    async def write(self, key: str, added: Sequence[Row], removed: Sequence[Row], *, quorum: bool) -> None:
        await self._connection.call(
            lambda: self._inner.write(key, added, removed, quorum=quorum), writes=True
        )

    async def close(self) -> None:
        self._connection.close()
