"""A stopping node finishes its tasks and steps, unless `drain_s` is set, and says what it waits for."""

import asyncio
from dataclasses import replace

import pytest
from virtual import until, virtual

from coterie import App, sleep, step
from coterie._ops.admin.runs import list_runs
from coterie.testing import Cluster

app = App("reports")
app.queue("mail")
calls: list[str] = []


@app.task
async def export(seconds: float) -> None:
    calls.append("began")
    await asyncio.sleep(seconds)
    calls.append("ended")


@app.task
async def publish(seconds: float) -> None:
    await export.local(3)
    await export(seconds)


@app.workflow
async def nap() -> None:
    await sleep(200)


@app.workflow
async def report() -> None:
    await asyncio.gather(step(export.local, 100), step(nap), sleep(5))
    await step(export.local, 1)


@pytest.fixture(autouse=True)
def _no_calls() -> None:
    calls.clear()


async def interruptions(cluster: Cluster) -> list[int]:
    return [run.interruptions for run in (await list_runs(cluster.nodes[0].runtime)).runs]


@virtual
async def test_a_task_of_ten_minutes_finishes_and_is_named_meanwhile(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with Cluster(app, nodes=1) as cluster:
        run = await export.options(id="ledger").start(600)
        await until(lambda: calls)
        await cluster.add()
        assert await cluster.nodes[0].drain() == 0
        await cluster.stop(0)
        await run.result()
        assert await interruptions(cluster) == [0]
    assert calls == ["began", "ended"]
    assert caplog.messages.count("the node is stopping, and waits for these runs: export/ledger") > 1


@virtual
async def test_a_workflow_finishes_its_step_and_waits_for_nothing_else() -> None:
    async with Cluster(app, nodes=1) as cluster:
        run = await report.start()
        await until(lambda: calls)
        await cluster.nodes[0].drain()
        assert calls == ["began", "ended"]
        assert not (await run.status()).ended
        await cluster.add()
        await cluster.stop(0)
        await run.result()
        assert await interruptions(cluster) == [0, 0]
    assert calls == ["began", "ended"] * 2


@virtual
async def test_cancelling_the_run_lets_the_node_stop() -> None:
    async with Cluster(app, nodes=1) as cluster:
        run = await export.start(86_400)
        await until(lambda: calls)
        draining = asyncio.create_task(cluster.nodes[0].drain())
        with cluster.on(await cluster.add()):
            await asyncio.sleep(60)
            await run.cancel()
        assert await draining == 0
    assert calls == ["began"]


@pytest.mark.parametrize(("others", "cut_off"), [([], 1), (["mail"], 1), (["mail", "default"], 0)])
@virtual
async def test_a_task_that_needs_another_run_is_awaited_only_if_a_node_can_take_that_run(
    others: list[str], cut_off: int, caplog: pytest.LogCaptureFixture
) -> None:
    async with Cluster(app, nodes=1) as cluster:
        run = await publish.options(id="news").start(300)
        await until(lambda: calls)
        for queue in others:
            await cluster.add(queues=queue)
        async with asyncio.timeout(600):
            assert await cluster.nodes[0].drain() == cut_off
        await cluster.add()
        await cluster.stop(0)
        await run.result()
    assert "publish/news (which waits for export/" in caplog.text


@virtual
async def test_drain_s_cuts_a_task_off_and_that_is_logged_and_counted(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with Cluster(app, nodes=1) as cluster:
        run = await export.options(id="ledger").start(25)
        await until(lambda: calls)
        await cluster.add()
        cluster.nodes[0].config = replace(cluster.nodes[0].config, drain_s=5)
        await cluster.stop(0)
        await run.result()
        assert await interruptions(cluster) == [1]
    assert calls == ["began", "began", "ended"]
    assert any("steps will start over: export/ledger" in message for message in caplog.messages)


@virtual
async def test_a_kill_after_the_grace_period_counts_as_no_crash() -> None:
    deployments = 7  # Five crashes in a row would park the run.
    async with Cluster(app, nodes=1) as cluster:
        run = await export.start(100)
        for number in range(1, deployments + 1):
            await until(lambda number=number: len(calls) == number)
            await cluster.add()
            draining = asyncio.create_task(cluster.nodes[0].drain())
            await asyncio.sleep(30)
            draining.cancel()
            await cluster.kill(0)
        await run.result()
        assert await interruptions(cluster) == [deployments]
        assert (await list_runs(cluster.nodes[0].runtime)).runs[0].attempts == 1
