"""Opens and closes the SQLite engine."""

import asyncio
import os
import shutil
import sqlite3
from collections.abc import Iterable
from pathlib import Path

from ...errors import InvalidConfiguration
from ...ports.clock import Clock
from ...ports.engine import Space
from ...ports.entropy import Entropy
from ...ports.usage import Usage
from ...system.mounts import file_system_of
from .config import SqliteConfig
from .guarantees import guarantees
from .lifeline import FileLifeline
from .log import SqliteLog
from .member import WriterCandidate
from .schema import OpenFile, connect
from .store import SqliteStore

_NETWORK_FILE_SYSTEMS = {"nfs", "nfs4", "cifs", "smb3"}
"""The folders that a virtual machine shares with its containers have other types, such as `virtiofs`."""
_MAX_NAME_BYTES = 184
"""File systems allow 255 bytes, and the nodes' folder adds `-nodes-` and an app name of up to 64."""
_MAX_PATH_BYTES = 504
"""SQLite allows 512 bytes, and keeps room for the suffix `-journal`."""


class SqliteEngine:
    """An `Engine` on a SQLite file.

    Reads run directly on the event loop's thread. Writes go through `WriterCandidate`.
    """

    name = "sqlite"

    def __init__(self, member: WriterCandidate, reader: sqlite3.Connection) -> None:
        self.member: WriterCandidate = member
        self._reader = reader
        store, log = guarantees(member.config.synchronous)
        reader.execute("SELECT 1 FROM meta").fetchone()  # SQLite opens the WAL file on the first read.
        file = OpenFile(member.config.path)
        self.store: SqliteStore = SqliteStore(member, reader, file, store)
        self.log: SqliteLog = SqliteLog(member, reader, file, log)
        self._leaving: asyncio.Task[None] | None = None

    @classmethod
    async def open(cls, config: SqliteConfig, clock: Clock, entropy: Entropy) -> SqliteEngine:
        """Join the processes that share the file. Raises the same errors as `open_engine`."""
        member = WriterCandidate(config, clock, entropy)
        await member.join()
        try:
            return cls(member, connect(member.config, writer=False))
        except BaseException:
            await member.leave()
            raise

    def lifeline(self, app: str, node_id: str) -> FileLifeline:
        """See `HasLifelines`."""
        path = self.member.config.path
        return FileLifeline(path.with_name(f"{path.name}-nodes-{app}"), node_id)

    def queues(self) -> Iterable[Usage]:
        """Yield the length and limit of the write queue."""
        waiting = int(self.member.statistics()["operations_waiting"])
        yield Usage("engine", "sqlite writes", waiting, self.member.config.max_queue)

    async def space(self) -> Space:
        """See `HasSpace`. What other programs have on the disk lowers the limit."""
        sizes = "SELECT * FROM pragma_page_count, pragma_freelist_count, pragma_page_size"
        pages, free, size = self._reader.execute(sizes).fetchone()
        limit = pages * size + shutil.disk_usage(self.member.config.path).free
        return Space((pages - free) * size, limit, "its disk")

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
        await asyncio.shield(self._leaving)  # An interrupted close would leave the writer lock held.

    async def _leave(self) -> None:
        await self.member.leave()
        self._reader.close()


def _size(path: Path) -> int:
    try:
        return path.stat().st_size
    except OSError:
        return 0


def _check_length(path: Path) -> None:
    if len(os.fsencode(path.name)) > _MAX_NAME_BYTES or len(bytes(path)) > _MAX_PATH_BYTES:
        raise InvalidConfiguration(
            f"{path} is too long for a SQLite file",
            hint=f"its name may have {_MAX_NAME_BYTES} bytes, and its full path {_MAX_PATH_BYTES} bytes",
        )


async def open_engine(url: str, *, clock: Clock, entropy: Entropy) -> SqliteEngine:
    """Open the database file at `url`, creating it if necessary.

    Raises `InvalidConfiguration` if the URL, the directory or the file cannot be used, `CorruptData` if the
    file is damaged or has a newer format, and `Unavailable` if the leader process does not respond.
    """
    config = SqliteConfig.from_url(url)
    try:
        _check_length(config.path.resolve())
        return await SqliteEngine.open(config, clock, entropy)
    except (FileExistsError, NotADirectoryError) as error:
        raise InvalidConfiguration(
            f"{config.path} cannot be used: a part of its path is a file, not a folder"
        ) from error
    except OSError as error:
        raise InvalidConfiguration(
            f"{config.path} cannot be used: {error.strerror or error}",
            hint="check that this user has write permission for the folder",
        ) from error


async def open_local_engine(url: str, *, clock: Clock, entropy: Entropy) -> SqliteEngine:
    """Like `open_engine`, but refuse a file on a network file system."""
    path = SqliteConfig.from_url(url).path
    kind = file_system_of(path)
    if kind in _NETWORK_FILE_SYSTEMS:
        raise InvalidConfiguration(
            f"{path.absolute()} is on a network file system ({kind}), where SQLite can lose or corrupt "
            "writes. Nothing was changed",
            hint="set COTERIE_ENGINE to a file on a local disk, or to a server. To take existing data along, "
            "first run `coterie data copy TARGET URL`",
        )
    return await open_engine(url, clock=clock, entropy=entropy)
