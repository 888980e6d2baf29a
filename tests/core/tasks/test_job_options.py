"""What job queues are expected to have: uniqueness, limits, renamed tasks, retention, and at most once."""

import asyncio
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from virtual import FaultyCluster, deploy, entries, increment, until, virtual

from coterie import App, CoterieError, Node, NodeConfig, Retry, Transaction, step
from coterie._core.runs.control import cancel
from coterie._core.runs.watching import wait_until_settled
from coterie._ops.data import copy_data
from coterie.errors import InvalidArgument, InvalidConfiguration, KeyReused, NodeLost, NotFound, RemoteError
from coterie.testing import Cluster

DAY_S = 86400.0


@pytest.mark.parametrize("fails", [False, True])
@virtual
async def test_a_unique_id_is_taken_only_until_its_run_has_ended(fails: bool) -> None:
    app, calls = App("jobs"), list[int]()

    @app.task(retry=Retry(attempts=1))
    async def sync(number: int) -> int:
        calls.append(number)
        await asyncio.sleep(5)
        if fails and number == 1:
            raise OSError
        return number

    @app.transactional
    async def start(txn: Transaction, number: int) -> None:
        txn.start(starter, number)

    starter = sync.options(id="ada", unique=True, after_s=5)
    async with FaultyCluster(app, nodes=2):
        for _ in range(3):  # It waits, it waits, and it runs.
            await asyncio.gather(starter.start(1), starter.start(1), start(1))
            await asyncio.sleep(3)
        with pytest.raises(KeyReused):
            await starter.start(2)
        await asyncio.sleep(2)
        assert await asyncio.gather(starter.run(2), starter.run(2)) == [2, 2]
        await start(3)
        assert await sync.handle("ada").result() == 3
        assert (calls, [run.id for run in await sync.find()]) == ([1, 2, 3], ["ada"])


@virtual
async def test_the_backoff_of_a_task_frees_its_slot_and_keeps_its_count() -> None:
    app, calls = App("jobs"), list[tuple[str, float]]()

    @app.task(queue=app.queue("two", concurrency=2), retry=Retry(attempts=3, base_s=60, longest_s=60))
    async def job(name: str) -> None:
        calls.append((name, asyncio.get_running_loop().time()))
        if name != "good":
            raise OSError(name)

    async with FaultyCluster(app) as cluster, cluster.caller(store=cluster.store):
        bad = [await job.start(name) for name in ("bad", "worse")]
        async with asyncio.timeout(10):
            await job("good")
        await cluster.replace()
        for run in bad:
            with pytest.raises(RemoteError):
                await run.result()
        first, second, third = (at for name, at in calls if name == "bad")
        assert min(second - first, third - second) >= 30
        assert not [each for each in await entries(cluster.store, app) if "/slot/" in each.key]


@pytest.mark.parametrize(("concurrency", "most"), [(None, 100), (150, 150)])
@virtual
async def test_a_node_runs_a_hundred_async_tasks_unless_a_queue_says_otherwise(
    concurrency: Any, most: int
) -> None:
    app, running, seen = App("jobs"), set[int](), list[int]()

    @app.task(queue=concurrency and app.queue("wide", concurrency=concurrency))
    async def job(number: int) -> None:
        running.add(number)
        seen.append(len(running))
        await asyncio.sleep(5)
        running.remove(number)

    async with FaultyCluster(app):
        await asyncio.gather(*map(job, range(170)))
    assert (max(seen), len(seen)) == (most, 170)


@pytest.mark.ci
@virtual
async def test_async_tasks_that_wait_for_others_do_not_fill_the_node() -> None:
    app = App("jobs")

    @app.task
    async def inner(number: int) -> int:
        return number

    @app.task
    async def outer(number: int) -> int:
        await asyncio.sleep(1)
        return sum(await asyncio.gather(inner(number), inner(1)))

    async with FaultyCluster(app):
        assert await asyncio.gather(*map(outer, range(105))) == [*range(1, 106)]


def program(name: str, calls: list[int], **options: Any) -> tuple[App, Any, Any]:
    """Return an app with a task called `name`, and with one that all versions have."""
    app = App("jobs")
    queue = app.queue("line") if options.pop("queued", False) else None

    @app.task(name=name, queue=queue, **options)
    async def job(number: int) -> None:
        calls.append(number)

    @app.task(queue=queue)
    async def other() -> None: ...

    return app, job, other


@virtual
async def test_a_renamed_task_takes_the_runs_of_its_former_name() -> None:
    calls = list[int]()
    old, job, _ = program("mail", calls)
    new, renamed, _ = program("send_mail", calls, former_names=("mail",))
    async with FaultyCluster(old) as cluster:
        await job.options(after_s=30).start(1)
        await deploy(cluster, new)
        await renamed(2)
        await until(lambda: calls == [2, 1])


