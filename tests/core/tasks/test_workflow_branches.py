"""Branches of a body, and what a cancel does to them: `gather`, `first`, `finally`, and diverged runs."""

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, assert_type
from uuid import uuid4

import pytest
from virtual import FaultyCluster, deploy, on_cluster, virtual

from coterie import App, Transaction, first, gather, now, receive, sleep, step
from coterie.errors import Cancelled, Parked
from coterie.testing import Cluster

app = App("branches")
yes, no = app.signal("yes", int), app.signal("no", str)
told: list[str] = []


@pytest.fixture(autouse=True)
def _forget() -> None:
    told.clear()


@app.error
class Declined(Exception):
    """The bank says no."""


async def do(what: str, seconds: float = 0.0) -> str:
    told.append(what)
    await asyncio.sleep(seconds)
    if what == "declined":
        raise Declined
    return what


async def undo(what: str, seconds: float = 0.0) -> None:
    told.append(f"undo {what}")


async def cancelled(run: Any) -> str:
    await run.cancel()
    with pytest.raises(Cancelled) as caught:
        await run.result()
    return caught.value.message


@app.workflow
async def side_by_side() -> float:
    began = now()
    await gather(step(do, "a", 2), step(do, "b", 3))
    return (now() - began).total_seconds()


@on_cluster(app, needs_virtual_time=True)
async def test_the_time_after_a_gather_is_that_of_its_last_step() -> None:
    assert 3 <= await side_by_side() < 4


@app.workflow
async def many(branches: int, limit: int) -> int:
    def steps() -> Iterator[Any]:
        for number in range(branches):
            assert number - len(ended) < limit, "there is no room for it yet"
            yield one(number)

    async def one(number: int) -> None:
        await step(do, str(number), 1 + number % 3)
        ended.append(number)

    ended: list[int] = []
    return len(await gather(steps(), limit=limit))


@pytest.mark.ci
@on_cluster(app, needs_virtual_time=True)
async def test_gather_starts_a_branch_only_when_it_has_a_free_slot() -> None:
    assert await many(1100, 50) == 1100
    assert len(set(told)) == len(told) == 1100


@app.workflow
async def members() -> None:
    await gather(step(do, name, 60 if name > "b" else 0) for name in ("dcbe" if told else "abcd"))


@app.workflow
async def shuffled() -> list[str]:
    names = sorted("abcd", reverse=bool(told))
    return sorted(await gather(step(do, name, 60 if name > "b" else 0) for name in names))


@on_cluster(app, needs_virtual_time=True)
async def test_a_replay_may_call_concurrent_steps_in_another_order(cluster: Cluster) -> None:
    run = await shuffled.start()
    await asyncio.sleep(1)
    await cluster.kill(0)
    await cluster.add()
    assert await shuffled.handle(run.id).result() == ["a", "b", "c", "d"]
    assert sorted(told[4:]) == ["c", "d"], "only the steps that were in progress run again"


@on_cluster(app, needs_virtual_time=True)
async def test_no_step_begins_in_a_run_that_has_diverged(cluster: Cluster) -> None:
    run = await members.start()
    await asyncio.sleep(1)
    await cluster.kill(0)
    await cluster.add()
    with pytest.raises(Parked, match="had other arguments"):
        await members.handle(run.id).result()
    assert told == ["a", "b", "c", "d"]


# `first`.


@app.workflow
async def decision() -> list[Any]:
    return [list(await first(receive(yes), receive(no), sleep(600))) for _ in range(3)]


@on_cluster(app, needs_virtual_time=True)
async def test_a_wait_that_loses_a_race_does_not_consume_its_signal() -> None:
    run = await decision.options(after_s=1).start()
    await run.signal(no, "never")
    await run.signal(yes, 1)
    assert await run.result() == [[1, "never"], [0, 1], [2, None]]


@app.workflow
async def photo_finish() -> list[int | None]:
    winner, _ = await first(step(do, "quick"), receive(yes))
    return [winner, await receive(yes, timeout_s=0)]


@virtual
async def test_a_signal_that_comes_while_the_winner_commits_is_not_lost() -> None:
    async with FaultyCluster(app) as cluster:
        cluster.fault = lambda write: ("slow", 5) if "/log/" in write else None
        run = await photo_finish.start()
        await asyncio.sleep(0.5)
        await run.signal(yes, 7)
        assert await run.result() == [0, 7]


async def typed() -> None:
    """For the type checker."""
    match await first(receive(yes), receive(no)):
        case 0, number:
            assert_type(number, int)
        case 1, text:
            assert_type(text, str)
    await step(do, "tea", seconds="long")  # type: ignore[call-overload]


