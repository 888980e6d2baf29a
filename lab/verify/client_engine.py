"""One client's connection to the system under test."""

import asyncio
from contextlib import suppress

from coterie._core.ports import Engine
from coterie.errors import CoterieError, Outcome, Unavailable

from .systems.lab_cluster import OnlyRows
from .systems.system import System
from .target import Target

_OPEN_S = 10.0


class ClientEngine:
    """One client's connection to the engine. All workloads of that client share it."""

    def __init__(self, system: System, client: int, prefix: str) -> None:
        self._system = system
        self._client = client
        self._prefix = prefix
        self._engine: Engine | None = None
        self._target: Target | None = None
        self._generation = -1
        self._lock = asyncio.Lock()

    async def open(self) -> Target:
        """Connect if necessary, or again if a failover changed the address. Raises the engine's errors."""
        async with self._lock:
            if self._target is None or self._generation != self._system.generation:
                await self._close()
                self._generation = self._system.generation
                try:
                    async with asyncio.timeout(_OPEN_S):
                        self._engine = await self._system.open(self._client)
                except TimeoutError:
                    raise Unavailable(
                        f"{self._system.name} did not answer within {_OPEN_S:g} s",
                        outcome=Outcome.NOT_APPLIED,
                    ) from None
                engine = self._engine
                rows = engine.rows if isinstance(engine, OnlyRows) else None
                self._target = Target(
                    engine.store,
                    engine.log,
                    self._prefix,
                    self._system.trips,
                    self._system.parcels,
                    rows=rows,
                )
            return self._target

    async def close(self) -> None:
        """Close the engine if it is open."""
        async with self._lock:
            await self._close()

    async def _close(self) -> None:
        engine = self._engine
        self._engine = None
        self._target = None
        if engine is not None:
            with suppress(CoterieError):
                await engine.close()
