"""What a run costs: its commits, and how often its body is replayed."""

import asyncio
from datetime import UTC, datetime, timedelta

import pytest
from virtual import FaultyCluster, entries, on_cluster, virtual

from coterie import App, Queue, Transaction, Workflow, receive, sleep, step
from coterie.errors import Parked
from coterie.testing import Cluster, run_workflow

app = App("costs")
added = app.signal("added", int)
line = app.queue("line")
calls: list[object] = []


@pytest.fixture(autouse=True)
def _forget() -> None:
    calls.clear()


async def note(number: int) -> int:
    calls.append(number)
    return number


@app.workflow
async def count(steps: int) -> list[int]:
    return [await step(note, number) for number in range(steps)]


@app.workflow
async def careless(how: str) -> int:
    await step(note, 0)
    if how == "raises":
        raise KeyError(how)
    return how  # type: ignore[return-value]


@app.workflow
async def collect() -> int:
    calls.append("body")
    total = 0
    while number := await receive(added, timeout_s=600):
        total += number
    return total


@app.workflow
async def patient() -> int | None:
    for _ in range(8):
        await sleep(9)
    return await receive(added, timeout_s=600)


@pytest.mark.parametrize("steps", [1, 5, 40])
@virtual
async def test_a_run_takes_a_commit_before_each_step_and_one_at_its_end(steps: int) -> None:
    async with FaultyCluster(app) as cluster:
        assert await count(steps) == list(range(steps))
        assert sum("/run" in write for write in cluster.writes) == steps + 1


@app.transactional
async def check(txn: Transaction) -> None: ...


@app.workflow
async def check_twice() -> None:
    await step(check)
    await step(check)


@app.task
async def job() -> None: ...


@pytest.mark.parametrize(("work", "commits"), [(job, 2), (check_twice, 3)], ids=["task", "transactions"])
@virtual
async def test_tasks_and_transactions_need_no_commit_to_begin(work: Workflow[[], None], commits: int) -> None:
    async with FaultyCluster(app) as cluster:
        await work()
        assert sum("/run" in write for write in cluster.writes) == commits


@app.workflow
async def checkout() -> None:
    await step(check)
    await step(note, 0)
    await step(check, pivot=True)


@virtual
async def test_a_short_run_is_one_entry_and_one_index_entry() -> None:
    async with FaultyCluster(app) as cluster:
        await checkout.options(id="c").run()
        writes = [write.split() for write in cluster.writes if "/run" in write]
        assert [len(keys) for keys in writes] == [2, 1, 1, 3]
        assert len([each for each in await entries(cluster.store, app) if "/run" in each.key]) == 2


@pytest.mark.ci
@pytest.mark.parametrize("queue", [None, line])
@virtual
async def test_a_run_started_by_a_caller_needs_no_recovery_scan(queue: Queue | None) -> None:
    async with FaultyCluster(app) as cluster, cluster.caller():
        before = cluster.calls["scan"]
        runs = await count.start_many([(each,) for each in range(1, 41)], id=str, queue=queue)
        await asyncio.sleep(3)
        assert cluster.calls["scan"] - before < (3 if queue else 1) * len(
            runs
        )  # A queue has scans of its own.
        assert {(await run.status()).status for run in runs} == {"done"}


@pytest.mark.parametrize("how", ["raises", "returns text"])
@on_cluster(app)
async def test_the_last_step_is_recorded_if_the_run_cannot_end(how: str) -> None:
    run = await careless.start(how)
    for _ in range(2):
        with pytest.raises(Parked):
            await run.result()
        await run.retry()
    assert calls == [0]


@virtual
async def test_a_node_that_shuts_down_records_the_step_that_has_just_ended() -> None:
    async with FaultyCluster(app) as cluster:
        cluster.fault = lambda _: ("slow", 1.0) if calls == [0] else None
        await count.options(id="c").start(2)
        await asyncio.sleep(0.5)
        cluster.fault = lambda _: None
        await cluster.stop(0)
        await cluster.add()
        assert await count.handle("c").result() == calls == [0, 1]


@on_cluster(app, nodes=2, needs_virtual_time=True)
async def test_a_long_run_is_not_replayed_for_each_signal(cluster: Cluster) -> None:
    run, replays = await collect.start(), []
    for _ in range(2):
        for _ in range(20):
            await run.signal(added, 1)
            await asyncio.sleep(0.5)
        replays.append(len(calls))
    assert replays[0] == replays[1]
    await asyncio.sleep(15)
    assert (await run.status()).waits_for == ("added",)  # It has left its node.
    await run.signal(added, 0)
    assert await run.result() == 40


async def test_waits_take_no_time_in_run_workflow() -> None:
    async with asyncio.timeout(60):  # They last for over ten minutes.
        assert await run_workflow(app, patient, crash_at="") is None


@app.task
async def remind(number: int) -> None: ...


@virtual
async def test_the_nodes_share_a_burst_of_timers() -> None:
    async with FaultyCluster(app, nodes=3, lease_s=30) as cluster:
        at = datetime.now(UTC) + timedelta(seconds=60)
        runs = [await remind.options(at=at).start(number) for number in range(1200)]
        cluster.fault = lambda _: ("slow", 0.05)  # So the timers of the second page are overdue.
        cluster.writes.clear()
        for run in runs:
            await run.result()
        firings = sum("/runs/timer/" in write for write in cluster.writes)
        assert 1200 <= firings < 1500
