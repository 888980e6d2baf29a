"""The body of a workflow is ordinary asyncio: tasks, timeouts, locks and queues work, and survive crashes."""

import asyncio
import random
import time
from collections.abc import Awaitable
from contextlib import suppress
from dataclasses import dataclass

import anyio
import pytest
from virtual import FaultyCluster, deploy, on_cluster, until, virtual

from coterie import App, Handle, first, now, receive, sleep, step, step_key, uninterrupted
from coterie.errors import Cancelled, Parked
from coterie.testing import Cluster, run_workflow

app = App("ordinary")
number = app.signal("number", int)
told: list[str] = []


@pytest.fixture(autouse=True)
def _forget() -> None:
    told.clear()


@app.error
class Declined(Exception):
    """The bank says no."""


async def do(what: str, seconds: float = 0.0) -> str:
    told.append(f"begin {what}")
    await asyncio.sleep(seconds)
    if what == "declined":
        raise Declined
    told.append(f"end {what}")
    return what


async def undo(what: str, seconds: float = 0.0) -> None:
    told.append(f"undo {what}")


async def cancel(run: Handle[None]) -> None:
    await run.cancel()
    with pytest.raises(Cancelled):
        await run.result()


@app.workflow
async def pipeline() -> list[str]:
    queue, results = asyncio.Queue[str](maxsize=1), list[str]()

    async def worker() -> None:
        while item := await queue.get():
            results.append(await step(do, item))

    async with asyncio.TaskGroup() as group:
        workers = [group.create_task(worker()) for _ in range(2)]
        for item in [*"abc", *[""] * len(workers)]:
            await queue.put(item)
    results += [
        await each for each in asyncio.as_completed([asyncio.create_task(step(do, each)) for each in "de"])
    ]
    return sorted(results)


@pytest.mark.ci
@virtual
async def test_queues_and_groups_give_the_same_result_whichever_write_the_node_dies_at() -> None:
    assert await run_workflow(app, pipeline) == [*"abcde"]


@app.workflow
async def crowd() -> int:
    lock, found = asyncio.Lock(), list[str]()

    async def look() -> None:
        async with lock:
            if not found:
                found.append(await step(do, "look"))

    await asyncio.gather(*(look() for _ in range(300)))
    return len(found)


@on_cluster(app)
async def test_many_tasks_pass_a_lock_without_a_step() -> None:
    assert await crowd() == 1


@app.workflow
async def worker_dies() -> None:
    worker = asyncio.create_task(step(do, "declined"))  # noqa: F841, RUF006
    await asyncio.Event().wait()


@on_cluster(app)
async def test_a_deadlock_names_the_error_of_a_task() -> None:
    with pytest.raises(Parked, match=r"nothing can wake it. One of its tasks raised Declined"):
        await worker_dies()


# Cancellation.


@app.workflow
async def limited() -> str:
    slots = asyncio.Semaphore(1)

    async def in_turn(work: Awaitable[str]) -> str:
        async with slots:
            return await work

    with suppress(TimeoutError):
        async with asyncio.timeout(5):
            await asyncio.gather(*(in_turn(step(do, name, 10)) for name in "abc"))
    return "in time"


@on_cluster(app, needs_virtual_time=True)
async def test_a_step_that_a_timeout_keeps_from_beginning_is_no_forgotten_await() -> None:
    assert await limited() == "in time"


@app.workflow
async def pays(seconds: float) -> str:
    async with asyncio.timeout(5):
        return await step(do, "charge", seconds, pivot=True)


@pytest.mark.parametrize("seconds", [1, 50])
@virtual
async def test_a_pivot_within_a_timeout_runs_once_and_returns(seconds: float) -> None:
    async with FaultyCluster(app):
        assert await pays(seconds) == "charge"
    assert told == ["begin charge", "end charge"]


@app.workflow
async def pays_later() -> None:
    with suppress(asyncio.CancelledError):
        await sleep(60)
    await step(do, "charge", pivot=True)


@on_cluster(app, needs_virtual_time=True)
async def test_no_pivot_begins_in_a_cancelled_run() -> None:
    run = await pays_later.start()
    await asyncio.sleep(1)
    await cancel(run)
    assert told == []


@app.workflow
async def races(timeout_s: float) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await first(step(do, "quick", 1, undo=undo), step(do, "slow", 20, undo=undo))
    await sleep(1)
    await step(do, "last")


