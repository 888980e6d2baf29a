"""`app.runs(...)`: actions on many runs, who may take them, and what a run says about its attempts."""

import asyncio
import re
from collections import Counter
from typing import Any

import pytest
from core.runs.real_nodes import eventually, running
from payload_codecs import Encrypting
from virtual import FaultyCluster, deploy, entries, on_cluster, until, virtual

from coterie import App, Principal, Retry, acting_as, sleep, step
from coterie._ops.admin.run_details import show_run
from coterie._ops.admin.runs import run_overview
from coterie.errors import InvalidArgument, NotFound, PermissionDenied, RemoteError, Unavailable
from coterie.testing import Cluster

app = App("shop")
line = app.queue("line", concurrency=1)
calls: Counter[object] = Counter()
MANY = 60
"""More runs than an action changes at once."""


@pytest.fixture(autouse=True)
def _forget() -> None:
    calls.clear()


@app.task(retry=Retry(attempts=1))
async def bill(customer: int) -> None:
    calls[customer] += 1
    raise KeyError("vat")


@app.task
async def echo(text: str) -> str:
    calls[text] += 1
    return text


async def start_echo() -> None:
    await echo.options(id="started", attributes={"plan": "own"}).start("started")


@app.workflow
async def order() -> None:
    await step(echo, "child")
    await step(start_echo)
    await sleep(60)


async def until_count(count: int, **given: Any) -> None:
    async def is_reached() -> bool:
        return await app.runs(**given).count() == count

    await until(is_reached)


async def fail_many() -> None:
    await asyncio.gather(*(bill.options(id=str(number)).start(number) for number in range(MANY)))
    await until_count(MANY, status="failed")


def cursor_in(error: BaseException) -> str:
    [cursor] = re.findall(r"after='(.*)'", error.__notes__[-1])
    return cursor


# Actions.


@pytest.mark.ci
async def test_a_retry_touches_each_run_once_although_it_fails_again(engine_url: str) -> None:
    async with running(app, engine_url):
        await fail_many()
        outcome = await app.runs(error="KeyError: vat").retry()
        await until_count(MANY, status="failed")
    assert sorted(outcome.changed) == sorted(f"bill/{number}" for number in range(MANY))
    assert not outcome.after
    assert calls == dict.fromkeys(range(MANY), 2)


@pytest.mark.ci
@virtual
async def test_a_cancelled_action_says_how_to_continue() -> None:
    async with FaultyCluster(app) as cluster:
        await fail_many()
        cluster.once("/run/bill/", ("slow", 2))
        retrying = asyncio.create_task(app.runs(task="bill").retry())
        await asyncio.sleep(1)
        retrying.cancel()
        with pytest.raises(asyncio.CancelledError) as raised:
            await retrying
        await until_count(MANY, status="failed")
        assert set(calls.values()) == {1, 2}
        await app.runs(task="bill").retry(after=cursor_in(raised.value))
        await until_count(MANY, status="failed")
    assert calls == dict.fromkeys(range(MANY), 2)


@pytest.mark.ci
@virtual
async def test_an_outage_names_the_runs_in_doubt_and_how_to_continue() -> None:
    async with FaultyCluster(app) as cluster:
        await fail_many()
        [latest] = await bill.find(limit=1)
        cluster.once(f"/run/bill/{latest.id}/", ("lost", 0))
        with pytest.raises(Unavailable) as raised:
            await app.runs(task="bill").retry()
        assert raised.value.__notes__[-2].endswith(f"check them: bill/{latest.id}")
        await until_count(MANY, status="failed")
        await app.runs(task="bill").retry(after=cursor_in(raised.value))
        await until_count(MANY, status="failed")
    assert calls == dict.fromkeys(range(MANY), 2)


@on_cluster(app)
async def test_an_action_without_a_filter_needs_all() -> None:
    await echo.options(id="later", after_s=60).start("later")
    for runs in (app.runs(), app.runs(task="", status=[], arguments={}, since=None)):
        for action in (runs.retry, runs.cancel, runs.delete):
            with pytest.raises(InvalidArgument, match="all runs"):
                await action()
    assert (await app.runs().cancel(all=True)).changed == ["echo/later"]


@on_cluster(app, needs_virtual_time=True)
async def test_an_action_is_audited_with_its_filter_and_count(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "coterie.audit")
    await echo("old")
    await asyncio.sleep(90)
    await echo("new")
    await app.runs(since="1m").delete()
    [audited] = [message for message in caplog.messages if "runs delete" in message]
    assert "count=1" in audited
    assert "1m" in audited
    assert len(await echo.find(arguments={"text": "old"})) == 1


@on_cluster(app)
async def test_a_principal_finds_only_its_own_runs_unless_it_is_an_operator() -> None:
    await echo("secret")
    with acting_as(Principal("user", "ada")):
        await echo.options(id="own")("secret")
        assert [run.id for run in await echo.find(arguments={"text": "secret"})] == ["own"]
        runs = app.runs(task="echo")
        for method in (runs.find, runs.count, runs.retry, runs.cancel, runs.delete):
            with pytest.raises(PermissionDenied):
                await method()
    with acting_as(Principal("user", "bob", roles=("coterie-operator",))):
        assert len((await runs.delete()).changed) == 2


