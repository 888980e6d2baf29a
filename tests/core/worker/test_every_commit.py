"""One run with steps, a timer, a signal, a child and a cancel meets a fault at each of its commits."""

import asyncio
from collections import Counter
from contextlib import suppress

import pytest
from virtual import Fault, FaultyCluster, entries, increment, simulate, stores_records, until, virtual

from coterie import App, CoterieError, Transaction, gather, receive, sleep, step, step_key
from coterie._core.ports.context import current
from coterie.errors import Cancelled, Outcome, Unavailable

app = App("trip")
counts, paid = app.map("counts", int), app.signal("paid", int)
outside = Counter[tuple[str, str]]()
"""How often each outside effect was made with each idempotency key."""


@app.transactional
async def hold(txn: Transaction, what: str) -> None:
    txn.put(counts, what, await txn.get(counts, what, 0) + 1)


@app.transactional
async def release(txn: Transaction, what: str) -> None:
    txn.put(counts, f"undo {what}", await txn.get(counts, f"undo {what}", 0) + 1)


async def call(what: str) -> str:
    outside[what, step_key()] += 1
    await increment(counts, what)
    return what * 100  # A few of these make the journal spill.


@app.task
async def child(what: str) -> None:
    await increment(counts, what)


@app.workflow
async def trip() -> None:
    await step(hold, "seat", undo=release)
    await step(call, "charge")
    await step(hold, "car", undo=release)
    await sleep(20)
    await step(hold, f"signal {await receive(paid)}")
    await step(child, "child")
    await gather(step(call, "left"), step(call, "right"), step(hold, "room", undo=release))
    await step(call, "last")
    await receive(paid)


ONCE = ("seat", "charge", "car", "signal 7", "child", "left", "right", "room", "last")


async def travel(number: int, fault: Fault) -> int:
    """Let the nodes' commit with this number meet the fault, check the effects, and count the commits."""
    outside.clear()
    async with FaultyCluster(app, nodes=2) as cluster, cluster.caller(store=cluster.store):
        cluster.block, run = "/run", trip.handle("t")
        cluster.fault = lambda _: fault if len(cluster.writes) == number else None
        with cluster.on(cluster.nodes[0]):  # Here, the start rides in the commit of the first step.
            starting = asyncio.create_task(trip.options(id="t").run())
        await asyncio.sleep(0.5)
        starting.cancel()
        with suppress(CoterieError, asyncio.CancelledError):
            await starting
        await trip.options(id="t").start()  # As any caller without an answer does.
        await run.signal(paid, 7)

        async def waits_again() -> bool:
            return bool(await counts.get("last")) and (await run.status()).waits_for == ("paid",)

        await until(waits_again)
        await run.cancel()
        with pytest.raises(Cancelled):
            await run.result()
        await asyncio.sleep(10)
        expected = dict.fromkeys((*ONCE, "undo seat", "undo car", "undo room"), 1)
        assert {item.key: item.value async for item in counts.scan()} == expected
        assert sorted(what for what, _ in outside) == ["charge", "last", "left", "right"], "one key for each"
        kinds = {each.key.split("/")[2] for each in await entries(cluster.store, app) if "/runs/" in each.key}
        assert kinds == {"done", "cancelled"}, "only the index entries of the two ends are left"
        return len(cluster.writes)


@pytest.mark.ci
@pytest.mark.parametrize("fault", [("killed", 0), ("killed", 1e6), ("lost", 0), ("late", 0.5), ("frozen", 4)])
def test_all_effects_happen_once_whatever_happens_to_a_commit(fault: Fault) -> None:
    commits = simulate(lambda: travel(0, fault))
    assert commits > 20
    for number in range(1, commits + 1):
        print("commit", number)
        simulate(lambda number=number: travel(number, fault))  # type: ignore[misc]


@pytest.mark.parametrize("steps", [1, 30], ids=["in the head", "in pages"])
@virtual
async def test_a_frozen_owner_that_wakes_after_a_takeover_writes_nothing(steps: int) -> None:
    frozen, nodes = App("frozen"), list[tuple[int, str]]()

    async def note(number: int) -> str:
        nodes.append((number, current().node))
        return current().node

    @frozen.workflow
    async def work() -> list[str]:
        notes = [await step(note, number, key=number) for number in range(steps + 2)]
        await sleep(9)
        return notes

    async with FaultyCluster(frozen, nodes=2) as cluster, cluster.caller(store=cluster.store):
        freezes = [("frozen", 5.0)]
        cluster.fault = lambda write: (
            freezes.pop() if freezes and len(nodes) == steps and stores_records(write) else None
        )
        results = await work()
    first, second = nodes[0][1], nodes[-1][1]
    assert first != second
    assert results == [first] * (steps - 1) + [second] * 3
    assert [number for number, node in nodes if node == first] == [*range(steps)]


@virtual
async def test_a_run_that_cannot_be_stored_tells_its_caller_and_has_no_effect() -> None:
    async with FaultyCluster(app) as cluster:
        cluster.once("/run/", ("lost", 1e6))
        with pytest.raises(Unavailable):
            await child("never")
        await asyncio.sleep(20)
        assert (await counts.get("never"), await child.find()) == (None, [])


@virtual
async def test_a_slow_transaction_does_not_keep_its_run_from_being_stored() -> None:
    slow = App("slow")

    @slow.transactional
    async def think(txn: Transaction) -> None:
        await asyncio.sleep(10)

    @slow.workflow
    async def work() -> None:
        await step(think)

    async with FaultyCluster(slow):
        running = asyncio.create_task(work.options(id="w").run())
        await asyncio.sleep(1)
        assert (await work.handle("w").status()).status == "running"
        await running


@virtual
async def test_a_step_that_declines_by_itself_is_not_undone() -> None:
    shop, refunds = App("shop"), list[str]()

    @shop.error
    class Declined(CoterieError):
        default_outcome = Outcome.NOT_APPLIED

    async def charge() -> None:
        await asyncio.sleep(1)
        raise Declined("no funds")

    async def refund() -> None:
        refunds.append("refund")

    @shop.workflow
    async def buy() -> None:
        await step(charge, undo=refund, key="order")

    async with FaultyCluster(shop):
        with pytest.raises(Declined):
            await buy()
    assert refunds == []
