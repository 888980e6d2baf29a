"""The engine detects a pooler, which may not keep prepared statements."""

import asyncio

import pytest

from coterie._core.node.engines import open_engine
from coterie._core.ports.store import Commit, Put
from coterie._core.system import SystemClock, SystemEntropy

from .engines import pooled_url

pytestmark = [pytest.mark.nightly, pytest.mark.servers("postgres", "pgbouncer")]


async def test_more_clients_than_server_connections_work_without_an_option() -> None:
    url = pooled_url()
    results = await asyncio.gather(*(_use(url, who) for who in range(4)), return_exceptions=True)
    assert results == [None] * 4


async def _use(url: str, who: int) -> None:
    engine = await open_engine(url, clock=SystemClock(), entropy=SystemEntropy())
    assert engine.store is not None
    try:
        for number in range(100):
            await engine.store.commit(Commit((Put(f"{who}-{number % 7}", b"value"),)))
            await engine.store.scan(f"{who}", limit=3)
    finally:
        await engine.close()
