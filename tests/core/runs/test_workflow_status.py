"""The timeout of a whole run, and what a program sees of its runs."""

import asyncio

import pytest
from virtual import FaultyCluster, entries, on_cluster, virtual

from coterie import App, acting_as, receive, sleep, step
from coterie._core.ports.context import Principal
from coterie._ops.admin.runs import run_overview
from coterie.errors import DeadlineExceeded, InvalidArgument, NotFound, Parked
from coterie.testing import Cluster

app = App("office")
go = app.signal("go", bool)
other = app.signal("other", bool)
single = app.queue("single", concurrency=1)
done: list[str] = []


@pytest.fixture(autouse=True)
def _forget() -> None:
    done.clear()


async def do(what: str) -> None:
    done.append(what)


async def undo(what: str) -> None:
    done.append(f"undo {what}")


async def take_long() -> None:
    await asyncio.sleep(60)


@app.workflow
async def errand(delay: str) -> str:
    await step(do, "first", undo=undo)
    if delay == "signal":
        await receive(go)
    elif delay == "sleep":
        await sleep(60)
    elif delay == "mistake":
        raise KeyError(delay)
    elif delay:
        await step(take_long, pivot=delay == "pivot")
    await step(do, "last")
    return delay


@pytest.mark.parametrize("delay", ["signal", "sleep", "step", "mistake"])
@on_cluster(app, nodes=2, needs_virtual_time=True)
async def test_a_run_times_out_wherever_it_is(delay: str) -> None:
    run = await errand.options(timeout_s=2, after_s=1).start(delay)
    await asyncio.sleep(2.5)
    assert done == ["first"]
    await asyncio.sleep(3)
    with pytest.raises(DeadlineExceeded, match="did not end within 2 s"):
        await run.result()
    assert done == ["first", "undo first"]
    await run.fork()  # The new run gets all its time again.
    await asyncio.sleep(1)
    assert done == ["first", "undo first", "first"]


@on_cluster(app, needs_virtual_time=True)
async def test_a_run_times_out_in_its_queue() -> None:
    await errand.options(queue=single).start("signal")
    with pytest.raises(DeadlineExceeded):
        await errand.options(queue=single, timeout_s=1).run("")
    assert done == ["first"]


@virtual
async def test_a_run_that_has_timed_out_during_an_outage_begins_no_step() -> None:
    async with FaultyCluster(app) as cluster:
        await errand.options(id="e", timeout_s=70).start("sleep")
        await asyncio.sleep(1)
        await cluster.kill(0)
        await asyncio.sleep(80)
        cluster.block = "/run"
        cluster.once("/timeout/", ("slow", 1.0))  # So that the end of the sleep comes first.
        await cluster.add()
        with pytest.raises(DeadlineExceeded):
            await errand.handle("e").result()
        assert done == ["first", "undo first"]


@pytest.mark.parametrize("delay", ["", "pivot"])
@on_cluster(app, needs_virtual_time=True)
async def test_the_end_or_the_pivot_of_a_run_removes_its_timeout(cluster: Cluster, delay: str) -> None:
    assert await errand.options(timeout_s=2).run(delay) == delay
    assert not [
        each for each in await entries(cluster.nodes[0].runtime.ports.store, app) if "/timer/" in each.key
    ]


@on_cluster(app)
async def test_an_application_can_read_the_status_of_its_runs(cluster: Cluster) -> None:
    waiting = await errand.options(id="w", timeout_s=500, attributes={"who": "ada"}).start("signal")
    await errand.options(id="d").run("")
    with pytest.raises(Parked):
        await errand.options(id="p").run("mistake")
    status = await waiting.status()
    assert (status.id, status.status, status.waits_for, status.ended) == ("w", "waiting", ("go",), None)
    assert await errand.find(attributes={"who": "ada"}) == await errand.find("waiting") == [status]
    assert (await run_overview(cluster.nodes[0].runtime)).counts["waiting"] == 1
    assert sorted(each.id for each in await errand.find()) == ["d", "p", "w"]
    assert ["KeyError" in each.error for each in await errand.find("parked", "failed")] == [True]
    assert len(await errand.find(limit=2)) == 2
    await waiting.signal(other, True)
    await waiting.signal(go, True)
    await waiting.result()
    assert (await waiting.status()).unread == {"other": 1}
    with pytest.raises(InvalidArgument, match="unknown status 'asleep'"):
        await errand.find("asleep")


@on_cluster(app)
async def test_a_caller_sees_only_the_runs_that_it_may_use() -> None:
    for name in ("ada", "bob"):
        with acting_as(Principal("user", name)):
            await errand.options(id=name).run("")
    with acting_as(Principal("user", "ada")):
        assert [each.id for each in await errand.find()] == ["ada"]
        with pytest.raises(NotFound):
            await errand.handle("bob").status()
