"""A bug in a late step parks a run that has received a signal: `retry` continues it, `cancel` undoes it."""

import asyncio
import itertools
from collections import Counter
from contextlib import suppress
from typing import Any, Literal

import pytest
from virtual import FaultyCluster, on_cluster, simulate, until, virtual

from coterie import App, Handle, Retry, RunInfo, Transaction, Workflow, gather, receive, sleep, step
from coterie._ops.admin.queues import pause_queue, resume_queue
from coterie._ops.admin.run_details import show_run
from coterie.errors import Cancelled, Conflict, InvalidConfiguration, Parked, RemoteError, Unavailable
from coterie.testing import Cluster

app = App("pipeline")
effects = app.map("effects", int)
approved = app.signal("approved", bool)
bugs = set[str]()
reports = Counter[str]()
ONCE = Retry(attempts=1)


@app.error
class Rejected(Exception):
    pass


@app.on_failure
def count_report(error: BaseException, run: RunInfo) -> None:
    reports[run.name] += 1


@pytest.fixture(autouse=True)
def reset() -> None:
    bugs.clear()
    reports.clear()


async def add(name: str, amount: int) -> None:
    await effects.put(name, (await effects.get(name) or 0) + amount)


async def do(name: str) -> str:
    await add(name, 1)
    await asyncio.sleep(0.01)
    if name in bugs:
        raise KeyError(name)
    return name * 200  # The journal spills into pages.


async def undo(name: str) -> None:
    await effects.put(name, 0)


@app.transactional
async def book(tx: Transaction, name: str) -> None:
    tx.put(effects, name, await tx.get(effects, name, 0) + 1)
    if name in bugs:
        raise KeyError(name)


@app.task(retry=ONCE)
async def do_in_child(name: str) -> None:
    if name in bugs:
        raise KeyError(name)
    await add(name, 1)


async def two_steps() -> None:
    await step(do, "slow", undo=undo)
    await step(do, "slower", undo=undo)
    await step(do, "slowest", undo=undo)


@app.workflow
async def publish() -> str:
    await step(do, "reserve", undo=undo)
    await receive(approved)
    await step(book, "booking", undo=undo, retry=ONCE)
    await gather(step(do, "label", undo=undo, retry=ONCE), step(do_in_child, "child", undo=undo), two_steps())
    await step(do, "mail", undo=undo)
    return "published"


ALL = ("reserve", "booking", "label", "child", "slow", "slower", "slowest", "mail")


async def counts() -> dict[str, int]:
    return {item.key: item.value async for item in effects.scan() if item.value}


async def approved_run(workflow: Workflow[[], Any]) -> Handle[Any]:
    run = await workflow.options(id="1").start()
    await run.signal(approved, True)
    return run


async def state_of(run: Handle[Any]) -> str:
    return (await run.status()).status


@pytest.mark.parametrize("bug", ["booking", "label", "child"])
@on_cluster(app)
async def test_a_retry_continues_after_the_fix_and_repeats_nothing(cluster: Cluster, bug: str) -> None:
    bugs.add(bug)
    run = await approved_run(publish)
    for is_fixed in (False, True):
        with pytest.raises(Parked, match=f"nothing was undone: KeyError: '{bug}'"):
            await run.result()
        assert (await counts())["reserve"] == 1
        detail = await show_run(cluster.nodes[0].runtime, "publish/1")
        assert [each.action for each in detail.choices] == ["retry", "cancel"]
        assert "raise KeyError(name)" in (detail.traceback or "")
        if is_fixed:
            bugs.clear()
        await run.retry()
    assert await run.result() == "published"
    assert await counts() == dict.fromkeys(ALL, 1)
    assert reports["publish"] == 2


@pytest.mark.parametrize("retries_first", [False, True])
@on_cluster(app)
async def test_a_cancellation_undoes_every_step(cluster: Cluster, retries_first: bool) -> None:
    bugs.add("label")
    run = await approved_run(publish)
    with pytest.raises(Parked):
        await run.result()
    if retries_first:  # The steps that finished after the failure have lost their place in the journal.
        await pause_queue(cluster.nodes[0].runtime, all_=True)
        await run.retry()
    await run.cancel()
    await resume_queue(cluster.nodes[0].runtime, all_=True)
    with pytest.raises(Cancelled):
        await run.result()
    assert await counts() == {}


