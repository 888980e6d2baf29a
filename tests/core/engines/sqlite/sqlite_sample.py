"""What the tests of the SQLite engine share: engines with a clock and bounds of their own."""

import asyncio
import sqlite3
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing, contextmanager
from pathlib import Path
from typing import Any

from coterie._core.engines.sqlite.config import SqliteConfig
from coterie._core.engines.sqlite.engine import SqliteEngine
from coterie._core.engines.sqlite.lock import WriterLock
from coterie._core.engines.sqlite.writer import Writer
from coterie._core.ports import Clock
from coterie._core.ports.store import Commit, Put
from coterie._core.system import SystemClock, SystemEntropy

__all__ = ["ManualClock", "blocked", "configure_writer", "opened", "put", "until", "writer_of"]


class ManualClock(SystemClock):
    """A clock that stands still until it is told."""

    __slots__ = ("now", "wall")

    def __init__(self, now: float) -> None:
        self.now = now
        self.wall = 1e9

    def monotonic(self) -> float:
        return self.now

    def boottime(self) -> float:
        return self.now

    def time(self) -> float:
        return self.wall


@asynccontextmanager
async def opened(path: Path, *, clock: Clock | None = None, **bounds: Any) -> AsyncIterator[SqliteEngine]:
    config = SqliteConfig(path=path, **bounds)
    engine = await SqliteEngine.open(config, clock or SystemClock(), SystemEntropy())
    try:
        yield engine
    finally:
        await engine.close()


def put(engine: SqliteEngine, key: str, value: bytes = b"", lease: int = 0) -> asyncio.Future[int]:
    return asyncio.ensure_future(engine.store.commit(Commit((Put(key, value, lease),))))


def writer_of(engine: SqliteEngine) -> Writer:
    assert engine.member._writer is not None
    return engine.member._writer.leader.writer


async def configure_writer(engine: SqliteEngine, pragma: str) -> None:
    """Set something of the connection that writes, on its own thread."""

    async def configure() -> None:
        writer_of(engine)._connection.execute(f"PRAGMA {pragma}")

    assert engine.member._writer is not None
    await engine.member._writer._call(configure())


@contextmanager
def blocked(path: Path) -> Iterator[None]:
    """No transaction of the engine gets through meanwhile."""
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        connection.execute("BEGIN IMMEDIATE")
        try:
            yield
        finally:
            connection.execute("ROLLBACK")


async def until(condition: Any) -> None:
    async with asyncio.timeout(300):
        while not condition():
            await asyncio.sleep(0.002)


async def dial_writer(path: Path) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Connect to the writer of the database at `path`, as a follower does."""
    with WriterLock(path).socket_address() as address:
        return await asyncio.open_unix_connection(address)
