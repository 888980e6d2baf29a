"""What a connection that is broken off raises becomes an outcome."""

from typing import Any

import pytest

from coterie._core.engines.postgres.config import PostgresConfig
from coterie._core.engines.postgres.database import PostgresDatabase
from coterie._core.system import SystemEntropy
from coterie.errors import Outcome, Unavailable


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


def over(broken: BrokenOff) -> PostgresDatabase:
    database = PostgresDatabase(PostgresConfig(dsn="postgresql://nobody@127.0.0.1:1/none"), SystemEntropy())
    database.pool.give(broken)
    return database


async def test_an_interrupted_statement_has_an_unknown_outcome() -> None:
    with pytest.raises(Unavailable) as told:
        await over(BrokenOff(closed=True)).fetch("SELECT 1", idempotent=False)
    assert told.value.outcome is Outcome.UNKNOWN


@pytest.mark.ci
async def test_an_internal_error_is_not_masked_as_a_connection_failure() -> None:
    with pytest.raises(AttributeError):
        await over(BrokenOff(closed=False)).fetch("SELECT 1", idempotent=False)