@on_cluster(app, needs_virtual_time=True)
async def test_a_timeout_undoes_the_winner_of_first_that_it_hides() -> None:
    await races(10)
    assert [each for each in told if each.startswith("undo")] == ["undo slow", "undo quick"]


@on_cluster(app, needs_virtual_time=True)
async def test_a_fork_replays_the_undos_and_timers_before_it() -> None:
    run = await races.start(100)
    await run.result()
    told.clear()
    await (await run.fork("4")).result()
    assert told == ["begin last", "end last"]


@app.workflow
async def impatient(interruptible: bool) -> float:
    began = now()
    try:
        async with asyncio.timeout(5):
            await step(do, "book", 50, undo=undo, interruptible=interruptible)
    except TimeoutError:
        await step(do, "apologise")
    return (now() - began).total_seconds()


@on_cluster(app, needs_virtual_time=True)
async def test_a_timeout_waits_for_a_step_and_then_undoes_it() -> None:
    assert 50 <= await impatient(False) < 51
    assert told == ["begin book", "end book", "undo book", "begin apologise", "end apologise"]


@on_cluster(app, needs_virtual_time=True)
async def test_a_timeout_interrupts_a_step_that_allows_it() -> None:
    assert 5 <= await impatient(True) < 6
    assert told == ["begin book", "undo book", "begin apologise", "end apologise"]


@app.workflow
async def two_steps(has_undo: bool = True) -> None:
    await step(do, "long", 30, undo=undo if has_undo else None)
    await step(do, "next")


@on_cluster(app, nodes=3, needs_virtual_time=True)
async def test_cancelling_a_run_lets_the_attempt_in_progress_finish_and_begins_no_other_step() -> None:
    run = await two_steps.start()
    await until(lambda: told)
    await cancel(run)
    assert told == ["begin long", "end long", "undo long"]


@pytest.mark.parametrize(("has_undo", "rest"), [(False, ["begin long", "end long"]), (True, ["undo long"])])
@on_cluster(app, needs_virtual_time=True)
async def test_a_step_that_a_cancel_waits_for_is_finished_or_undone_by_the_next_node(
    cluster: Cluster, has_undo: bool, rest: list[str]
) -> None:
    run = await two_steps.start(has_undo)
    await until(lambda: told)
    await run.cancel()
    await asyncio.sleep(10)
    await cluster.kill(0)
    await cluster.add()
    await cancel(two_steps.handle(run.id))
    assert told == ["begin long", *rest]


@app.task
async def slow_task() -> None:
    await do("task", 600)


@app.workflow
async def waits_for_a_task() -> None:
    await step(slow_task)


@on_cluster(app)
async def test_tasks_are_interrupted_by_default_alone_and_as_steps() -> None:
    for workflow in (slow_task, waits_for_a_task):
        told.clear()
        run = await workflow.start()
        await until(lambda: told)
        await cancel(run)
        assert told == ["begin task"]


async def unstorable() -> object:
    told.append("tried")
    return object()


@app.workflow
async def stuck_in_a_step() -> None:
    try:
        await step(lambda: unstorable(), key="only")  # noqa: PLW0108 - a lambda has no declared result
    finally:
        await step(do, "clean")


@on_cluster(app)
async def test_cancelling_a_parked_run_does_not_try_its_step_again() -> None:
    run = await stuck_in_a_step.start()
    with pytest.raises(Parked):
        await run.result()
    await cancel(run)
    assert told == ["tried", "begin clean", "end clean"]


@app.workflow
async def cleans_up() -> None:
    async def clean_up() -> None:
        await step(do, "stop", 10)
        await step(do, "release")

    await uninterrupted(clean_up())
    await step(do, "after")


@on_cluster(app, needs_virtual_time=True)
async def test_a_cancel_skips_no_step_of_an_uninterrupted_cleanup() -> None:
    run = await cleans_up.start()
    await until(lambda: told)
    await cancel(run)
    assert told == ["begin stop", "end stop", "begin release", "end release"]


@app.workflow
async def group_fails() -> None:
    await step(do, "before", undo=undo)
    async with asyncio.TaskGroup() as group:
        group.create_task(step(do, "sibling", 10, undo=undo))
        group.create_task(step(do, "declined", 1))


@on_cluster(app, needs_virtual_time=True)
async def test_a_group_of_declared_errors_fails_the_run_with_the_first() -> None:
    with pytest.raises(Declined):
        await group_fails()
    assert told[-3:] == ["end sibling", "undo sibling", "undo before"]