@pytest.mark.parametrize("queued", [False, True])
@virtual
async def test_runs_of_an_unknown_task_cost_others_nothing_and_wait_for_its_return(queued: bool) -> None:
    calls = list[int]()
    old, job, _ = program("mail", calls, queued=queued)
    new, _, other = program("send_mail", [], queued=queued)

    async def reads_for_other_runs() -> int:
        before = cluster.calls["get"] + cluster.calls["scan"]
        for _ in range(5):
            await other.options(after_s=0.1).run()
        return cluster.calls["get"] + cluster.calls["scan"] - before

    async with FaultyCluster(old) as cluster:
        await job.start_many([(number,) for number in range(120)], id=str, after_s=30)
        await deploy(cluster, new)
        usual = await reads_for_other_runs()
        await asyncio.sleep(60)
        assert await reads_for_other_runs() <= usual + 10
        await deploy(cluster, old)
        await until(lambda: len(calls) == 120)
    assert sorted(calls) == [*range(120)]


@virtual
async def test_a_task_without_retention_leaves_nothing_unless_it_fails() -> None:
    app = App("jobs")
    counts = app.map("counts", int)

    @app.task(keep_s=0, retry=Retry(attempts=1))
    async def job(fails: bool) -> int:
        await increment(counts, "calls")
        if fails:
            raise OSError
        return 7

    async with FaultyCluster(app) as cluster, cluster.caller(store=cluster.store):
        for _ in range(2):
            run = await job.start(False)
            await asyncio.sleep(1)
        assert await counts.get("calls") == 2
        assert not [each.key for each in await entries(cluster.store, app) if "/run" in each.key]
        with pytest.raises(InvalidArgument, match="keeps no results"):
            await run.result()
        assert await job.run(False) == 7
        await job.start(True)
        await asyncio.sleep(120)
        assert [run.status for run in await job.find()] == ["failed"]


@virtual
async def test_each_task_has_its_own_retention() -> None:
    app = App("jobs")

    @app.task(keep_s=100)
    async def brief() -> None: ...

    @app.task
    async def usual() -> None: ...

    async with FaultyCluster(app):
        first, second = await brief.start(), await usual.start()
        await asyncio.sleep(99)
        await first.result()
        await asyncio.sleep(10)
        await second.result()
        with pytest.raises(NotFound):
            await first.result()


@pytest.mark.parametrize("how", ["killed", "stopped too late", "stopped in time"])
@virtual
async def test_a_task_may_fail_instead_of_running_again_when_its_node_is_lost(how: str) -> None:
    app, calls, failures = App("jobs"), list[str](), list[BaseException]()
    counts = app.map("counts", int)
    app.on_failure(lambda error, _: failures.append(error))

    @app.task(crashed="fail")
    async def job(seconds: float) -> None:
        calls.append("began")
        await increment(counts, "calls")
        await asyncio.sleep(seconds)

    async with FaultyCluster(app) as cluster, cluster.caller(store=cluster.store):
        run = await job.start(1.5 if how == "stopped in time" else 100)
        await until(lambda: calls)
        await (cluster.kill(0) if how == "killed" else cluster.stop(0))
        await cluster.add()
        if how != "stopped in time":
            with pytest.raises(NodeLost):
                await run.result()
            assert (calls, [type(each) for each in failures]) == (["began"], [NodeLost])
            await run.retry()
        await run.result()
        assert len(calls) == (1 if how == "stopped in time" else 2)


def test_options_that_make_no_sense_are_refused() -> None:
    app = App("jobs")

    async def job() -> None: ...

    wrong: list[dict[str, Any]] = [
        {"keep_s": -1},
        {"expires": "soon"},
        {"crashed": "leave"},
        {"crashed": []},
        {"former_names": "old"},
    ]
    for options in wrong:
        with pytest.raises(InvalidConfiguration, match=next(iter(options))):
            app.task(**options)(job)
    with pytest.raises(InvalidArgument, match="requires an id"):
        app.task(job).options(unique=True)


@pytest.mark.parametrize("after_s", [100, 0], ids=["waiting", "running"])
@virtual
async def test_a_unique_id_is_free_as_soon_as_its_run_is_cancelled(after_s: float) -> None:
    app = App("reminders")

    @app.task
    async def remind(number: int) -> int:
        await asyncio.sleep(1)
        return number

    async with FaultyCluster(app) as cluster, cluster.caller():
        first = await remind.options(id="ada", unique=True, after_s=after_s).start(1)
        await asyncio.sleep(0.5)
        await first.cancel()
        assert await remind.options(id="ada", unique=True).run(2) == 2


