"""The doctor's findings that come from the engine: failed runs and paused queues."""

import asyncio

import pytest
from virtual import on_cluster

from coterie import App, Retry
from coterie._core.worker.block import WorkerBlock
from coterie._ops.admin.queues import pause_queue, set_queue
from coterie._ops.doctor.doctor import doctor
from coterie.testing import Cluster

app = App("office")
mail = app.queue("mail", concurrency=1)


@app.task(queue=mail)
async def send() -> None:
    await asyncio.sleep(5)


@app.task(retry=Retry(attempts=1))
async def bill() -> None:
    raise KeyError("vat")


async def checks(cluster: Cluster) -> list[str]:
    report = await doctor(cluster.nodes[0].runtime)
    return [each.check for each in report.findings if each.area == "workflows"]


@on_cluster(app, needs_virtual_time=True)
async def test_a_failure_is_reported_until_somebody_resolves_it(cluster: Cluster) -> None:
    await bill.start()
    await asyncio.sleep(1)
    for _ in list(cluster.nodes):
        await cluster.add()
        await cluster.kill(0)
    assert await checks(cluster) == ["runs_failing"]
    await asyncio.sleep(300)
    assert await checks(cluster) == ["runs_unresolved"]
    await app.runs(status="failed").delete()
    assert await checks(cluster) == []


@on_cluster(app, needs_virtual_time=True)
async def test_a_queue_that_an_operator_has_slowed_or_paused_is_not_stalled(cluster: Cluster) -> None:
    runtime = cluster.nodes[0].runtime
    await set_queue(runtime, "mail", per_s=0.001)
    await asyncio.sleep(2)
    for _ in range(3):
        await send.start()
    await asyncio.sleep(700)
    assert await checks(cluster) == []
    await pause_queue(runtime, "mail")
    await set_queue(runtime, "mail", reset=True)
    assert await checks(cluster) == ["queue_paused"]
    await pause_queue(runtime, all_=True)
    assert await checks(cluster) == ["all_paused", "queue_paused"]


@on_cluster(app, needs_virtual_time=True)
async def test_the_duration_of_a_run_excludes_its_time_in_the_queue(cluster: Cluster) -> None:
    await asyncio.gather(send(), send(), send())
    await asyncio.sleep(1)
    meters = [node.runtime.block(WorkerBlock).worker.metrics.meters["send"] for node in cluster.nodes]
    assert sum(meter.seconds for meter in meters) == pytest.approx(15, abs=1)
