"""One broker for all tests of a file. A test that kills it starts it again."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest_asyncio

from coterie.testing import lab


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def broker() -> AsyncIterator[lab.Cluster]:
    async with lab.start("rabbitmq", network="proxy") as cluster:
        yield cluster
