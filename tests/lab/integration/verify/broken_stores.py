"""Engines with one safeguard taken away each, which `verify` must find."""

from typing import Any

from lab.verify import System

from coterie._core.engines.memory.engine import open_engine
from coterie._core.ports import Engine, Log, Store
from coterie._core.ports.store import Commit
from coterie._core.system import SystemClock, SystemEntropy

__all__ = ["BROKEN", "BrokenSystem"]


class Passing:
    """A Store that passes everything on."""

    def __init__(self, port: Any) -> None:
        self._port = port

    def __getattr__(self, name: str) -> Any:
        return getattr(self._port, name)


class Unchecked(Passing):
    """Writes whatever the versions are."""

    async def commit(self, commit: Commit) -> int:
        return int(await self._port.commit(Commit(commit.puts, commit.deletes, (), commit.fences)))


class Unfenced(Passing):
    """Writes whatever the tokens are."""

    async def commit(self, commit: Commit) -> int:
        return int(await self._port.commit(Commit(commit.puts, commit.deletes, commit.checks, ())))


BROKEN: dict[str, type[Passing]] = {"unchecked": Unchecked, "unfenced": Unfenced, "none": Passing}


class _Opened:
    name = "broken"

    def __init__(self, store: Store, log: Log) -> None:
        self.store = store
        self.log = log

    def statistics(self) -> dict[str, int | float | str]:
        return {}

    async def close(self) -> None:
        return


class BrokenSystem(System):
    """The engine in memory, broken in one way; all clients share it."""

    def __init__(self, how: str) -> None:
        self.name = "broken"
        self.settings = {}
        self._how = how
        self._engine: Engine | None = None

    async def set_up(self) -> None:
        engine = await open_engine("memory:", clock=SystemClock(), entropy=SystemEntropy())
        self._engine = engine
        self._opened = _Opened(BROKEN[self._how](engine.store), engine.log)

    async def tear_down(self) -> None:
        if self._engine is not None:
            await self._engine.close()

    async def open(self, client: int) -> Engine:
        return self._opened
