"""Several processes that share one SQLite file, as the nodes of a program on one machine do."""

import asyncio
import shutil
import sqlite3
import tempfile
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from urllib.parse import urlencode

from coterie._core.ports import Engine
from coterie.errors import CoterieError, Unavailable

from .engine_process import Process
from .system import System

_ROLE_S = 0.5


class ProcessSystem(System):
    """`members` processes on the file of `engine`: a URL, or `sqlite` for a new file that is deleted.

    The process that writes is the leader.
    """

    name: str = "sqlite"
    version: str = sqlite3.sqlite_version
    origin: str = "Python's sqlite3"
    faults: frozenset[str] = frozenset({"kill", "pause", "restart"})

    def __init__(self, engine: str, *, members: int, settings: Mapping[str, str]) -> None:
        self.settings: Mapping[str, str] = settings
        self.size: int = members
        self.lasting: bool = engine != "sqlite"
        self._url = engine
        self._folder: Path | None = None
        self._processes: list[Process] = []

    async def set_up(self) -> None:
        if not self.lasting:
            self._folder = Path(tempfile.mkdtemp(prefix="coterie-verify-"))
            self._url = f"sqlite:///{self._folder}/verify.db"
        if self.settings:
            separator = "&" if "?" in self._url else "?"
            self._url += separator + urlencode(dict(self.settings))
        self._processes = [Process(self._url) for _ in range(self.size)]
        try:
            await self.heal()
        except BaseException:
            await self.tear_down()
            raise

    async def tear_down(self) -> None:
        await asyncio.shield(self._end())

    async def _end(self) -> None:
        await asyncio.gather(*(process.stop() for process in self._processes))
        if self._folder is not None:
            shutil.rmtree(self._folder, ignore_errors=True)

    async def open(self, client: int) -> Engine:
        return self._processes[client % self.size]

    def url(self) -> str:
        return self._url

    async def leader(self) -> int:
        for member, process in enumerate(self._processes):
            with suppress(CoterieError):
                if (await process.call("engine", "statistics", within_s=_ROLE_S))["role"] == "writer":
                    return member
        raise Unavailable("no process writes now")

    def running(self, member: int) -> bool:
        return self._processes[member].state == "running"

    async def kill(self, member: int) -> None:
        await self._processes[member].kill()

    async def stop(self, member: int) -> None:
        await self._processes[member].stop()

    async def start(self, member: int) -> None:
        await self._processes[member].start()

    async def pause(self, member: int) -> None:
        self._processes[member].pause()

    async def resume(self, member: int) -> None:
        self._processes[member].resume()

    async def heal(self) -> None:
        for process in self._processes:
            process.resume()
            if process.state == "stopped":
                await process.start()
