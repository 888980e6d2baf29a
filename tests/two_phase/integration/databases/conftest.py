"""One server for the tests of a module."""

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio
from lab import servers as lab
from money import Accounts, accounts, at, bank, vault


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def served() -> AsyncIterator[tuple[str, Accounts]]:
    async with (
        lab.start("postgres", settings={"max_prepared_transactions": "20"}) as server,
        accounts(server.url) as found,
    ):
        yield server.url, found


@pytest.fixture
def outside(served: tuple[str, Accounts], monkeypatch: pytest.MonkeyPatch) -> Accounts:
    url, found = served
    for database in (bank, vault):
        monkeypatch.setenv(database._variable, at(url, database.name))
    return found
