"""A workflow that waits for a child or a long backoff leaves its node, and nothing keeps it from waking."""

import asyncio
import time
from contextlib import suppress
from random import Random

import pytest
import servers
from virtual import FaultyCluster, simulate, until, virtual

from coterie import App, Retry, first, gather, receive, sleep, step
from coterie._ops.admin.run_details import show_run
from coterie.errors import Cancelled, Parked
from coterie.testing import Cluster, run_workflow

app = App("family")
go = app.signal("go", int)
single = app.queue("single", concurrency=1)
HOURLY = Retry(attempts=3, base_s=3600, longest_s=3600)
calls: list[str] = []


@pytest.fixture(autouse=True)
def _no_calls() -> None:
    calls.clear()


@app.workflow
async def listen() -> int:
    return 1 // await receive(go)


@app.workflow
async def nap(seconds: float) -> float:
    await sleep(seconds)
    return seconds


@app.task
async def work(seconds: float) -> float:
    await asyncio.sleep(seconds)
    return seconds


@app.workflow
async def parent() -> int:
    return await step(listen.options(id="child"))


@app.workflow
async def family(delays: list[float]) -> float:
    return sum(await gather(step(nap if at % 2 else work, each) for at, each in enumerate(delays)))


@app.workflow
async def lend() -> list[float]:
    return await gather(step(nap.options(queue=single), 30.0 + each) for each in range(3))


@app.workflow
async def race(child_s: float, own_s: float) -> int:
    return (await first(step(nap, child_s), sleep(own_s)))[0]


async def fail() -> None:
    calls.append("fail")
    raise OSError(f"attempt {len(calls)}")


@app.workflow
async def insist() -> None:
    await gather(step(fail, retry=HOURLY), receive(go))


async def has_left(run) -> None:
    while (await run.status()).status != "waiting":
        await asyncio.sleep(0.25)


@pytest.mark.parametrize("end", ["result", "bug", "cancel", "terminate"])
@virtual
async def test_a_parent_leaves_and_wakes_however_its_child_settles(end: str) -> None:
    async with FaultyCluster(app) as cluster:
        run, child = await parent.start(), listen.handle("child")
        await asyncio.sleep(5)
        page = await show_run(cluster.nodes[0].runtime, run.path)
        assert (page.status, page.story) == ("waiting", "waits for its children")
        await asyncio.sleep(60)
        async with asyncio.timeout(1):
            await (
                child.signal(go, int(end == "result")) if end in {"result", "bug"} else getattr(child, end)()
            )
            with suppress(Parked, Cancelled):
                assert await run.result() == 1


@pytest.mark.parametrize("fault", ["lost", "late", "slow", "frozen", "killed"])
def test_no_fault_at_any_write_loses_a_wake(fault: str) -> None:
    async def scenario(at: int) -> bool:
        dice = Random(at)  # Parents leave after two seconds, so some children end while theirs does.
        delays = [dice.choice((dice.uniform(1.9, 2.1), 2.0, 5.0)), dice.uniform(4, 25)]
        async with FaultyCluster(app, nodes=2) as cluster:
            run = await family.start(delays)
            writes = iter(range(1000))
            cluster.fault = lambda write: (fault, 2.0) if "/run" in write and next(writes) == at else None
            async with asyncio.timeout(120):
                while (status := (await run.status()).status) != "done":
                    assert status != "parked"
                    await asyncio.sleep(2)
            assert await run.result() == sum(delays)
            return next(writes) > at

    struck = [simulate(lambda at=at: scenario(at), at) for at in range(24)]
    assert struck[:8] == [True] * 8
    assert not struck[-1]


@virtual
async def test_a_parent_lends_its_slot_from_the_engine() -> None:
    async with FaultyCluster(app):
        run = await lend.options(queue=single).start()
        async with asyncio.timeout(10):
            await has_left(run)
        async with asyncio.timeout(100):
            assert await run.result() == [30, 31, 32]


@pytest.mark.parametrize(("child_s", "own_s"), [(100, 200), (200, 100)])
@virtual
async def test_a_waiting_parent_keeps_its_own_timer(child_s: int, own_s: int) -> None:
    async with FaultyCluster(app, lease_s=30):
        began = time.monotonic()
        run = await race.start(child_s, own_s)
        await has_left(run)
        assert await run.result() == (own_s < child_s)
        assert time.monotonic() - began < 102


async def test_the_test_helper_skips_the_sleep_of_a_child() -> None:
    assert await run_workflow(app, race, 86_400.0, 3 * 86_400.0, crash_at="") == 0


