"""Opens and closes the engine for Redis and Valkey."""

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from typing import NoReturn

from coterie._core.concurrency.background import Background
from coterie._core.ports.engine import Space
from coterie._core.ports.usage import Usage
from coterie.engines.api import Clock, Entropy
from coterie.errors import CoterieError

from .client import RedisClient
from .config import RedisConfig
from .follower import RedisFollower
from .guarantees import guarantees
from .log import RedisLog
from .memory import HALF_FULL, NEARLY_FULL, MemoryGauge
from .scripts import FORGET_CHANGES, SWEEP
from .server import ServerFacts, ServerInspector
from .store import RedisStore

_MAX_SWEEP_PAUSE_S = 0.5
"""The longest pause between checks for expired leases, since other clients may grant shorter ones."""
_POLL_S = 0.5
_FULL_POLL_S = 0.05


class RedisEngine:
    """`Engine` on one primary of Redis or Valkey."""

    name = "redis"

    def __init__(
        self, config: RedisConfig, client: RedisClient, server: ServerFacts, entropy: Entropy
    ) -> None:
        self.client: RedisClient = client
        self._version = server.version
        self._max_waiting = config.max_waiting
        self._memory = MemoryGauge(client)
        self._background = Background(entropy.random)
        self._follower = RedisFollower(config, self._background)
        store, log = guarantees(server.durability, server.notes)
        self.store: RedisStore = RedisStore(client, self._follower, config, store)
        self.log: RedisLog = RedisLog(client, self._follower, log)
        self._background.run("the end of leases on Redis", lambda: self._sweep(config))
        self._background.run("watching the memory of Redis", self._watch_memory)

    @classmethod
    async def open(cls, config: RedisConfig, entropy: Entropy) -> RedisEngine:
        """Connect, inspect the server's settings, and return the engine; raises as `open_engine` does."""
        config.tls_context()  # Raises if a certificate cannot be read.
        inspector = ServerInspector(config)
        client = RedisClient(config, inspector.inspect, entropy)
        try:
            await client.open()
        except BaseException:
            await client.close()
            raise
        return cls(config, client, inspector.first, entropy)

    @property
    def failovers(self) -> int:
        """See `HasFailovers`. Any new connection may lead to another server."""
        return self.client.reconnects

    async def space(self) -> Space | None:
        """See `HasSpace`."""
        return await self._memory.read()

    async def _watch_memory(self) -> NoReturn:
        while True:
            share = 0.0
            with suppress(CoterieError):
                if (space := await self.space()) is not None:
                    share = space.used / space.limit
                self.store.is_nearly_full = share >= NEARLY_FULL
                if self.store.is_nearly_full:
                    await self.client.run(FORGET_CHANGES)
            await asyncio.sleep(_FULL_POLL_S if share >= HALF_FULL else _POLL_S)

    def queues(self) -> Iterable[Usage]:
        """Return the length and the limit of each request queue."""
        yield Usage("engine", "redis requests", self.client.waiting, self._max_waiting)

    def statistics(self) -> dict[str, int | float | str]:
        return {
            "redis_waiting": self.client.waiting,
            "redis_reconnects": self.client.reconnects,
            "redis_version": self._version,
            "store_watches": len(self.store.feed.watches),
        }

    async def close(self) -> None:
        await self.store.close()
        await self.log.close()
        self._follower.close()
        await self._background.stop()
        await self.client.close()

    async def _sweep(self, config: RedisConfig) -> None:
        """Keep expiring leases, so that watches see the deletions even while nobody uses the Store."""
        last_epoch = b""
        while True:
            pause_s = _MAX_SWEEP_PAUSE_S
            with suppress(CoterieError):
                _revision, next_us, epoch = await self.client.run(SWEEP, config.max_kept_changes)
                if last_epoch not in {b"", epoch}:
                    self._follower.restart()
                last_epoch = epoch
                if next_us:
                    pause_s = min(pause_s, int(next_us) / 1e6 + 0.001)
            await asyncio.sleep(pause_s)


async def open_engine(url: str, *, clock: Clock, entropy: Entropy) -> RedisEngine:
    """Open the engine at `redis://user:password@host:6379/0`; see `RedisConfig.from_url`.

    Raises:
        InvalidConfiguration: the URL or the server's settings are invalid.
        PermissionDenied: the server does not let this user in, or a right is missing.
        Unavailable: the server cannot be reached, or is a replica.
    """
    return await RedisEngine.open(RedisConfig.from_url(url), entropy)


async def open_persistent_engine(url: str, *, clock: Clock, entropy: Entropy) -> RedisEngine:
    """Like `open_engine`, but raise `InvalidConfiguration` for a server without an append-only file."""
    return await RedisEngine.open(replace(RedisConfig.from_url(url), needs_appendonly=True), entropy)
