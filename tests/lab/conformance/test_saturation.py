"""Engines on servers report how full their queues are."""

import asyncio

import pytest

from coterie._core.node.engines import open_engine
from coterie._core.ports.usage import queues_of
from coterie._core.system import SystemClock, SystemEntropy

from .engines import server_url

pytestmark = [pytest.mark.nightly, pytest.mark.servers]


@pytest.mark.parametrize("server", ["redis", "postgres", "etcd"])
async def test_requests_that_wait_are_reported(server: str) -> None:
    engine = await open_engine(server_url(server), clock=SystemClock(), entropy=SystemEntropy())
    try:
        reads = asyncio.gather(*(engine.store.get(str(key)) for key in range(50)))
        await asyncio.sleep(0)
        fullest = max(queues_of(engine, engine.store, engine.log), key=lambda each: each.ratio)
        await reads
        assert 50 <= fullest.used < fullest.limit
    finally:
        await engine.close()