@virtual
async def test_encrypted_arguments_cannot_be_searched() -> None:
    hidden = App("hidden", payload_codec=Encrypting())
    hidden.task(start_echo)
    async with Cluster(hidden, nodes=1):
        with pytest.raises(InvalidArgument, match="hides the arguments"):
            await hidden.runs(arguments={"text": "secret"}).find()


@app.task(retry=Retry(attempts=1))
async def tidy() -> None:
    calls["found"] = len(await app.runs(task="tidy", since="1h").find())
    calls["counted"] = await app.runs(task="tidy").count()
    await app.runs(task="echo").delete()


@on_cluster(app)
async def test_a_task_with_a_journal_may_search_but_not_act() -> None:
    with pytest.raises(InvalidArgument, match="exactly once"):
        await tidy()
    assert calls == {"found": 1, "counted": 1}


# Deleting.


@on_cluster(app, needs_virtual_time=True)
async def test_open_runs_and_the_results_that_they_need_are_not_deleted() -> None:
    run = await order.start()
    await until_count(2, status="done")
    await until_count(1, status="waiting")
    outcome = await app.runs(status=["done", "waiting"]).delete()
    assert (len(outcome.changed), len(outcome.refused)) == (0, 3)
    await run.result()
    await asyncio.sleep(1)
    assert len((await app.runs().delete(all=True)).changed) == 3


@on_cluster(app)
async def test_the_chunks_of_a_batch_are_not_deleted() -> None:
    batch = await echo.map(["a"] * 4, chunk=2)
    await until_count(2, status="done")
    assert len((await app.runs(task="echo").delete()).refused) == 2
    assert await batch.reduce(str.__add__, "") == "aaaa"


@pytest.mark.ci
async def test_a_deleted_run_leaves_no_keys_and_its_id_runs_again(engine_url: str) -> None:
    large = "x" * 1_200_000

    async def delete_all() -> bool:
        return not (await app.runs(search="doomed").delete()).refused  # A run may still be cleaning up.

    async with running(app, engine_url):
        for _ in range(2):
            await echo.options(id="doomed", queue=line, attributes={"user": "ada"})(large)
            with pytest.raises(RemoteError):
                await bill.options(id="doomed")(1)
            await eventually(delete_all)
            assert [
                each.key for each in await entries(echo._definition.runs().store, app) if "doomed" in each.key
            ] == []
            with pytest.raises(NotFound):
                await echo.handle("doomed").status()
    assert list(calls.values()) == [2, 2]


# What a run shows.


@on_cluster(app, needs_virtual_time=True)
async def test_children_inherit_the_attributes_that_they_do_not_set() -> None:
    await order.options(attributes={"user": "ada", "plan": "pro"})()
    assert await app.runs(attributes={"user": "ada"}).count() == 3
    assert await app.runs(attributes={"plan": "pro"}).count() == 2
    assert [run.id for run in await echo.find(attributes={"plan": "own"})] == ["started"]


@app.task(queue=line, retry=Retry(attempts=2, base_s=100))
async def work(failures: int = 0) -> None:
    await asyncio.sleep(5)
    calls["work"] += 1
    if calls["work"] <= failures:
        raise OSError("busy")


@app.workflow(queue=line)
async def loop(turns: int) -> None:
    if turns:
        await loop.continue_as_new(turns - 1)


@on_cluster(app, needs_virtual_time=True)
async def test_waiting_time_is_apart_from_running_time_and_survives_a_deployment(cluster: Cluster) -> None:
    for number in range(4):
        await work.options(id=str(number)).start()
    await loop.options(id="last").start(1)
    await work.options(id="delayed", after_s=30)()
    await deploy(cluster, app)
    runtime = cluster.nodes[0].runtime
    expected = {"work/0": (0, 5), "work/3": (15, 5), "work/delayed": (0, 5), "loop/last": (20, 0)}
    for path, times_s in expected.items():
        shown = await show_run(runtime, path)
        assert (shown.waiting_s, shown.running_s) == pytest.approx(times_s, abs=0.5), path
    [figures] = [each for each in (await run_overview(runtime)).tasks if each.task == "work"]
    assert (figures.waiting_s, figures.running_s) == pytest.approx((5, 5), abs=0.5)


@on_cluster(app, needs_virtual_time=True)
async def test_a_run_shows_its_last_error_and_its_next_attempt(cluster: Cluster) -> None:
    run = await work.options(id="flaky").start(failures=1)
    await until_count(1, status="retrying", error="OSError: busy")
    retrying = await run.status()
    assert (retrying.attempt, retrying.last_error) == (2, "OSError: busy")
    await run.result()
    done = await run.status()
    assert (done.attempt, done.error, done.last_error, done.next_attempt) == (2, "", "OSError: busy", None)
    shown = await show_run(cluster.nodes[0].runtime, "work/flaky")
    assert shown.ended == pytest.approx(retrying.next_attempt.timestamp() + 5, abs=0.5)
    assert (shown.waiting_s, shown.running_s) == pytest.approx((0, 5), abs=0.5)


@app.task(timeout_s=1, retry=Retry(attempts=2, base_s=10))
async def hang() -> None:
    await asyncio.sleep(60)


@on_cluster(app, needs_virtual_time=True)
async def test_an_error_of_coterie_has_one_name_while_a_run_retries_and_after_it_has_failed() -> None:
    await hang.start()
    for status in ("retrying", "failed"):
        await until_count(1, status=status)
        assert await app.runs(error="DeadlineExceeded").count() == 1, await hang.find()
