"""`retry` continues a run where it stopped. The oracle is a list of what the outside world has seen."""

import asyncio
import time
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from payload_codecs import Encrypting
from virtual import FaultyCluster, deploy, entries, on_cluster, until, virtual

from coterie import (
    App,
    Handle,
    Retry,
    Transaction,
    Workflow,
    first,
    gather,
    now,
    receive,
    remember,
    sleep,
    step,
    step_key,
)
from coterie._core.runs import writer
from coterie.errors import Conflict, CoterieError, Parked
from coterie.testing import Cluster

app = App("shop")
counts = app.map("counts", int)
go = app.signal("go", str)
lines = app.output("lines", str)
ONCE = Retry(attempts=1)

broken: set[str] = set()
done: list[str] = []
keys: dict[str, set[str]] = {}


@pytest.fixture(autouse=True)
def _forget() -> None:
    broken.clear()
    done.clear()
    keys.clear()


def fail_if_broken(what: str) -> None:
    if what in broken:
        raise ConnectionError(what)


async def do(what: str) -> str:
    keys.setdefault(what, set()).add(step_key())
    fail_if_broken(what)
    done.append(what)
    return what


async def undo(what: str) -> None:
    keys.setdefault(what, set()).add(step_key())
    done.append(f"undo {what}")


async def failed(run: Handle[Any]) -> Handle[Any]:
    """Wait for a run to fail, and then repair the world."""
    with pytest.raises(CoterieError):
        await run.result()
    assert (await run.status()).status == "failed"
    broken.clear()
    return run


@app.transactional
async def count(tx: Transaction, what: str) -> None:
    tx.put(counts, what, await tx.get(counts, what, 0) + 1)
    fail_if_broken(what)


@app.task(retry=ONCE)
async def job(what: str) -> str:
    return await do(what)


@app.task(retry=ONCE)
async def several_effects(name: str) -> None:
    await count(f"{name} count")
    await job.start(f"{name} message")
    fail_if_broken(f"{name} middle")
    version = await counts.put(f"{name} put", await counts.get(f"{name} put", 0))
    await remember("large", lambda: "x" * 100_000)
    fail_if_broken(f"{name} end")
    await counts.put(f"{name} put", 1, expect=version)


@app.workflow
async def pack() -> None:
    await step(do, "box", retry=ONCE)
    await step(several_effects, "child")


@app.workflow
async def saga() -> str:
    await step(count, "reserve", retry=ONCE)
    await step(do, "charge", retry=ONCE)
    await step(several_effects.function, "step", retry=ONCE)
    await gather((step(do, f"item {n}", retry=ONCE) for n in range(3)), limit=2)
    await step(pack)
    return await step(do, "ship", retry=ONCE)


CALLS = ["charge", "item 0", "item 1", "item 2", "box", "ship"]
POINTS = [
    "reserve",
    *CALLS,
    *(f"{name} {at}" for name in ("step", "child") for at in ("count", "middle", "end")),
]


async def check_saga(cluster: Cluster, run: Handle[str]) -> None:
    assert await run.result() == "ship"
    await cluster.run_until_idle()
    assert Counter(done) == Counter([*CALLS, "step message", "child message"])
    assert all(len(used) == 1 for used in keys.values())
    expected = dict.fromkeys(["reserve", "step count", "step put", "child count", "child put"], 1)
    assert {item.key: item.value async for item in counts.scan()} == expected


@pytest.mark.parametrize("point", POINTS)
@virtual
async def test_a_saga_that_fails_twice_at_any_point_has_each_effect_once(point: str) -> None:
    async with FaultyCluster(app) as cluster:
        broken.add(point)
        run = await failed(await saga.start())
        broken.add(point)
        await run.retry()
        await failed(run)
        await cluster.replace()
        await run.retry()
        await check_saga(cluster, run)
        assert [each.key for each in await entries(cluster.store, app) if "/runs/log/" in each.key] == []


