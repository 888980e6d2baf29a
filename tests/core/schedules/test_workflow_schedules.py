"""Workflows on a schedule: one run for each tick, also for past ones, and none while that is paused."""

import asyncio
from datetime import UTC, datetime, timedelta

import pytest
from virtual import on_cluster, until, virtual

from coterie import App, step
from coterie._ops.admin.run_details import show_run
from coterie.errors import InvalidArgument, InvalidConfiguration
from coterie.testing import Cluster

app = App("reports")
printer = app.queue("printer", concurrency=1)
written: list[datetime] = []


@pytest.fixture(autouse=True)
def _forget() -> None:
    written.clear()


async def write(time: datetime) -> None:
    written.append(time)


@app.workflow(queue=printer)
async def report(tick: datetime) -> None:
    await step(write, tick)


@app.workflow
async def tidy() -> None: ...


often = app.every(1)(report)
daily = app.cron("0 3 * * *", tz="Europe/Berlin", name="daily")(report)
hourly = app.cron("@hourly")(tidy)


@app.every(3600)
async def plain() -> None: ...


@on_cluster(app, nodes=3, needs_virtual_time=True)
async def test_each_tick_has_one_run_whichever_node_dies(cluster: Cluster) -> None:
    await until(lambda: len(written) >= 5)
    await cluster.kill(0)
    count = len(written)
    await until(lambda: len(written) >= count + 5)
    history = await often.history()
    assert len(set(written)) == len(written)
    assert {run.status for run in history} <= {"done", "running", "skipped", "missed"}
    time = written[0].isoformat().replace("+00:00", "Z")
    assert (await show_run(cluster.nodes[0].runtime, report.handle(time).path)).queue == "printer"


@on_cluster(app, nodes=2, needs_virtual_time=True)
async def test_a_schedule_stays_paused_until_it_is_resumed(cluster: Cluster) -> None:
    await until(lambda: len(written) >= 2)
    await often.pause()
    await often.pause()
    await asyncio.sleep(2)
    count = len(written)
    await cluster.kill(0)
    await cluster.add()
    await asyncio.sleep(5)
    assert len(written) == count
    resumed = datetime.now(UTC)
    await often.resume()
    await until(lambda: len(written) >= count + 2)
    assert written[count] >= resumed - timedelta(seconds=0.01), "the ticks of the pause are over"


@virtual
async def test_the_runs_of_past_ticks_are_started_if_they_are_missing() -> None:
    midnight = datetime.now(UTC).replace(hour=0, minute=0, second=0, microsecond=0)
    async with Cluster(app, nodes=2):
        await often.pause()
        await asyncio.sleep(2)
        written.clear()
        assert await daily.backfill(midnight - timedelta(days=5), midnight) == 5
        with pytest.raises(InvalidArgument, match="may have run already"):
            await daily.backfill(midnight - timedelta(days=9), midnight)
        assert await daily.backfill(midnight - timedelta(days=7), midnight, repeat=True) == 7
        await until(lambda: len(written) >= 7)
        await asyncio.sleep(2)
        assert len(set(written)) == len(written) == 7
        assert {time.astimezone().minute for time in written} == {0}
        assert await hourly.backfill(midnight - timedelta(hours=2), midnight) == 2
        for job, since, last, told in (
            (plain, midnight - timedelta(days=1), midnight, "runs a function"),
            (daily, midnight.replace(tzinfo=None), midnight, "time zone"),
            (daily, midnight, datetime.now(UTC) + timedelta(days=2), "past time"),
            (often, midnight - timedelta(days=1), midnight, "more than 10,000"),
        ):
            with pytest.raises(InvalidArgument, match=told):
                await job.backfill(since, last)


def test_a_workflow_that_needs_other_arguments_cannot_run_on_a_schedule() -> None:
    other = App("other")

    @other.workflow
    async def greet(name: str) -> None: ...

    with pytest.raises(InvalidConfiguration, match="or only the time of the tick"):
        other.every(60)(greet)
