"""Opens and closes the SQLite engine."""

from __future__ import annotations

import asyncio
import sqlite3
from collections.abc import Iterable
from pathlib import Path

from ...errors import InvalidConfiguration
from ...ports.clock import Clock
from ...ports.entropy import Entropy
from ...ports.usage import Usage
from .config import SqliteConfig
from .guarantees import guarantees
from .log import SqliteLog
from .member import WriterCandidate
from .schema import OpenFile, connect
from .store import SqliteStore

__all__ = ["SqliteEngine", "open_engine"]


class SqliteEngine:
    """`Engine` on a SQLite file. It reads on the thread of the event loop, and `WriterCandidate` writes."""

    name = "sqlite"

    def __init__(self, member: WriterCandidate, reader: sqlite3.Connection) -> None:
        self.member: WriterCandidate = member
        self._reader = reader
        store, log = guarantees(member.config.synchronous)
        reader.execute("SELECT 1 FROM meta").fetchone()  # SQLite opens its log with the first read.
        file = OpenFile(member.config.path)
        self.store: SqliteStore = SqliteStore(member, reader, file, store)
        self.log: SqliteLog = SqliteLog(member, reader, file, log)
        self._leaving: asyncio.Task[None] | None = None

    @classmethod
    async def open(cls, config: SqliteConfig, clock: Clock, entropy: Entropy) -> SqliteEngine:
        """Join the processes that share the file. Raises as `open_engine` does."""
        member = WriterCandidate(config, clock, entropy)
        await member.join()
        try:
            return cls(member, connect(member.config, writer=False))
        except BaseException:
            await member.leave()
            raise

    def queues(self) -> Iterable[Usage]:
        """Return how full its queues and pools are."""
        waiting = int(self.member.statistics()["operations_waiting"])
        yield Usage("engine", "sqlite writes", waiting, self.member.config.max_queue)

    def statistics(self) -> dict[str, int | float | str]:
        path = self.member.config.path
        return {
            **self.member.statistics(),
            "wal_bytes": _size(path.with_name(path.name + "-wal")),
            "file_bytes": _size(path),
        }

    async def close(self) -> None:
        await self.store.close()
        await self.log.close()
        if self._leaving is None:
            self._leaving = asyncio.create_task(self._leave(), name="coterie-sqlite-close")
        await asyncio.shield(self._leaving)  # Half a close would keep the writer lock from the others.

    async def _leave(self) -> None:
        await self.member.leave()
        self._reader.close()


def _size(path: Path) -> int:
    try:
        return path.stat().st_size
    except OSError:
        return 0


async def open_engine(url: str, *, clock: Clock, entropy: Entropy) -> SqliteEngine:
    """Open the file at `url`, and create it if there is none.

    Raises `InvalidConfiguration` when the URL, the folder or the file cannot be used, `CorruptData`
    when the file is damaged or newer, `Unavailable` when the process that writes it does not answer.
    """
    config = SqliteConfig.from_url(url)
    try:
        return await SqliteEngine.open(config, clock, entropy)
    except (FileExistsError, NotADirectoryError) as error:
        raise InvalidConfiguration(
            f"{config.path} cannot be used: a part of its path is a file, not a folder"
        ) from error
    except OSError as error:
        raise InvalidConfiguration(
            f"{config.path} cannot be used: {error.strerror or error}",
            hint="may this user write in its folder?",
        ) from error