async def fail_everywhere_in_turn(engine: str) -> None:
    async with Cluster(app, nodes=2, lease_s=30, engine=engine) as cluster:
        broken.update(POINTS)
        run = await saga.start()
        while broken:
            with pytest.raises(CoterieError) as raised:
                await run.result()
            broken.remove(raised.value.message)
            await run.retry()
        await check_saga(cluster, run)


async def test_a_saga_that_fails_at_every_point_in_turn_on_sqlite(tmp_path: Path) -> None:
    await fail_everywhere_in_turn(f"sqlite:///{tmp_path}/engine.db")


@pytest.mark.ci
@pytest.mark.servers("postgres")
async def test_a_saga_that_fails_at_every_point_in_turn_on_postgres(postgres_url: str) -> None:
    await fail_everywhere_in_turn(postgres_url)


@pytest.mark.parametrize(("restart", "times"), [(False, 1), (True, 2)])
@on_cluster(app)
async def test_a_task_repeats_its_effects_only_in_a_restart(restart: bool, times: int) -> None:
    broken.add("task middle")
    run = await failed(await several_effects.start("task"))
    await run.retry(restart=restart)
    await run.result()
    assert await counts.get("task count") == times
    assert done == ["task message"] * times


@on_cluster(app)
async def test_a_task_keeps_its_journal_however_large_that_is(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(writer, "MAX_BYTES", 10_000)
    broken.add("task end")
    run = await failed(await several_effects.start("task"))
    await run.retry()
    await run.result()
    assert await counts.get("task count") == 1


async def reach(customer: int) -> None:
    try:
        await step(do, f"text {customer}", retry=ONCE)
    except ConnectionError:
        await step(do, f"letter {customer}", retry=ONCE)
    await sleep(1)
    await step(do, f"note {customer}")


@app.workflow
async def reach_all() -> None:
    await gather((reach(customer) for customer in range(8)), limit=2)


@on_cluster(app, needs_virtual_time=True)
async def test_one_retry_continues_all_failed_branches_and_no_handled_failure() -> None:
    broken.update(f"text {n}" for n in range(8))
    broken.update(f"letter {n}" for n in (0, 1, 2, 5))
    run = await failed(await reach_all.start())
    await run.retry()
    await run.result()
    assert sorted(done) == [f"{what} {n}" for what in ("letter", "note") for n in range(8)]


@app.task
async def slow_job() -> None:
    await count("slow")
    await asyncio.sleep(60 if broken else 0)
    done.append("slow")


@app.workflow
async def interrupted_by(how: str) -> None:
    async with asyncio.timeout(5 if how == "asyncio.timeout" else 600), asyncio.TaskGroup() as group:
        group.create_task(step(slow_job))
        await sleep(1)
        await step(job, "sibling")


@pytest.mark.parametrize("how", ["sibling", "asyncio.timeout", "timeout_s"])
@on_cluster(app, needs_virtual_time=True)
async def test_a_child_that_the_failure_has_interrupted_continues_too(how: str) -> None:
    broken.add(how)
    run = await failed(await interrupted_by.options(timeout_s=10).start(how))
    await asyncio.sleep(700)
    await run.retry()
    await run.result()
    assert sorted(done) == ["sibling", "slow"]
    assert await counts.get("slow") == 1


@app.workflow
async def order(style: str) -> None:
    await first(step(do, "lost race", undo=undo) if style == "race" else sleep(1), asyncio.sleep(0))
    await step(do, "charge", undo=undo if style == "undo" else None)
    await sleep(5)
    try:
        await step(do, "ship", retry=ONCE)
    except ConnectionError:
        if style == "except":
            await step(do, "apologize")
        raise


@pytest.mark.parametrize("restart", [False, True])
@on_cluster(app, needs_virtual_time=True)
async def test_an_undone_run_is_refused_and_a_fork_starts_from_the_beginning(restart: bool) -> None:
    broken.add("ship")
    run = await failed(await order.start("undo"))
    with pytest.raises(Conflict, match=r"(?s)has undone its step 'do'.*fork"):
        await run.retry(restart=restart, accept_changes=True)
    await (await run.fork()).result()
    assert done == ["charge", "undo charge", "charge", "ship"]
    assert len(keys["charge"]) == 2


@on_cluster(app, needs_virtual_time=True)
async def test_a_cancelled_run_is_refused() -> None:
    run = await order.start("")
    await run.cancel()
    await asyncio.sleep(1)
    with pytest.raises(Conflict, match=r"(?s)was cancelled.*fork"):
        await run.retry()


@on_cluster(app, needs_virtual_time=True)
async def test_an_undo_from_before_the_failure_is_only_history() -> None:
    broken.add("ship")
    run = await failed(await order.start("race"))
    await run.retry()
    await run.result()
    assert done == ["lost race", "undo lost race", "charge", "ship"]


@on_cluster(app, needs_virtual_time=True)
async def test_after_steps_in_an_except_block_only_a_fork_continues() -> None:
    broken.add("ship")
    run = await failed(await order.start("except"))
    with pytest.raises(Conflict, match="may have undone others"):
        await run.retry(accept_changes=True)
    await (await run.fork("3")).result()
    assert done == ["charge", "apologize", "ship"]


@app.workflow
async def stamp_all() -> None:
    await gather((step(do, f"{n} at {now()}" if n else "first", retry=ONCE) for n in range(3)), limit=1)


@on_cluster(app)
async def test_a_retry_that_would_change_the_time_in_finished_steps_is_refused() -> None:
    broken.add("first")
    run = await failed(await stamp_all.start())
    with pytest.raises(Conflict, match="has called now"):
        await run.retry(accept_changes=True)


@app.error()
class Incomplete(Exception):
    pass


@app.task
def slow_on_a_thread() -> None:
    time.sleep(5)


@app.workflow
async def doubtful(how: str) -> None:
    if how == "thread":
        await asyncio.gather(step(slow_on_a_thread), step(do, "ship", retry=Retry(attempts=2)))
    [error] = await asyncio.gather(step(do, "ship", retry=ONCE), return_exceptions=True)
    if how == "refund" and isinstance(error, Exception):
        await step(do, "refund")
        raise error
    raise Incomplete


@pytest.mark.parametrize(
    ("how", "why"),
    [
        ("thread", "may have finished its work"),
        ("refund", "may have undone"),
        ("summary", "would do so again"),
    ],
)
@on_cluster(app, needs_virtual_time=True)
async def test_a_retry_that_may_do_harm_or_cannot_help_is_refused(how: str, why: str) -> None:
    broken.add("ship")
    run = await doubtful.start(how)
    await asyncio.sleep(30)
    with pytest.raises(Conflict, match=why):
        await run.retry(accept_changes=True)


@app.task(retry=ONCE)
async def awaits_a_task() -> str:
    return await job.options(id="inner").run("inner")


@on_cluster(app)
async def test_a_retried_task_sees_that_the_run_it_awaited_has_succeeded_meanwhile() -> None:
    broken.add("inner")
    run = await failed(await awaits_a_task.start())
    await job.handle("inner").retry()
    await run.retry()
    assert await run.result() == "inner"


@app.workflow
async def nested(depth: int) -> None:
    if depth:
        await step(nested, depth - 1)
    fail_if_broken("body")


@on_cluster(app)
async def test_a_retry_continues_the_parked_children() -> None:
    broken.add("body")
    run = await nested.start(2)
    with pytest.raises(Parked):
        await run.result()
    broken.clear()
    await run.retry()
    await run.result()


@app.workflow
async def with_a_typo() -> None:
    await step(job, "helo" if broken else "hello")  # This stands for a new release.


@on_cluster(app)
async def test_new_arguments_for_a_failed_child_are_refused() -> None:
    broken.add("helo")
    run = await failed(await with_a_typo.start())
    with pytest.raises(Conflict, match="keep its old arguments"):
        await run.retry(accept_changes=True)


async def say(what: str) -> None:
    await lines.write(what)
    fail_if_broken(what)


@app.workflow
async def dialogue() -> None:
    for _ in range(3):
        await step(say, await receive(go), retry=ONCE)


@on_cluster(app)
async def test_a_retry_keeps_the_outputs_the_unread_signals_and_their_receipts() -> None:
    broken.add("b")
    run = await dialogue.options(after_s=1).start()
    for word in "abc":
        await run.signal(go, word, id=word)
    await failed(run)
    await run.retry()
    await run.signal(go, "a", id="a")
    assert [item.value async for item in run.read(lines)] == ["a", "b", None, "b", "c"]
    assert (await run.status()).unread == {}


HOURLY = Retry(base_s=3600, longest_s=3600)


@app.task(retry=HOURLY)
async def patient_task() -> None:
    await do("call")


@app.workflow
async def patient_workflow() -> None:
    await step(do, "call", retry=HOURLY)


@pytest.mark.parametrize("work", [patient_task, patient_workflow])
@virtual
async def test_a_backoff_shows_its_error_and_a_retry_ends_it(work: Workflow[[], None]) -> None:
    async with FaultyCluster(app) as cluster, cluster.caller():
        broken.add("call")
        run = await work.start()
        await asyncio.sleep(5)
        status = await run.status()
        assert status.attempt == 2
        assert "ConnectionError: call" in status.error
        broken.clear()
        await run.retry()
        await asyncio.sleep(2)
        assert (await run.status()).status == "done"


def release(*greetings: str, padding: int = 0) -> tuple[App, Workflow[[], None]]:
    version = App("shop", payload_codec=Encrypting())

    @version.workflow
    async def welcome() -> None:
        await step(str.upper, "x" * padding)
        await gather(step(do, greeting, undo=undo) for greeting in greetings)
        await sleep(60)
        await step(do, "ship", retry=ONCE)

    return version, welcome


@pytest.mark.parametrize("padding", [0, 5000], ids=["inline", "in pages"])
@virtual
async def test_an_accepted_step_is_not_repeated_and_its_undo_keeps_the_key(padding: int) -> None:
    old_app, old = release("helo", padding=padding)
    new_app, new = release("hello", padding=padding)
    async with Cluster(old_app, nodes=1) as cluster:
        run = new.handle((await old.start()).id)
        await until(lambda: done)
        await deploy(cluster, new_app)
        with pytest.raises(Parked, match="accept_changes"):
            await run.result()
        broken.add("ship")
        await run.retry(accept_changes=True)
        await failed(run)
    assert done == ["helo", "undo hello"]
    assert keys["helo"] == keys["hello"]


@pytest.mark.parametrize("greetings", [("A", "B"), ("A",)])
@virtual
async def test_an_ambiguous_change_is_refused(greetings: tuple[str, ...]) -> None:
    old_app, old = release("a", "b")
    new_app, new = release(*greetings)
    async with Cluster(old_app, nodes=1) as cluster:
        run = new.handle((await old.start()).id)
        await until(lambda: done)
        await deploy(cluster, new_app)
        with pytest.raises(Parked):
            await run.result()
        with pytest.raises(Conflict, match="exactly one call"):
            await run.retry(accept_changes=True)
    assert done == ["a", "b"]


@dataclass
class User:
    name: str


@dataclass
class OldUser(User):
    fax: str


@virtual
async def test_removed_fields_are_dropped_on_request() -> None:
    old_app = App("shop")
    new_app = App("shop")

    @old_app.task(name="greet")
    async def old(user: OldUser, loudly: bool) -> str:
        return "old"

    @new_app.task(name="greet")
    async def new(user: User) -> str:
        return user.name

    async with Cluster(old_app, nodes=1) as cluster:
        await old.options(id="1", after_s=30).start(OldUser("ada", "555"), loudly=True)
        await deploy(cluster, new_app)
        run = new.handle("1")
        await asyncio.sleep(60)
        assert (await run.status()).status == "queued"
        await run.retry(accept_changes=True)
        async with asyncio.timeout(5):
            assert await run.result() == "ada"
