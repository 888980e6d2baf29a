"""What a connection that is broken off raises becomes an outcome."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from coterie.engines.postgres.config import PostgresConfig
from coterie.engines.postgres.connection import PostgresConnection
from coterie.errors import Outcome, Unavailable
from coterie.ports.system import SystemEntropy


class BrokenOff:
    """Ends between two steps of a query, as asyncpg does: its protocol is None then."""

    def __init__(self, *, closed: bool) -> None:
        self._closed = closed
        self._protocol: Any = None

    def is_closed(self) -> bool:
        return False if self._protocol is None else self._closed

    async def fetch(self, statement: str, *values: object) -> list[object]:
        del statement, values
        self.is_closed = lambda: self._closed  # type: ignore[method-assign]
        return list(self._protocol.get_timeout())

    def terminate(self) -> None:
        return


def over(broken: BrokenOff) -> PostgresConnection:
    connection = PostgresConnection(
        PostgresConfig(dsn="postgresql://nobody@127.0.0.1:1/none"), SystemEntropy()
    )
    connection._connection = broken
    return connection


async def test_what_was_broken_off_has_an_unknown_outcome() -> None:
    connection = over(BrokenOff(closed=True))
    deadline = asyncio.get_running_loop().time() + 5
    with pytest.raises(Unavailable) as told:
        await connection.fetch("SELECT 1", deadline=deadline, idempotent=False)
    assert told.value.outcome is Outcome.UNKNOWN


async def test_a_mistake_of_ours_stays_one() -> None:
    connection = over(BrokenOff(closed=False))
    deadline = asyncio.get_running_loop().time() + 5
    with pytest.raises(AttributeError):
        await connection.fetch("SELECT 1", deadline=deadline, idempotent=False)
