"""Opens and closes the engine for PostgreSQL."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

from ...ports.clock import Clock
from ...ports.entropy import Entropy
from ...ports.usage import Usage
from .config import PostgresConfig
from .connection import PostgresConnection
from .guarantees import Settings, guarantees
from .log import PostgresLog
from .poller import Poller
from .pool import Pool
from .schema import prepare
from .store import PostgresStore

__all__ = ["PostgresEngine", "open_engine"]


class PostgresEngine:
    """`Engine` on PostgreSQL: at most nine connections, each made when it is first needed."""

    name = "postgres"

    def __init__(self, pool: Pool, gets: PostgresConnection, settings: Settings, entropy: Entropy) -> None:
        self.pool: Pool = pool
        self._poller = Poller(pool.add(), pool.config, entropy)
        store, log = guarantees(settings)
        self.store: PostgresStore = PostgresStore(pool, gets, self._poller, store, entropy)
        self.log: PostgresLog = PostgresLog(pool, self._poller, log, entropy)
        self._lanes = (self.store.commits, self.store.contended, self.log.appends)
        self._ending: asyncio.Task[None] | None = None
        self._poller.start(self.store.on_poll, watched=lambda: bool(self.store.feed.watches))

    def queues(self) -> Iterable[Usage]:
        """Return how full its queues and pools are."""
        for lane in self._lanes:
            yield Usage("engine", "postgres writes", lane.queued, self.pool.config.max_waiting)

    def statistics(self) -> dict[str, int | float | str]:
        return {
            "store_batches": self.store.commits.batches,
            "store_batches_contended": self.store.contended.batches,
            "store_queued": self.store.commits.queued + self.store.contended.queued,
            "store_watches": len(self.store.feed.watches),
            "store_polls": self.store.changes.polls,
            "log_batches": self.log.appends.batches,
            "log_queued": self.log.appends.queued,
            "connections_made": self.pool.connects,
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
        await self.pool.close()


async def open_engine(url: str, *, clock: Clock, entropy: Entropy) -> PostgresEngine:
    """Open the engine at `url`; see `PostgresConfig.from_url`.

    Raises `InvalidConfiguration` for a URL or a database that cannot be right, `PermissionDenied` for a
    refused login, `CorruptData` for tables of another version, `Unavailable` when nobody answers or only
    a standby does.
    """
    config = PostgresConfig.from_url(url)
    pool = Pool(config, entropy)
    first = pool.add()
    try:
        settings = await prepare(
            first, config, asyncio.get_running_loop().time() + config.operation_timeout_s
        )
    except BaseException:
        first.close()
        raise
    return PostgresEngine(pool, first, settings, entropy)