@app.workflow
async def with_a_timer_in_a_branch() -> None:
    async def branch() -> None:
        await sleep(5)
        await step(do, "late", undo=undo)

    await receive(approved)
    await gather(step(do, "label", undo=undo, retry=ONCE), branch())


@on_cluster(app, needs_virtual_time=True)
async def test_a_cancellation_undoes_a_step_that_the_retried_body_has_not_reached_again() -> None:
    bugs.add("label")
    run = await approved_run(with_a_timer_in_a_branch)
    with pytest.raises(Parked):
        await run.result()
    await run.retry()
    await asyncio.sleep(1)
    await run.cancel()
    with pytest.raises(Cancelled):
        await run.result()
    assert await counts() == {}


@on_cluster(app, needs_virtual_time=True)
async def test_the_timeout_undoes_a_parked_run() -> None:
    bugs.add("label")
    run = await publish.options(timeout_s=60).start()
    await run.signal(approved, True)
    await asyncio.sleep(30)
    assert await state_of(run) == "parked"
    await asyncio.sleep(60)
    assert (await state_of(run), await counts()) == ("failed", {})


async def reject() -> None:
    raise Rejected


def declare(failed: Literal["undo", "park"] | None) -> Workflow[[str], None]:
    @app.workflow(name=f"order_{failed}", failed=failed)
    async def order(kind: str) -> None:
        if kind != "without an undo":
            await step(do, "reserve", undo=undo)
        if kind != "without a signal":
            await receive(approved, timeout_s=0 if kind == "signal timed out" else 60)
        if kind == "declared":
            await step(reject)
        try:
            await step(do, "label", retry=ONCE)
        finally:
            if kind == "cleaned up":
                await step(do, "cleanup")

    return order


ORDERS = {failed: declare(failed) for failed in (None, "undo", "park")}  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("failed", "kind", "expected"),
    [
        (None, "approved", "parked"),
        (None, "without a signal", "failed"),
        (None, "signal timed out", "failed"),
        (None, "without an undo", "failed"),
        ("undo", "approved", "failed"),
        ("park", "without a signal", "parked"),
        ("park", "without an undo", "parked"),
        ("park", "declared", "failed"),
        ("park", "cleaned up", "failed"),
    ],
)
@on_cluster(app, needs_virtual_time=True)
async def test_which_runs_are_parked(failed: str | None, kind: str, expected: str) -> None:
    bugs.add("label")
    run = await ORDERS[failed].start(kind)
    await asyncio.sleep(1)
    if kind in {"approved", "without an undo", "declared", "cleaned up"}:
        await run.signal(approved, True)
    with pytest.raises((Parked, RemoteError, Rejected)):
        await run.result()
    assert await state_of(run) == expected
    assert ("reserve" in await counts()) == (expected == "parked" and kind != "without an undo")


def test_an_unknown_choice_is_refused() -> None:
    with pytest.raises(InvalidConfiguration, match="failed must be"):
        App("other").workflow(failed="retry")  # type: ignore[call-overload]


@app.workflow
async def undoing_child() -> None:
    await step(do, "inner", undo=undo)
    await step(do, "label", retry=ONCE)


async def print_label(name: str) -> None:
    await add("printed", 1)
    if name in bugs:
        raise KeyError(name)


@app.workflow
async def edited() -> None:
    await step(do, "reserve", undo=undo)
    await receive(approved)
    if "removed" not in bugs:
        await step(print_label, "sticker" if "argument" in bugs else "label", retry=ONCE)


@app.workflow(failed="park")
async def parent() -> None:
    await step(do, "reserve", undo=undo)
    await step(undoing_child)


@on_cluster(app)
async def test_a_parked_run_starts_a_child_over_that_has_undone_its_steps() -> None:
    bugs.add("label")
    run = await parent.start()
    with pytest.raises(Parked):
        await run.result()
    assert await counts() == {"reserve": 1, "label": 1}
    bugs.clear()
    with pytest.raises(Conflict, match="a retry with restart starts that child over"):
        await run.retry()  # The label has no undo.
    await run.retry(restart=True)
    await run.result()
    assert await counts() == {"reserve": 1, "inner": 1, "label": 2}