@app.workflow
async def booking(what: str) -> None:
    await step(do, what, undo=undo)
    await sleep(3600)


@app.workflow
async def race(winner: str) -> None:
    async def slowly() -> None:
        try:
            await step(do, "one", undo=undo)
            await step(do, "two", 60, undo=undo, interruptible=True)
        finally:
            await step(do, "clean")

    with suppress(Declined):
        assert await first(slowly(), step(booking, "child", undo=undo), step(do, winner, 5)) == (2, winner)
    await step(do, "after")
    raise Declined


@pytest.mark.parametrize("winner", ["quick", "declined"])
@on_cluster(app, needs_virtual_time=True)
async def test_losing_branches_are_cancelled_and_undone_once_before_first_returns(winner: str) -> None:
    with pytest.raises(Declined):
        await race(winner)
    own = ["one", "two", "undo two", "clean", "undo one", "after"]
    assert [each for each in told if each in own] == own
    assert sorted(told) == sorted([*own, "child", "undo child", winner])
    assert told[-2:] == ["undo one", "after"]


@app.transactional
async def ponder(txn: Transaction) -> None:
    await asyncio.sleep(3)


@app.workflow
async def impatient() -> int:
    return (await first(step(ponder), sleep(1)))[0]


@on_cluster(app, needs_virtual_time=True)
async def test_a_slow_transaction_holds_up_no_other_branch() -> None:
    assert await impatient() == 1


@app.workflow
async def two_sleeps() -> int:
    return (await first(sleep(120), sleep(60)))[0]


@on_cluster(app, needs_virtual_time=True)
async def test_the_shorter_sleep_wins_although_both_have_elapsed_when_a_node_checks(cluster: Cluster) -> None:
    run = await two_sleeps.start()
    await asyncio.sleep(5)
    await cluster.stop(0)
    await asyncio.sleep(200)
    await cluster.add()
    assert await two_sleeps.handle(run.id).result() == 1


# Cancels.


@app.workflow
async def build() -> None:
    async def machine(name: str) -> None:
        await step(do, f"start {name}", undo=undo)
        try:
            await receive(yes)
        except Exception:
            await step(do, "no cancel gets here")
        finally:
            with suppress(Declined):
                await step(do, "declined")
            await sleep(60)
            await step(do, f"stop {name}")

    try:
        await gather((machine(name) for name in "abc"), limit=2)
    except asyncio.CancelledError:
        await gather(step(do, "report"), step(do, "report"))
        raise


@on_cluster(app, needs_virtual_time=True)
async def test_a_cancel_runs_the_handlers_of_all_branches_before_the_undos(cluster: Cluster) -> None:
    run = await build.start()
    await asyncio.sleep(5)
    await run.cancel()
    await asyncio.sleep(30)
    await deploy(cluster, app)
    await cancelled(build.handle(run.id))
    assert told == [
        *("start a", "start b", "declined", "declined", "stop a", "stop b", "report", "report"),
        *("undo start b", "undo start a"),
    ]


@on_cluster(app)
async def test_a_run_that_never_began_has_nothing_to_clean_up() -> None:
    await cancelled(await build.options(after_s=60).start())
    assert told == []


@app.workflow
async def stubborn() -> str:
    with suppress(asyncio.CancelledError):
        await step(do, "charge", undo=undo)
        await sleep(60)
    with suppress(Cancelled):
        await step(do, "never begun", undo=undo)
    return await step(do, "goes on")


@on_cluster(app, needs_virtual_time=True)
async def test_a_body_that_swallows_a_cancel_still_ends_as_cancelled_and_is_undone() -> None:
    run = await stubborn.start()
    await asyncio.sleep(1)
    await cancelled(run)
    assert told == ["charge", "goes on", "undo charge"]


@app.workflow
async def erratic(undoable: bool) -> None:
    await step(do, "before", undo=undo)
    await step(do, uuid4().hex, undo=undo if undoable else None)
    await step(do, "after", undo=undo)
    await receive(yes)


@on_cluster(app, needs_virtual_time=True)
async def test_a_diverged_run_undoes_the_matching_steps_and_names_the_rest(cluster: Cluster) -> None:
    run = await erratic.start(False)
    await asyncio.sleep(1)
    assert "step 2 is 'do' now, but had other arguments" in await cancelled(run)
    assert told[3:] == ["undo after", "undo before"]
    told.clear()
    run = await erratic.start(True)
    await asyncio.sleep(1)
    await run.cancel()
    with pytest.raises(Parked, match="all steps were undone except for step 2, 'do'"):
        await run.result()
    assert told[3:] == ["undo after", "undo before"]