@pytest.mark.parametrize("retry_after_s", [0, 0.001, 30])
@virtual
async def test_a_long_backoff_is_shown_kept_and_ended_by_a_retry(retry_after_s: float) -> None:
    async with FaultyCluster(app, lease_s=30) as cluster:
        run = await insist.start()
        while not (await run.status()).error:
            await asyncio.sleep(0.001)
        await asyncio.sleep(retry_after_s)
        await run.retry()
        async with asyncio.timeout(3):
            await until(lambda: len(calls) == 2)
        await has_left(run)
        await run.signal(go, 1)  # It wakes the run, which then goes on with its backoff.
        await asyncio.sleep(60)
        status = await run.status()
        assert (len(calls), status.status, status.attempt) == (2, "waiting", 3)
        assert "attempt 2" in status.error
        [failing] = [
            each for each in (await show_run(cluster.nodes[0].runtime, run.path)).steps if each.step == "fail"
        ]
        assert (failing.state, len(failing.failed_attempts)) == ("waits", 2)
        await run.cancel()
        async with asyncio.timeout(3):
            await until(lambda: len(calls) == 3)


def test_a_test_cluster_skips_a_long_backoff() -> None:
    with Cluster(app).sync as cluster:
        run = insist.sync.start()
        while run.status().status != "waiting":
            time.sleep(0.01)
        cluster.run_until_idle()
    assert len(calls) == 3


@app.workflow
async def clean_up() -> None:
    try:
        await receive(go)
    finally:
        await gather(step(fail, retry=HOURLY), step(nap, 15.0), step(nap, 30.0))


@virtual
async def test_a_wake_of_a_cancelled_run_uses_no_attempt() -> None:
    async with FaultyCluster(app):
        run = await clean_up.start()
        await has_left(run)
        await run.cancel()
        await asyncio.sleep(60)
    assert calls == ["fail"]


@pytest.mark.parametrize("how", ["failure", "cancellation", "lost race"])
@virtual
async def test_a_run_leaves_its_node_during_the_long_backoff_of_an_undo(how: str) -> None:
    app, refunds, reported, is_fixed = App("shop"), [], [], []
    app.on_failure(lambda error, _run: reported.append(str(error)))

    async def refund(_seconds: float) -> None:
        refunds.append(asyncio.get_running_loop().time())
        if not is_fixed:
            raise OSError("the bank is down")

    async def charge(seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def ship() -> None:
        raise KeyError("no stock")

    @app.workflow
    async def order() -> None:
        if how == "lost race":
            await first(step(charge, 5.0, undo=refund), sleep(1))
            return
        await step(charge, 0.0, undo=refund)
        await (step(ship, retry=Retry(attempts=1)) if how == "failure" else sleep(3600))

    async with FaultyCluster(app, lease_s=30) as cluster:
        run = await order.start()
        if how == "cancellation":
            await has_left(run)
            await run.cancel()
        await until(lambda: len(refunds) == 15, 1000)
        await asyncio.sleep(5)
        page = await show_run(cluster.nodes[0].runtime, run.path)
        [undo] = [each for each in page.steps if each.step == "undo charge"]
        assert (page.status, undo.state, undo.failed_attempts[-1].number) == ("waiting", "waits", 15)
        assert "the bank is down" in page.story
        assert page.choices[0].action == "retry"
        await cluster.kill(0)
        await cluster.add()
        await until(lambda: len(refunds) == 16)
        assert 30 <= refunds[-1] - refunds[-2] <= 62
        await asyncio.sleep(5)
        is_fixed.append(True)
        await run.retry()
        await asyncio.sleep(3)
        ended = {"failure": "failed", "cancellation": "cancelled", "lost race": "done"}[how]
        assert ((await run.status()).status, len(refunds)) == (ended, 17)
    assert len(reported) == (how == "failure")


@app.task
async def toggle(*, is_on: bool) -> None:
    calls.append(f"toggle {is_on}")


@app.workflow
async def toggle_and_wait() -> None:
    await step(toggle, is_on=True, undo=toggle)
    await receive(go)


@virtual
async def test_a_task_can_undo_itself() -> None:
    async with FaultyCluster(app):
        run = await toggle_and_wait.start()
        await has_left(run)
        await run.cancel()
        with pytest.raises(Cancelled):
            await run.result()
    assert len(calls) == 2


@virtual
async def test_callers_poll_by_the_age_of_their_own_wait() -> None:
    async with FaultyCluster(app, lease_s=30) as cluster, cluster.caller():
        patient = [asyncio.ensure_future(nap(3600.0)) for _ in range(200)]
        await asyncio.sleep(60)
        began = time.monotonic()
        await nap(0.05)
        assert time.monotonic() - began < 0.1
        for request in patient:
            request.cancel()


@pytest.mark.servers("postgres")
async def test_a_claim_does_not_grow_with_the_queues_that_are_idle(monkeypatch) -> None:
    many = App("many")
    queues = [many.queue(f"customer{number}") for number in range(60)]
    echo = many.task(work.function)
    async with Cluster(many, nodes=1, engine=servers.postgres_url()) as cluster:
        for queue in queues:
            await echo.options(queue=queue).run(0)
        table = cluster.nodes[0].runtime.ports.store_engine.run_table
        sizes, claim = [], table.claim
        monkeypatch.setattr(table, "claim", lambda each: sizes.append(len(each.queues)) or claim(each))
        await echo.options(queue=queues[0]).run(0)
    assert 0 < max(sizes) < 20
