"""Runs that begin anew, show what they do, can only go forward, or begin with the steps of another."""

import asyncio
from datetime import datetime, timedelta

import pytest
from virtual import entries, on_cluster, virtual

from coterie import App, Retry, Transaction, gather, now, receive, sleep, step, step_key
from coterie._ops.admin.runs import list_runs, run_overview
from coterie.errors import Cancelled, Conflict, InvalidArgument, Parked
from coterie.testing import Cluster, run_workflow

app = App("turns")
sums = app.map("sums", int)
go = app.signal("go", bool)
progress = app.query("progress", int)
keys: list[str] = []
broken: list[str] = []
fast = Retry(attempts=2, base_s=0.001, longest_s=0.002)


@app.error
class Refused(Exception):
    """An answer of somebody else."""


@app.transactional
async def add(txn: Transaction, name: str, number: int) -> int:
    total = await txn.get(sums, name, 0) + number
    txn.put(sums, name, total)
    return total


@app.transactional
async def subtract(txn: Transaction, name: str, number: int) -> None:
    txn.put(sums, name, await txn.get(sums, name, 0) - number)


async def remember() -> None:
    keys.append(step_key())


async def stamp(time: datetime) -> None: ...


async def pay(kind: str) -> str:
    if kind == "refused":
        raise Refused(kind)
    if kind in broken:
        raise ValueError(kind)
    return "paid"


@app.workflow
async def count(name: str, until: int, number: int = 1) -> int:
    """A loop with a new journal each time."""
    await step(remember)
    progress.set(number)
    total = await step(add, name, number, undo=subtract)
    if number == until:
        return total
    return await count.continue_as_new(name, until, number + 1)


@app.workflow
async def order(name: str, kind: str, after: str = "") -> str:
    await step(add, name, 1, undo=subtract)
    paid = await step(pay, kind, pivot=True, retry=fast)
    await step(pay, after, retry=fast)
    return paid


@app.workflow
async def dated() -> list[bool]:
    first = now()
    await step(stamp, first)  # With other arguments, the run would be parked when its body runs again.
    await sleep(3600)
    second = now()
    await gather(step(stamp, second), step(stamp, second))
    await step(stamp, now())
    return [second - first >= timedelta(hours=1), now() >= second]


@app.workflow
async def shows(last: int) -> int:
    for number in range(last):
        progress.set(number)
        await receive(go)
    progress.set(last)
    return last


@pytest.fixture(autouse=True)
def _forget() -> None:
    keys.clear()
    broken.clear()


@pytest.mark.ci
@virtual
async def test_continue_as_new_runs_each_turn_once_whichever_write_its_node_dies_at() -> None:
    async def check() -> None:
        assert await sums.get("a") == 6

    assert await run_workflow(app, count, "a", 3, check=check) == 6


@on_cluster(app, nodes=2)
async def test_each_turn_has_its_own_idempotency_keys_and_leaves_no_entries(cluster: Cluster) -> None:
    run = await count.options(id="1").start("a", 4)
    assert await run.result() == 10
    assert len(set(keys)) == len(keys) == 4
    assert await run.query(progress) == 4
    assert all(
        each.lease for each in await entries(cluster.nodes[0].runtime.ports.store, app) if "count" in each.key
    )
    assert await count.options(id="1").run("a", 4) == 10, "the arguments of the first turn count"


@virtual
async def test_steps_before_continue_as_new_are_not_undone() -> None:
    @app.workflow
    async def half(name: str, again: bool) -> None:
        await step(add, name, 1, undo=subtract)
        if again:
            await half.continue_as_new(name, False)
        await step(pay, "refused")

    async with Cluster(app, nodes=1):
        with pytest.raises(Refused):
            await half("b", True)
        assert await sums.get("b") == 1


@on_cluster(app, nodes=2)
async def test_after_its_pivot_a_run_only_goes_forward() -> None:
    assert await order("tea", "card") == "paid"
    with pytest.raises(Refused):
        await order("tea", "refused")
    assert await sums.get("tea") == 1, "the pivot has said no, so there is a way back"

    broken.append("mail")
    run = await order.start("tea", "card", "mail")
    with pytest.raises(Parked, match="after the pivot 'pay' the run cannot be undone: ValueError: mail"):
        await run.result()
    with pytest.raises(Conflict, match="cannot be cancelled after its pivot 'pay'"):
        await run.cancel()
    broken.clear()
    await run.retry()
    assert await run.result() == "paid"

    refused = await order.start("tea", "card", "refused")
    with pytest.raises(Parked, match="failed after its pivot 'pay', so nothing is undone: Refused"):
        await refused.result()
    assert await sums.get("tea") == 3


