"""A schedule gives its runs a key and attributes, and a stored one can be replaced."""

from datetime import timedelta

import pytest

from coterie import App, current_run
from coterie.errors import AlreadyExists, InvalidArgument
from coterie.testing import Cluster

DAY = timedelta(days=1)
app = App("nightly")
syncs = app.queue("syncs", per_key=1)
synced: list[tuple[str, dict[str, str]]] = []


@pytest.fixture(autouse=True)
def nothing_synced() -> None:
    synced.clear()


@app.task(queue=syncs)
async def sync(customer: str) -> None:
    synced.append((customer, dict(current_run().attributes)))


nightly = app.schedules(sync)


async def test_a_tick_has_the_key_and_the_attributes_of_its_schedule() -> None:
    async with Cluster(app, nodes=1) as cluster:
        await nightly.add("a", "a", every_s=DAY)
        await nightly.add("b", "b", every_s=DAY, key="team", attributes={"plan": "pro"})
        await syncs.pause_key("a")
        await syncs.pause_key("team")
        await cluster.advance(DAY)
        assert synced == []
        for key in "team", "a":
            await syncs.resume_key(key)
            await cluster.run_until_idle()
        assert synced == [("b", {"plan": "pro"}), ("a", {})]
        with pytest.raises(InvalidArgument):
            await nightly.add("c", "c", every_s=DAY, key="\n")
        assert [each.id for each in await nightly.list()] == ["a", "b"]


async def test_a_declared_schedule_takes_them_too() -> None:
    declared = App("declared")
    queue = declared.queue("syncs", per_key=1)

    @declared.every(DAY, key="all", attributes={"plan": "pro"})
    @declared.task(queue=queue)
    async def sweep() -> None:
        synced.append(("all", dict(current_run().attributes)))

    async with Cluster(declared, nodes=1) as cluster:
        await queue.pause_key("all")
        await cluster.advance(DAY)
        assert synced == []
        await queue.resume_key("all")
        await cluster.run_until_idle()
        assert synced == [("all", {"plan": "pro"})]


async def test_a_replaced_schedule_follows_its_new_times_and_keeps_its_pause(engine_url: str) -> None:
    async with Cluster(app, nodes=2, engine=engine_url) as cluster:
        await nightly.add("a", "old", every_s=DAY)
        await cluster.advance(DAY)
        with pytest.raises(AlreadyExists, match="replace=True"):
            await nightly.add("a", "new", every_s=DAY / 4)
        schedule = await nightly.add("a", "new", every_s=DAY / 4, replace=True)
        await cluster.advance(DAY)
        await schedule.pause()
        await nightly.add("a", "paused", every_s=DAY / 4, replace=True)
        await cluster.advance(DAY)
        assert [customer for customer, _ in synced] == ["old", *["new"] * 4]