@app.workflow
async def with_anyio() -> bool:
    with anyio.move_on_after(5) as scope:
        async with anyio.create_task_group() as group:
            group.start_soon(lambda: step(do, "slow", 20))
            group.start_soon(anyio.sleep_forever)
    await anyio.sleep(100)  # The body is replayed after that.
    return scope.cancelled_caught


@on_cluster(app, needs_virtual_time=True)
async def test_the_scopes_of_anyio_wait_for_a_step_too() -> None:
    assert await with_anyio()
    assert told == ["begin slow", "end slow"]


# Timers and signals.


@app.workflow
async def jittered() -> list[str]:
    async def wake(name: str) -> str:
        await asyncio.sleep(random.uniform(60, 120))
        return await step(do, name)

    return await asyncio.gather(*map(wake, "abcdef"))


@on_cluster(app, needs_virtual_time=True)
async def test_random_jitter_in_a_workflow_is_harmless() -> None:
    assert await jittered() == [*"abcdef"]
    assert len(told) == 12


@app.workflow
async def until_noon(noon: float) -> None:
    await sleep(max(0, noon - time.time()))


@on_cluster(app, needs_virtual_time=True)
async def test_a_delay_from_the_real_clock_does_not_end_early_after_a_replay() -> None:
    run = await until_noon.start(noon := time.time() + 600)
    await asyncio.sleep(400)
    await run.signal(number, 0)
    await run.result()
    assert time.time() >= noon


@app.workflow
async def two_alarms() -> dict[str, int]:
    async def alarm(seconds: int) -> tuple[str, int]:
        await asyncio.sleep(seconds)
        return str(seconds), int((now() - began).total_seconds() // 10 * 10)

    began = now()
    return dict(await asyncio.gather(*map(alarm, sorted([100, 500], reverse=bool(told)))))


@on_cluster(app, needs_virtual_time=True)
async def test_timers_keep_their_deadlines_if_a_replay_sets_them_in_another_order() -> None:
    run = await two_alarms.start()
    await asyncio.sleep(50)
    told.append("a new Python")
    assert await run.result() == {"100": 100, "500": 500}


@app.workflow
async def rounds(left: int) -> int:
    async with asyncio.timeout(5 if left else 500):
        await asyncio.gather(step(do, "round"), asyncio.sleep(1 if left else 100))
        return await rounds.continue_as_new(left - 1) if left else 0


@on_cluster(app, needs_virtual_time=True)
async def test_no_timer_outlasts_continue_as_new() -> None:
    assert await rounds(2) == 0


@app.workflow
async def listener() -> list[int]:
    got: list[int] = []

    async def handler() -> None:
        try:
            while True:
                got.append(await receive(number))
        finally:
            await step(do, "hang up")

    task = asyncio.create_task(handler())  # noqa: F841, RUF006 - the end of the body cancels it
    await asyncio.sleep(300)
    return got


@on_cluster(app, needs_virtual_time=True)
async def test_a_task_handles_signals_until_the_body_ends(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    run = await listener.start()
    for value in range(3):
        await listener.handle(run.id).signal(number, value)
        await asyncio.sleep(30)
        await deploy(cluster, app)
    assert await listener.handle(run.id).result() == [0, 1, 2]
    assert told == ["begin hang up", "end hang up"]
    assert "has returned without awaiting its task listener.<locals>.handler" in caplog.text


# Keys.


@dataclass
class Invoice:
    number: int

    async def charge(self) -> None:
        told.append(f"{self.number} {step_key()}")
        await asyncio.sleep(60 * (self.number - 1))


@app.workflow
async def charge_all() -> None:
    invoices = sorted(map(Invoice, (1, 2, 3)), key=lambda each: -each.number if told else each.number)
    await asyncio.gather(*(step(invoice.charge, key=invoice.number) for invoice in invoices))


@on_cluster(app, needs_virtual_time=True)
async def test_the_key_of_a_step_keeps_its_record_and_idempotency_key_with_its_item(cluster: Cluster) -> None:
    run = await charge_all.start()
    await asyncio.sleep(10)
    await cluster.kill(0)
    await cluster.add()
    await charge_all.handle(run.id).result()
    assert sorted(told[3:]) == sorted(told[1:3])
    assert len({each.split()[1] for each in told}) == 3
