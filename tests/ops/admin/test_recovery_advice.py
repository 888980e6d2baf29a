"""What the operator's tools say and do about runs that have failed or are stuck."""

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator
from contextlib import suppress
from typing import Any
from unittest.mock import patch

import msgspec
import pytest
from virtual import on_cluster

from coterie import App, CoterieError, Retry, Workflow, gather, step
from coterie._core.runs.filters import Filter
from coterie._core.runs.journal import OnRetry
from coterie._core.runs.state import RunRecord
from coterie._ops.admin.run_changes import fork_runs, retry_runs
from coterie._ops.admin.run_details import RunDetail, show_run
from coterie._ops.admin.runs import runs_of
from coterie._ops.admin.schedules import schedules, unpark_tick
from coterie.errors import InvalidArgument
from coterie.testing import Cluster
from coterie.testing.replays import RecordedRun, record_run, replay_run

app = App("advice")
notes = app.map("notes", str)
calls = Counter[str]()
ONCE = Retry(attempts=1)
SLOWLY = Retry(attempts=5, base_s=3000, longest_s=3000)


@pytest.fixture(autouse=True)
def reset_calls() -> None:
    calls.clear()


async def book() -> str:
    await asyncio.sleep(1)
    return "booked"


async def unbook() -> None: ...


async def mail() -> None:
    calls["mail"] += 1
    await notes.put("mail", "begun")
    raise KeyError("SMTP_HOST")


async def mail_then_hang() -> None:
    if calls["mail"]:
        await asyncio.sleep(1000)
    await mail()


failing_task = app.task(name="failing_task", retry=ONCE)(mail)
retrying_task = app.task(name="retrying_task", retry=SLOWLY)(mail)
repeatable_task = app.task(name="repeatable_task", retry=ONCE, repeatable=True)(mail)


@app.workflow
async def parked() -> None:
    raise ZeroDivisionError


@app.workflow
async def saga() -> None:
    await step(book, undo=unbook)
    await step(mail, retry=ONCE)


@app.workflow
async def cleaning() -> None:
    try:
        await step(mail, retry=ONCE)
    finally:
        await step(unbook)


@app.workflow
async def backing_off() -> None:
    await step(mail, retry=SLOWLY)


@app.workflow
async def catching() -> None:
    with suppress(KeyError):
        await step(mail, retry=ONCE)
    await step(book)


@app.workflow
async def branching() -> None:
    turn = asyncio.Lock()

    async def first_branch() -> None:
        async with turn:
            await step(mail_then_hang, retry=ONCE)

    async def second_branch() -> None:
        async with turn:
            await step(book)

    await gather(first_branch(), second_branch())


@app.cron("0 0 29 2 *")
async def leap_day() -> None:
    await notes.update("ticks", lambda marks: marks + "x", default="")
    raise KeyError("SMTP_HOST")


async def start_and_show(cluster: Cluster, name: str) -> RunDetail:
    run = await app.declared(Workflow)[name].options(id="1").start()
    await asyncio.sleep(5)
    return await show_run(cluster.nodes[0].runtime, run.path)


async def export(cluster: Cluster, path: str) -> RecordedRun:
    recorded = await record_run(runs_of(cluster.nodes[0].runtime), path)
    return msgspec.json.decode(msgspec.json.encode(recorded), type=RecordedRun)


@on_cluster(app, needs_virtual_time=True)
async def test_retry_is_advised_for_parked_retrying_and_failed_runs(cluster: Cluster) -> None:
    for name, status in {"parked": "parked", "retrying_task": "retrying", "failing_task": "failed"}.items():
        shown = await start_and_show(cluster, name)
        assert shown.status == status
        assert shown.choices[0].action == "retry"
        assert "repeats its effects" not in shown.choices[0].effect


@on_cluster(app, needs_virtual_time=True)
async def test_the_advice_says_that_a_repeatable_task_repeats_its_effects(cluster: Cluster) -> None:
    shown = await start_and_show(cluster, "repeatable_task")
    assert "repeats its effects" in shown.choices[0].effect


