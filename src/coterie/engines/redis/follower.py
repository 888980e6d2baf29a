"""Follows the commits and appends of all clients, on a dedicated connection.

The scripts write every commit and append to two streams. When the connection is lost, the follower resumes
them where it was. Watches begin again with a snapshot only if the server has trimmed what they missed, or is
another server.
"""

import asyncio

from redis.asyncio.connection import Connection
from redis.exceptions import RedisError

from coterie._core.concurrency.background import Background, backoff_s
from coterie._core.engines.common.feed import Feed
from coterie._core.engines.common.shared import engine_closed
from coterie._core.engines.common.waiters import Waiters
from coterie.engines.api import Change
from coterie.errors import CoterieError

from .client import connect, disconnect, execute
from .config import RedisConfig
from .scripts import SWEEP
from .server import ServerFacts, inspect

_BLOCK_S = 2.0
"""How long an `XREAD` blocks on the server while the streams have no new entries."""
_MANY_APPENDS = 512
"""If the server returns this many appends at once, it may have trimmed earlier ones."""


class RedisFollower:
    """Notifies watches of commits, and waiting readers of appends. It connects when first needed."""

    feed: Feed
    """Delivers commits to the Store's watches. `RedisStore` sets this attribute."""

    def __init__(self, config: RedisConfig, background: Background) -> None:
        self.readers: Waiters[bytes] = Waiters()
        """Callers that wait for records, by `<uid>/<partition>`."""
        self._config = config
        self._background = background
        self._running = False
        self._ready: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._revision = 0
        self._last_append = b"0-0"
        self._identity = ""

    async def follow(self) -> None:
        """Return once every later commit and append will be noticed."""
        if not self._running:
            self._running = True
            self._background.run("the follower of Redis", self._run)
        await asyncio.shield(self._ready)

    def close(self) -> None:
        """Fail the calls of `follow` that are still waiting. Idempotent."""
        if not self._ready.done():
            self._ready.set_exception(engine_closed())
            self._ready.exception()  # It may be that nobody waits.

    def restart(self) -> None:
        """Restart all watches from a snapshot within two seconds, because the server's data was erased."""
        self._identity = ""

    async def _run(self) -> None:
        config = self._config
        failures = 0
        while True:
            try:
                connection = await connect(config, self._resume)
            except CoterieError:
                wait_s = backoff_s(failures, first_s=config.reconnect_min_s, longest_s=config.reconnect_max_s)
                await asyncio.sleep(wait_s)
                failures += 1
                continue
            failures = 0
            try:
                await self._read(connection)
            except RedisError, OSError, TimeoutError:
                await asyncio.sleep(config.reconnect_min_s)
            finally:
                await disconnect(connection)

    async def _resume(self, connection: Connection) -> None:
        """Resume the streams on a new connection. If the server has changed, skip to their ends instead."""
        server = await inspect(connection, self._config)
        if server.identity != self._identity:
            await self._skip_to_end(connection, server)
            self.feed.reset_watch()
            self.readers.wake_all()
        if not self._ready.done():
            self._ready.set_result(None)

    async def _skip_to_end(self, connection: Connection, server: ServerFacts) -> None:
        prefix = self._config.key_prefix
        keep = self._config.max_kept_changes
        revision, *_ = await execute(connection, "EVAL", SWEEP.text, 1, prefix, keep)
        newest = await execute(connection, "XREVRANGE", f"{prefix}appended", "+", "-", "COUNT", 1)
        self._revision = int(revision)
        self._last_append = newest[0][0] if newest else b"0-0"
        self._identity = server.identity

    async def _read(self, connection: Connection) -> None:
        """Read both streams until the connection ends, or `restart` is called."""
        prefix = self._config.key_prefix
        streams = (f"{prefix}changes", f"{prefix}appended")
        while self._identity:
            async with asyncio.timeout(_BLOCK_S + self._config.operation_timeout_s):
                answer = await execute(
                    connection,
                    *("XREAD", "COUNT", 1000, "BLOCK", int(_BLOCK_S * 1000), "STREAMS", *streams),
                    *(f"{self._revision}-0", self._last_append),
                )
            for name, entries in answer or ():
                if name.endswith(b"changes"):
                    self._publish(entries)
                    continue
                self._last_append = entries[-1][0]
                if len(entries) < _MANY_APPENDS:
                    self.readers.wake({fields[1] for _id, fields in entries})
                else:
                    self.readers.wake_all()

    def _publish(self, entries: list[tuple[bytes, list[bytes]]]) -> None:
        """Deliver entries of the stream `changes`, one per commit, to the watches."""
        for id_, fields in entries:
            revision = int(id_.partition(b"-")[0])
            if revision != self._revision + 1 or fields[0] == b"x":
                # The server has trimmed the commits between, or this one is too large for the stream.
                self.feed.reset_watch()
            else:
                self.feed.publish(revision, _changes(fields, revision))
            self._revision = revision


def _changes(fields: list[bytes], revision: int) -> tuple[Change, ...]:
    changes = []
    for name, value in zip(fields[::2], fields[1::2], strict=True):
        present = name[:1] == b"p"
        changes.append(Change(name[1:].decode(), value if present else None, revision))
    return tuple(changes)
