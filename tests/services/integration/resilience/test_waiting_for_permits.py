"""The wait for a permit is no part of an attempt."""

import asyncio
from datetime import timedelta

import pytest
from core.runs.real_nodes import results, until_status

from coterie import App, Retry, step
from coterie.errors import Cancelled, CoterieError
from coterie.services import RateLimit
from coterie.testing import Cluster

app = App("service")
permits = RateLimit(app, "permits", rate=1, per=3600, burst=1)


async def take_permit() -> None:
    await permits.acquire()
    await asyncio.sleep(0.05)


@app.task(timeout_s=0.5, retry=Retry(attempts=1))
async def limited() -> None:
    await take_permit()


@app.workflow
async def limited_step() -> None:
    await step(take_permit, timeout_s=0.5, retry=Retry(attempts=1))


@pytest.mark.parametrize("work", [limited, limited_step], ids=["task", "step"])
async def test_the_wait_for_a_permit_uses_no_time_of_the_attempt_but_of_the_run(work) -> None:
    async with Cluster(app, nodes=1) as cluster:
        await work()
        patient = await work.start()
        await until_status(patient, "running")
        hurried = await work.options(timeout_s=0.7).start()
        with pytest.raises(CoterieError, match=r"0\.7"):
            await results(hurried)
        cancelled = await work.start()
        await until_status(cancelled, "running")
        await cancelled.cancel()
        with pytest.raises(Cancelled):
            await results(cancelled)
        assert (await patient.status()).status == "running"
        await cluster.advance(timedelta(hours=1))
        assert (await patient.status()).status == "done"