@on_cluster(app, needs_virtual_time=True)
async def test_fork_is_advised_with_the_reason_if_retry_would_refuse(cluster: Cluster) -> None:
    shown = await start_and_show(cluster, "saga")
    assert [each.action for each in shown.choices] == ["fork"]
    assert "has undone its step 'book'" in shown.retry_refusal
    forked = await fork_runs(cluster.nodes[0].runtime, ("saga/1",))
    assert forked.changed == ["saga/1.fork"]


@on_cluster(app, needs_virtual_time=True)
async def test_a_refusal_names_the_command_that_helps(cluster: Cluster) -> None:
    shown = await start_and_show(cluster, "cleaning")
    assert "`fork` from the failed step" in shown.retry_refusal


@on_cluster(app, needs_virtual_time=True)
async def test_a_run_shows_why_its_step_waits(cluster: Cluster) -> None:
    shown = await start_and_show(cluster, "backing_off")
    assert shown.status == "waiting"
    assert "attempt 2" in shown.story
    assert "SMTP_HOST" in shown.story
    assert [each.action for each in shown.choices] == ["retry", "cancel"]


@on_cluster(app, needs_virtual_time=True)
async def test_a_step_that_a_retry_will_reuse_is_shown_as_done(cluster: Cluster) -> None:
    await start_and_show(cluster, "branching")
    await branching.handle("1").retry()
    shown = await start_and_show(cluster, "branching")
    assert {each.step: each.state for each in shown.steps} == {
        "book": "done",
        "mail_then_hang": "in progress",
    }


@on_cluster(app, needs_virtual_time=True)
async def test_an_export_omits_the_archive_of_a_failed_step(cluster: Cluster) -> None:
    await start_and_show(cluster, "branching")
    failed = await export(cluster, "branching/1")
    await branching.handle("1").retry()
    retried = await export(cluster, "branching/1")
    for run in (failed, retried):
        assert [each.result for each in run.steps] == [msgspec.UNSET, "booked"]
        assert await replay_run(app, run) == ""
    assert [each.on_retry for each in retried.steps] == [OnRetry.EXECUTE, OnRetry.REUSE]


@on_cluster(app)
async def test_an_exported_error_keeps_its_type_in_a_replay(cluster: Cluster) -> None:
    await catching.options(id="1").run()
    assert await replay_run(app, await export(cluster, "catching/1")) == ""


@on_cluster(app)
async def test_a_bulk_retry_skips_a_run_that_has_failed_again_meanwhile(cluster: Cluster) -> None:
    runtime = cluster.nodes[0].runtime
    storage = runs_of(runtime).storage
    find = storage.find
    runs = [await failing_task.options(id=id_).start() for id_ in "abc"]

    async def wait_for_failures() -> None:
        for run in runs:
            with suppress(CoterieError):
                await run.result()

    async def find_after_each_failure(_storage: Any, wanted: Filter) -> AsyncGenerator[list[RunRecord]]:
        await wait_for_failures()
        async for page in find(wanted, 1):
            yield page
            await wait_for_failures()

    with patch.object(type(storage), "find", find_after_each_failure):
        outcome = await retry_runs(runtime, all_=True)
    assert sorted(outcome.changed) == [run.path for run in runs]
    assert calls["mail"] == 2 * len(runs)


@on_cluster(app, needs_virtual_time=True)
async def test_a_run_that_is_named_twice_is_retried_once(cluster: Cluster) -> None:
    shown = await start_and_show(cluster, "failing_task")
    outcome = await retry_runs(cluster.nodes[0].runtime, (shown.run, shown.run))
    assert outcome.changed + outcome.left == [shown.run]


@on_cluster(app, needs_virtual_time=True)
async def test_a_parked_tick_repeats_its_effects_only_with_restart(cluster: Cluster) -> None:
    runtime = cluster.nodes[0].runtime
    await leap_day.trigger()
    await asyncio.sleep(200)
    (schedule,) = (await schedules(runtime)).schedules
    (tick,) = schedule.history
    with pytest.raises(InvalidArgument, match="cannot be combined"):
        await unpark_tick(runtime, "leap_day", tick.tick, how="end", restart=True)
    for restart, marks in ((False, "x"), (True, "xx")):
        await unpark_tick(runtime, "leap_day", tick.tick, restart=restart)
        await asyncio.sleep(200)
        assert await notes.get("ticks") == marks