@pytest.mark.ci
@virtual
async def test_a_pivot_is_safe_whichever_write_its_node_dies_at() -> None:
    assert await run_workflow(app, order, "tea", "card", "") == "paid"
    with pytest.raises(Refused):
        await run_workflow(app, order, "tea", "refused", "")


@virtual
async def test_an_invalid_pivot_parks_the_run() -> None:
    other = App("other")

    @other.workflow
    async def wrong(aside: bool) -> None:
        if aside:
            await gather([step(pay, "card", pivot=True)])
        await step(pay, "card", undo=pay, pivot=True)

    async with Cluster(other, nodes=1):
        for aside in (True, False):
            with pytest.raises(Parked, match="'pay' cannot be a pivot"):
                await wrong(aside)


@pytest.mark.ci
@virtual
async def test_workflow_time_is_the_same_in_every_replay() -> None:
    assert await run_workflow(app, dated) == [True, True]


@on_cluster(app, nodes=2, needs_virtual_time=True)
async def test_query_values_of_a_run_can_be_read_and_followed() -> None:
    run = await shows.start(3)
    seen: list[int] = []

    async def look() -> None:
        async for number in run.follow(progress):
            seen.append(number)
            if number < 3:
                assert await run.query(progress) == number
                await run.signal(go, True)

    async with asyncio.timeout(60):
        await look()
    assert seen == [0, 1, 2, 3]
    assert await run.result() == 3
    assert await run.query(progress) == 3
    assert [number async for number in run.follow(progress)] == [3]
    later = await shows.options(after_s=60).start(0)
    assert await later.query(progress) is None


@on_cluster(app, nodes=2)
async def test_a_fork_begins_with_the_steps_of_another_run() -> None:
    broken.append("mail")
    run = await order.options(id="1").start("cup", "card", "mail")
    with pytest.raises(Parked):
        await run.result()
    broken.clear()
    with pytest.raises(InvalidArgument, match="has no steps 'nothing'") as caught:
        await run.fork("nothing")
    assert "1 add, 2 pay" in (caught.value.hint or "")
    fork = await run.fork("2", id="2")
    assert await fork.result() == "paid"
    assert await sums.get("cup") == 1, "the step before was copied"

    failed = await order.options(id="3").start("cup", "refused")
    with pytest.raises(Refused):
        await failed.result()
    with pytest.raises(Conflict, match="has undone a step before 'pay': undo add"):
        await failed.fork("pay")

    assert await order.options(id="4").run("cup", "card") == "paid"
    with pytest.raises(InvalidArgument, match="has 2 steps 'pay'"):
        await order.handle("4").fork("pay")
    assert await (await order.handle("4").fork("3")).result() == "paid"


@virtual
async def test_a_fork_does_not_undo_inherited_steps() -> None:
    @app.workflow(name="late")
    async def late() -> None:
        await step(add, "pot", 1, undo=subtract)
        await step(pay, "refused" if broken else "card")

    async with Cluster(app, nodes=1):
        run = await late.start()
        await run.result()
        broken.append("x")
        fork = await run.fork("pay")
        with pytest.raises(Refused):
            await fork.result()
        assert await sums.get("pot") == 1


@virtual
async def test_a_fork_keeps_the_start_time_of_the_original_run() -> None:
    @app.workflow(name="timed")
    async def timed() -> None:
        await step(add, f"{now():%f}", 1)
        await step(pay, "card")

    async with Cluster(app, nodes=1):
        run = await timed.start()
        await run.result()
        await (await run.fork("pay")).result()


@on_cluster(app, nodes=2)
async def test_runs_are_found_by_their_attributes(cluster: Cluster) -> None:
    async def found(*statuses: str, **attributes: str) -> set[str]:
        listed = await list_runs(cluster.nodes[0].runtime, status=statuses, attributes=attributes)
        return {each.run for each in listed.runs}

    first = await order.options(attributes={"customer": "ada/b"}).start("tea", "card", "")
    await order.options(attributes={"customer": "bob"}).start("tea", "card", "")
    later = await order.options(after_s=60, attributes={"customer": "ada/b"}).start("tea", "card", "")
    await first.result()
    all_statuses = (await run_overview(cluster.nodes[0].runtime)).counts
    assert await found(*all_statuses, customer="ada/b") == {first.path, later.path}
    await later.cancel()
    with pytest.raises(Cancelled):
        await later.result()
    assert await found("cancelled", customer="ada/b") == {later.path}
    assert first.path in await found("done")
    for wrong in ({"a b": "x"}, {"a": ""}, {"a": "x" * 200}, {"a": 1}, {str(n): "x" for n in range(11)}):
        with pytest.raises(InvalidArgument, match="attribute"):
            await order.options(attributes=wrong).start("tea", "card", "")  # type: ignore[arg-type]
