"""Idempotent calls that fail do not harm the others."""

import asyncio

import pytest
from virtual import FaultyCluster, virtual

from coterie import App, services
from coterie.services import idempotency_key, idempotent, service

pytestmark = pytest.mark.ci


@virtual
async def test_many_failing_calls_do_not_cost_a_healthy_one_its_claim() -> None:
    app = App("bank")

    @service(app)
    class Bank:
        @idempotent
        async def pay(self, seconds: float) -> None:
            if not seconds:
                raise ConnectionError("the bank is closed")
            await asyncio.sleep(seconds)

    async def pay(key: int, seconds: float) -> None:
        with idempotency_key(str(key)):
            await services.client(app, Bank).pay(seconds)

    async with FaultyCluster(app) as cluster:
        cluster.fault = lambda _: ("slow", 0.02)
        ends = await asyncio.gather(
            pay(0, 4), *(pay(key, 0) for key in range(1, 100)), return_exceptions=True
        )
        assert ends[0] is None