@on_cluster(app)
async def test_a_child_is_retried_only_with_its_parked_parent(cluster: Cluster) -> None:
    bugs.add("child")
    run = await approved_run(publish)
    with pytest.raises(Parked):
        await run.result()
    runtime = cluster.nodes[0].runtime
    (path,) = [each.child for each in (await show_run(runtime, "publish/1")).steps if each.child]
    assert (await show_run(runtime, path)).choices == []
    with pytest.raises(Conflict, match="is a step of publish/1"):
        await do_in_child.handle(path.partition("/")[2]).retry()


@virtual
async def test_a_task_that_a_step_has_only_started_is_retried_on_its_own() -> None:
    shop = App("shop")
    is_broken = True

    @shop.task(retry=Retry(attempts=1))
    async def mail() -> str:
        if is_broken:
            raise OSError("no server")
        return "sent"

    @shop.task
    async def notify() -> None:
        await mail.options(id="receipt").start()

    @shop.workflow
    async def order() -> None:
        await step(notify)

    async with Cluster(shop, nodes=1):
        await order()
        run = mail.handle("receipt")
        with pytest.raises(RemoteError, match="no server"):
            await run.result()
        is_broken = False
        await run.retry()
        assert await run.result() == "sent"


@pytest.mark.parametrize(("change", "option"), [("argument", "accept_changes"), ("removed", "restart")])
@on_cluster(app)
async def test_the_advice_works_after_the_failed_step_has_changed(
    cluster: Cluster, change: str, option: str
) -> None:
    bugs.add("label")
    run = await approved_run(edited)
    with pytest.raises(Parked):
        await run.result()
    bugs.add(change)  # As if new code were deployed.
    first = (await show_run(cluster.nodes[0].runtime, "edited/1")).choices[0]
    assert (first.action, first.option) == ("retry", option)
    await run.retry(**{option: True})
    await run.result()
    assert (await counts())["reserve"] == 1


@pytest.mark.ci
@pytest.mark.parametrize("applied_after_s", [0.0, 20.0], ids=["applied", "late"])
@pytest.mark.parametrize("then", ["retry", "cancel"])
@pytest.mark.parametrize("phase", ["parking", "retry"])
def test_a_crash_at_every_commit(phase: str, then: str, applied_after_s: float) -> None:
    async def scenario(commit: int) -> bool:
        """Return whether there are so many commits."""
        bugs.update({"label", "child"})
        faults = iter([*[None] * commit, ("killed", applied_after_s)])
        async with FaultyCluster(app) as cluster:
            cluster.block = "/run"

            async def is_parked() -> bool:
                return await state_of(publish.handle("1")) == "parked"

            await approved_run(publish)
            if phase == "parking":
                cluster.fault = lambda _: next(faults, None)  # type: ignore[assignment,return-value]
            await asyncio.sleep(60)
            await until(is_parked)
            bugs.clear()
            if phase == "retry":
                await pause_queue(cluster.nodes[0].runtime, all_=True)  # So every commit is one of the retry.
                cluster.fault = lambda _: next(faults, None)  # type: ignore[assignment,return-value]
                with suppress(Unavailable):
                    await publish.handle("1").retry()
            has_crashed = not list(faults)
            await asyncio.sleep(5)
            run = publish.handle("1")
            await getattr(run, then)()
            await resume_queue(cluster.nodes[0].runtime, all_=True)
            await asyncio.sleep(60)
            outcome = (await state_of(run), await counts())
            expected = ("done", dict.fromkeys(ALL, 1)) if then == "retry" else ("cancelled", {})
            assert outcome == expected, commit
            return has_crashed

    commits = next(each for each in itertools.count() if not simulate(lambda: scenario(each)))  # noqa: B023
    assert commits >= 5


async def test_the_filter_by_error_finds_parked_runs(engine_url: str) -> None:
    parking = App("parking")

    @parking.task(retry=ONCE)
    async def look_up() -> None:
        raise KeyError("vat")

    @parking.workflow(failed="park")
    async def in_a_step() -> None:
        await step(look_up)

    @parking.workflow
    async def in_the_body() -> None:
        raise ZeroDivisionError

    async with Cluster(parking, nodes=1, engine=engine_url) as cluster:
        await in_a_step.start()
        await in_the_body.start()
        await cluster.run_until_idle()
        for error, task in ("KeyError", "in_a_step"), ("ZeroDivisionError", "in_the_body"):
            assert [run.task for run in await parking.runs(error=error, status="parked").find()] == [task]
