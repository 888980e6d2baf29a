"""One broker for the tests of a file."""

from collections.abc import AsyncIterator

import pytest_asyncio
from lab import servers as lab


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster() -> AsyncIterator[lab.Cluster]:
    heartbeats = {f"group.consumer.{least}heartbeat.interval.ms": "500" for least in ("", "min.")}
    async with lab.start("kafka", settings=heartbeats) as running:
        yield running
