"""The connections of one engine."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

from ...ports.entropy import Entropy
from .config import PostgresConfig
from .connection import PostgresConnection

__all__ = ["QUERY_CONNECTIONS", "Pool"]

QUERY_CONNECTIONS = 3
"""How many connections serve queries, and so how many pages are read at a time."""
_CLOSE_S = 2.0


class Pool:
    """A few connections that all queries share, and others with one task each. They connect on first use."""

    def __init__(self, config: PostgresConfig, entropy: Entropy) -> None:
        self.config: PostgresConfig = config
        self._entropy = entropy
        self._time = asyncio.get_running_loop().time
        self._all: list[PostgresConnection] = []
        self._shared = [self.add() for _ in range(QUERY_CONNECTIONS)]

    def add(self) -> PostgresConnection:
        """Return a new connection for the caller alone. It is closed with the pool."""
        self._all.append(PostgresConnection(self.config, self._entropy))
        return self._all[-1]

    def least_busy(self) -> PostgresConnection:
        """Return the shared connection with the fewest pending statements."""
        return min(self._shared, key=lambda connection: connection.pending)

    async def query(self, statement: str, *values: Any, idempotent: bool = True) -> list[Any]:
        """Return the rows of `statement`, in which `@` stands for the schema."""
        deadline = self._time() + self.config.operation_timeout_s
        return await self.least_busy().fetch(
            statement.replace("@", self.config.schema), *values, deadline=deadline, idempotent=idempotent
        )

    @property
    def connects(self) -> int:
        """How often a connection was made."""
        return sum(connection.connects for connection in self._all)

    async def close(self) -> None:
        """Close all connections."""
        for connection in self._all:
            connection.close()
        with suppress(TimeoutError):
            async with asyncio.timeout(_CLOSE_S):
                for connection in self._all:
                    await connection.wait_closed()
        # asyncio ends closed connections in the next turn of the loop.
        await asyncio.sleep(0)