@pytest.mark.ci
@virtual
async def test_runs_whose_arguments_no_node_understands_do_not_hold_up_their_queue() -> None:
    calls = list[int]()
    (old, job, _), new = program("mail", calls, queued=True), App("jobs")
    line = new.queue(job._definition.queue.name if job._definition.queue else "")

    @new.task(queue=line)
    async def mail(number: int, sender: str) -> None: ...

    @new.task(queue=line)
    async def other() -> None: ...

    async with FaultyCluster(old) as cluster:
        await job.start_many([(number,) for number in range(520)], id=str, after_s=30)
        await deploy(cluster, new)
        await asyncio.sleep(31)
        await asyncio.wait_for(other(), 10)
        await deploy(cluster, old)
        await until(lambda: len(calls) == 520)


@virtual
async def test_a_run_of_an_unknown_task_can_be_cancelled() -> None:
    (old, job, _), (new, _, other) = program("mail", []), program("send_mail", [])
    async with FaultyCluster(old) as cluster:
        run = await job.options(after_s=30).start(1)
        await deploy(cluster, new)
        await asyncio.sleep(40)
        runs = other._definition.runs()
        await cancel(runs, run.path)
        assert (await asyncio.wait_for(wait_until_settled(runs, run.path), 20)).status == "cancelled"


@virtual
async def test_a_task_without_retention_keeps_a_chosen_id_but_no_values() -> None:
    app, calls = App("jobs"), []

    @app.task(keep_s=0)
    async def job(text: str) -> str:
        calls.append(text)
        return text

    async with FaultyCluster(app) as cluster, cluster.caller(store=cluster.store):
        for _ in range(2):
            await job.options(id="started").start("private")
            assert await job.options(id="awaited").run("tea") == "tea"
            await asyncio.sleep(120)
        assert sorted(calls) == ["private", "tea"]
        assert not any(b"private" in each.value for each in await entries(cluster.store, app))
        with pytest.raises(InvalidArgument, match="has no result"):
            await job.options(id="started").run("private")


@virtual
async def test_a_task_without_retention_may_reuse_a_unique_id_at_once() -> None:
    app = App("jobs")

    @app.task(keep_s=0)
    async def job(text: str) -> str:
        return text

    async with FaultyCluster(app):
        for text in ("tea", "jam"):
            assert await job.options(id="sync", unique=True).run(text) == text


@pytest.mark.parametrize("keep_runs_s", [None, 7 * 86400])
@virtual
async def test_a_run_that_an_undeclared_error_has_failed_outlasts_the_others(keep_runs_s: int | None) -> None:
    app = App("jobs")

    @app.error
    class Declined(Exception):
        pass

    @app.task(retry=Retry(attempts=1))
    async def job(how: str) -> None:
        if how != "done":
            raise {"declined": Declined, "broken": OSError, "invalid": InvalidArgument}[how]("no")

    node = Node(app, NodeConfig(engine="memory://", http="off", keep_runs_s=keep_runs_s))
    await node.start()
    store, granted = node.runtime.ports.store, {}
    grant = store.grant

    async def note_grant(ttl_s: float) -> int:
        granted[lease := await grant(ttl_s)] = ttl_s / DAY_S
        return lease

    store.grant = note_grant
    hows = ("done", "declined", "broken", "invalid")
    for how in hows:
        await job.options(id=how).start(how)
    await asyncio.sleep(1)
    days = {how: granted[(await store.get(f"jobs/run/job/{how}/")).lease] for how in hows}
    await node.close()
    longest = 188 if keep_runs_s is None else 7
    assert days == pytest.approx({"done": 7, "declined": 7, "broken": longest, "invalid": longest}, abs=1)


@virtual
async def test_a_child_expires_as_its_task_declares() -> None:
    app = App("exports")
    single = app.queue("single", concurrency=1)

    @app.task(queue=single, expires=10)
    async def export(seconds: float) -> None:
        await asyncio.sleep(seconds)

    @app.workflow
    async def monthly() -> None:
        await step(export, 0)

    async with FaultyCluster(app):
        await export.start(60)
        with pytest.raises(CoterieError, match="expired before"):
            await monthly()


async def test_a_copy_keeps_a_failed_run_for_as_long_as_the_original(tmp_path: Path) -> None:
    app = App("exports")
    old, new = (f"sqlite:///{tmp_path}/{name}.db" for name in ("old", "new"))

    @app.task(retry=Retry(attempts=1))
    async def invert(number: int) -> float:
        return 1 / number

    async with Cluster(app, nodes=1, engine=old):
        await invert.options(id="done").run(1)
        with pytest.raises(RemoteError):
            await invert.options(id="failed").run(0)
    await copy_data(app, NodeConfig(engine=old), new)
    with closing(sqlite3.connect(tmp_path / "new.db")) as file:
        query = (
            "SELECT ttl_s / 86400 FROM kv JOIN leases ON lease = id WHERE key LIKE '%/run/%/' ORDER BY key"
        )
        done_days, failed_days = (days for (days,) in file.execute(query))
    assert 7 <= done_days < 14
    assert failed_days >= 180
