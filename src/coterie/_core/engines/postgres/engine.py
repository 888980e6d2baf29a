"""Opens and closes the engine for PostgreSQL."""

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial

from ...errors import CorruptData, Outcome, Unavailable
from ...ports.clock import Clock
from ...ports.entropy import Entropy
from ...ports.places import Place
from ...ports.run_table import RunTable
from ...ports.store import StoreGuarantees
from ...ports.usage import ConnectionUsage, Usage
from .config import PostgresConfig
from .database import PostgresDatabase
from .guarantees import DurabilitySettings, guarantees
from .hints import Hints
from .lifeline import SessionLifeline
from .log import PostgresLog
from .place import Fetch, PlaceGuard
from .poller import Poller
from .pool import IDLE_CONNECTIONS, MAX_CONNECTIONS
from .run_table import ALLOWED_CONNECTIONS, PostgresRunTable
from .schema import check_sequences, inspect, prepare
from .store import PostgresStore


class PostgresEngine:
    """An `Engine` on PostgreSQL. It uses two to eight connections, and one for a node's lifeline."""

    name = "postgres"

    def __init__(self, database: PostgresDatabase, settings: DurabilitySettings, entropy: Entropy) -> None:
        self.database: PostgresDatabase = database
        self._hints = Hints(database, entropy)
        self._poller = Poller(database.config, self._hints, entropy)
        store, log = guarantees(settings)
        self.store: PostgresStore = PostgresStore(database, self._poller, store, entropy)
        self.run_table: RunTable = PostgresRunTable(database, self.store, self._poller)
        self.log: PostgresLog = PostgresLog(database, self._poller, log, entropy)
        self._lanes = (self.store.commits, self.store.contended, self.log.appends)
        self._ending: asyncio.Task[None] | None = None
        self.on_refusal: Callable[[CorruptData], None] = lambda _: None
        """See `HasSequences`."""
        self._guard = PlaceGuard(database.config)
        database.pool.check = lambda connection: self._check_data(connection.fetch)
        database.on_new_tables = partial(self._check_data, database.fetch)
        # A pooler can move to another server without a new connection.
        after_failover = partial(self._check_data, database.fetch)
        self._poller.start(self.store.changes, partial(self.store.end_lease, due=True), after_failover)

    @property
    def failovers(self) -> int:
        """See `HasFailovers`."""
        return self.store.changes.failovers

    async def server_time(self) -> float:
        """See `HasClock`."""
        [[seconds]] = await self.database.query("SELECT date_part('epoch', clock_timestamp())")
        return float(seconds)

    async def place(self) -> Place:
        """See `HasPlace`."""
        return await self._guard.find(self.database.fetch)

    def stay_at(self, place: Place, record_key: str) -> None:
        """See `HasPlace`."""
        self._guard.expect(place, record_key)
        self.database.tables_oid = place.table

    async def check_sequences(self) -> None:
        """See `HasSequences`. A sample of the rows keeps this cheap."""
        await check_sequences(self.database.config, self.database.fetch)

    async def _check_data(self, fetch: Fetch) -> None:
        """Keep the engine without connections while it is a copy, or its sequences are behind."""
        try:
            await self._guard.check(fetch)
            await check_sequences(self.database.config, fetch)
        except CorruptData as error:
            self.database.pool.disconnect()
            self.on_refusal(error)
            # To a running call this is an outage, for which no run may fail.
            raise Unavailable(error.message, hint=error.hint, outcome=Outcome.NOT_APPLIED) from error

    def lifeline(self, app: str, node_id: str) -> SessionLifeline:
        """See `HasLifelines`."""
        return SessionLifeline(self.database.config, node_id)

    def limit_connections(self, tasks: int) -> None:
        """See `HasConnectionPool`."""
        self.database.pool.limit = min(IDLE_CONNECTIONS + tasks, MAX_CONNECTIONS)

    def queues(self) -> Iterable[Usage]:
        """Yield the length and limit of each write queue."""
        for lane in self._lanes:
            yield Usage("engine", "postgres writes", lane.queued, self.database.config.max_waiting)

    def statistics(self) -> dict[str, int | float | str]:
        return {
            "store_batches": self.store.commits.batches,
            "store_batches_contended": self.store.contended.batches,
            "store_queued": self.store.commits.queued + self.store.contended.queued,
            "store_watches": len(self.store.feed.watches),
            "store_polls": self.store.changes.polls,
            "log_batches": self.log.appends.batches,
            "log_queued": self.log.appends.queued,
            "connections_made": self.database.pool.connects,
            "hints_sent": self._hints.sent,
        }

    async def close(self) -> None:
        if self._ending is None:
            self._ending = asyncio.create_task(self._close())
        await asyncio.shield(self._ending)

    async def _close(self) -> None:
        await self.store.close()
        await self.log.close()
        await self._poller.close()
        for lane in self._lanes:
            await lane.close()
        await self._hints.close()
        await self.database.close()


async def describe(url: str, *, entropy: Entropy) -> tuple[StoreGuarantees, ConnectionUsage]:
    """Implement `DescribeEngine`. The connection limit excludes the server's reserved connections."""
    database = PostgresDatabase(PostgresConfig.from_url(url), entropy)
    deadline = asyncio.get_running_loop().time() + database.config.operation_timeout_s
    try:
        store, _ = guarantees(await inspect(database, deadline))
        [[allowed]] = await database.query(ALLOWED_CONNECTIONS)
    finally:
        await database.close()
    # Each node has one connection outside its pool, for its lifeline.
    return store, ConnectionUsage(allowed, idle=IDLE_CONNECTIONS + 1, busy=MAX_CONNECTIONS + 1)


async def open_engine(url: str, *, clock: Clock, entropy: Entropy) -> PostgresEngine:
    """Open the engine at `url`. See `PostgresConfig.from_url` for the format.

    Raises `InvalidConfiguration` for an unusable URL or database, `PermissionDenied` for a rejected login,
    `CorruptData` if the tables have another format version, and `Unavailable` if no server, or only a
    standby, responds.
    """
    database = PostgresDatabase(PostgresConfig.from_url(url), entropy)
    deadline = asyncio.get_running_loop().time() + database.config.operation_timeout_s
    try:
        settings = await inspect(database, deadline)
        await prepare(database, deadline)
        with suppress(Unavailable):  # With a second connection, commits need not wait for polls.
            await database.pool.connect(deadline)
    except BaseException:
        await database.close()
        raise
    return PostgresEngine(database, settings, entropy)
