"""A release that changes the times of a schedule runs no tick of the past, and loses none that was missed."""

import asyncio
import time
from datetime import UTC, datetime, timedelta

import msgspec
import pytest
from virtual import deploy, until, virtual

from coterie import App, SchedulePolicy, Tick
from coterie._core.ports.store import Commit, Put
from coterie.testing import Cluster
from coterie.types import Schedule

PERIOD_S = 240


class Releases:
    """Versions of a job that runs every four minutes. Times count from the start of such a period."""

    def __init__(self) -> None:
        self.start = (time.time() // PERIOD_S + 1) * PERIOD_S
        self.minutes: list[float] = []
        self.job: Schedule

    def at(self, minute: int) -> App:
        app = App("billing")

        @app.cron(f"{minute}-59/4 * * * *", policy=SchedulePolicy(missed="all"))
        async def bill(tick: Tick) -> None:
            self.minutes.append((tick.due - self.start) / 60)

        self.job = bill
        return app

    async def wait_until(self, minute: float) -> None:
        await asyncio.sleep(self.start + 60 * minute - time.time())


async def forget_next(cluster: Cluster) -> None:
    """Store the schedule's record as older releases of Coterie do."""
    store = cluster.nodes[0].runtime.ports.store
    [entry] = (await store.scan("billing/schedule/")).entries
    record = msgspec.msgpack.decode(entry.value)
    record.pop("next", None)
    await store.commit(Commit((Put(entry.key, msgspec.msgpack.encode(record)),)))


@pytest.mark.parametrize("before", ["nothing", "resume", "trigger", "an older record"])
@virtual
async def test_new_times_apply_from_the_deployment_on(before: str) -> None:
    releases = Releases()
    await releases.wait_until(-0.01)
    async with Cluster(releases.at(0), nodes=1, lease_s=30) as cluster:
        await releases.wait_until(0.5)
        if before == "resume":
            await releases.job.pause()
            await releases.job.resume()
        elif before == "trigger":
            await releases.job.trigger()
        await releases.wait_until(2.5)
        if before == "an older record":
            await forget_next(cluster)
        releases.minutes.clear()
        await deploy(cluster, releases.at(1))
        await releases.wait_until(5.5)
    assert releases.minutes == [5]


@pytest.mark.parametrize(("old", "new", "made_up"), [(1, 1, 5), (1, 2, 6), (2, 1, 5)])
@virtual
async def test_a_tick_that_was_really_missed_runs_once(old: int, new: int, made_up: int) -> None:
    releases = Releases()
    await releases.wait_until(0)
    async with Cluster(releases.at(old), nodes=1, lease_s=30) as cluster:
        await releases.wait_until(3)
        await cluster.stop(0)
        await releases.wait_until(7.5)
        await deploy(cluster, releases.at(new))
        await releases.wait_until(8)
    assert releases.minutes == [old, made_up]


@virtual
async def test_the_first_tick_of_new_times_is_not_lost_in_an_outage() -> None:
    releases = Releases()
    await releases.wait_until(-0.01)
    async with Cluster(releases.at(0), nodes=1, lease_s=30) as cluster:
        await releases.wait_until(0.5)
        await deploy(cluster, releases.at(1))
        await releases.wait_until(0.7)
        await cluster.stop(0)
        await releases.wait_until(2.5)
        await cluster.add()
        await releases.wait_until(3)
    assert releases.minutes == [0, 1]


@virtual
async def test_a_tick_is_passed_in_the_zone_of_its_schedule() -> None:
    app, ticks = App("billing"), list[datetime]()

    @app.cron("0 0 1 * *", tz="Europe/Berlin")
    @app.task
    async def bill(tick: datetime) -> None:
        ticks.append(tick)

    since = datetime(1999, 1, 30, tzinfo=UTC)
    async with Cluster(app, nodes=1):
        await bill.backfill(since, since + timedelta(days=5), repeat=True)
        await until(lambda: ticks)
    assert [each.isoformat() for each in ticks] == ["1999-02-01T00:00:00+01:00"]
