"""Queues: never more runs at once than there are places, also when nodes die, and every run has its turn."""

import asyncio
import time
from typing import Any

import pytest
from virtual import FaultyCluster, deploy, entries, on_cluster, until, virtual

from coterie import App, receive, sleep, step
from coterie._ops.admin.run_details import show_run
from coterie.errors import Cancelled, DeadlineExceeded, InvalidArgument, InvalidConfiguration, Parked
from coterie.testing import Cluster

app = App("printing")
printers = app.queue("printers", concurrency=3)
at_work: set[int] = set()
most: list[int] = []


single = app.queue("single", concurrency=1)
fair = app.queue("fair", per_key=2)
slow = app.queue("slow", per_s=20)
go = app.signal("go", bool)
began: list[str] = []
stamps: list[float] = []


@pytest.fixture(autouse=True)
def _forget() -> None:
    for each in (began, stamps, most):
        each.clear()
    at_work.clear()


async def begin(page: int) -> None:
    at_work.add(page)
    most.append(len(at_work))
    await asyncio.sleep(0.005)


async def end(page: int) -> None:
    at_work.discard(page)


async def jam(page: int) -> None:
    raise ValueError("paper jam")


@app.workflow
async def print_page(page: int) -> int:
    await step(begin, page)
    await step(end, page)
    return page


@app.workflow
async def stuck(page: int) -> None:
    await step(end, page, undo=jam)
    raise KeyError(page)


async def note(name: str) -> None:
    began.append(name)


async def note_time(page: int) -> None:
    stamps.append(time.monotonic())


@app.workflow
async def wait_long(name: str) -> None:
    await step(note, name)
    await receive(go)


@app.workflow
async def stamp(page: int) -> None:
    await step(note_time, page)


@on_cluster(app, nodes=3, needs_virtual_time=True)
async def test_a_queue_runs_no_more_than_its_slots_and_a_dead_node_keeps_none(cluster: Cluster) -> None:
    runs = await print_page.start_many([(page,) for page in range(60)], id=str, queue=printers)
    again = await print_page.start_many([(page,) for page in range(60)], id=str, queue=printers)
    assert [run.path for run in again] == [run.path for run in runs]
    await asyncio.sleep(0.02)
    await cluster.kill(1)
    assert await asyncio.gather(*(run.result() for run in runs)) == list(range(60))
    assert len(most) >= 60
    assert max(most) == 3
    stored = await entries(cluster.nodes[0].runtime.ports.store, app)
    assert not [each.key for each in stored if "print_page" in each.key and not each.lease]


@on_cluster(app)
async def test_forks_wait_for_a_slot_like_other_runs() -> None:
    runs = await print_page.start_many([(page,) for page in range(10)], id=str, queue=printers)
    assert [await run.result() for run in runs] == list(range(10))
    most.clear()
    forks = [await run.fork("begin") for run in runs]
    assert [await fork.result() for fork in forks] == list(range(10))
    assert len(most) == 10
    assert max(most) <= 3


@on_cluster(app)
async def test_a_parked_or_cancelled_run_frees_its_slot() -> None:
    parked = await stuck.start_many([(page,) for page in range(5)], id=str, queue=printers)
    for run in parked:
        with pytest.raises(Parked, match="KeyError"):
            await run.result()
    assert await (await print_page.options(id="next", queue=printers).start(1)).result() == 1
    later = await print_page.options(id="later", after_s=60, queue=printers).start(2)
    await later.cancel()
    with pytest.raises(Cancelled):
        await later.result()


@on_cluster(app, needs_virtual_time=True)
async def test_the_highest_priority_goes_first_and_equal_ones_in_their_order() -> None:
    gate = await wait_long.options(id="gate", queue=single).start("gate")
    await _began("gate")
    for name, priority in (("low", -9), ("first", 0), ("second", 0), ("high", 9)):
        await wait_long.options(id=name, queue=single, priority=priority).start(name)
    later = await wait_long.options(id="later", queue=single, priority=9, after_s=10).start("later")
    for name in ("gate", "high", "first", "second", "low"):
        await _began(name)
        await wait_long.handle(name).signal(go, True)
    await gate.result()
    await later.signal(go, True)
    await later.result()
    assert began == ["gate", "high", "first", "second", "low", "later"]


@virtual
async def test_a_key_at_its_limit_does_not_hold_up_the_others() -> None:
    customers = ["ada"] * 600 + ["bob", "eve"]
    async with FaultyCluster(app, nodes=2) as cluster:
        runs = await wait_long.start_many(
            [(f"{customer} {number}",) for number, customer in enumerate(customers)],
            id=str,
            queue=fair,
            key=lambda name: name.split()[0],
        )
        for name in ("bob 600", "eve 601"):
            await _began(name)
        assert sum(name.startswith("ada") for name in began) == 2
        await asyncio.sleep(5)
        cluster.calls.clear()
        await asyncio.sleep(10)
        assert cluster.calls.total() < 200, "the runs of a key that is at its limit are not looked at"
        await runs[-1].signal(go, True)
        await runs[-1].result()


@virtual
async def test_runs_that_no_node_knows_any_more_do_not_hold_up_the_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    before = App("printing")
    narrow = before.queue("printers", concurrency=1)

    @before.workflow
    async def forgotten(number: int) -> None:
        await sleep(3600)

    monkeypatch.setattr("coterie._core.worker.store_fetcher.PAGE", 20)
    async with Cluster(before, nodes=1) as cluster:
        await forgotten.start_many([(number,) for number in range(100)], id=str, queue=narrow)
        await deploy(cluster, app)
        assert await (await print_page.options(queue=printers).start(1)).result() == 1
        await deploy(cluster, before)
        for number in (1, 99):  # They are still there, and wait for their turn again.
            await forgotten.handle(str(number)).cancel()
            with pytest.raises(Cancelled):
                await forgotten.handle(str(number)).result()


@pytest.mark.ci
@on_cluster(app, nodes=3, needs_virtual_time=True)
async def test_all_nodes_take_part_in_a_queue(cluster: Cluster) -> None:
    runs = await print_page.start_many([(page,) for page in range(200)], id=str, queue=printers)
    await asyncio.gather(*(run.result() for run in runs))
    shown = [await show_run(cluster.nodes[0].runtime, run.path) for run in runs]
    assert {each.node for each in shown} == {node.name for node in cluster.nodes}


@on_cluster(app, needs_virtual_time=True)
async def test_the_keys_of_a_queue_take_turns() -> None:
    for customer, count in (("ada", 4), ("bob", 2), ("eve", 1)):
        for number in range(count):
            name = f"{customer} {number}"
            await wait_long.options(id=name, queue=single, key=customer).start(name)
    for number in range(7):
        await asyncio.sleep(1)
        await wait_long.handle(began[number]).signal(go, True)
    assert began == ["ada 0", "bob 0", "eve 0", "ada 1", "bob 1", "ada 2", "ada 3"]


@virtual
async def test_no_more_runs_begin_than_the_rate_allows() -> None:
    async with Cluster(app, nodes=2):
        runs = await stamp.start_many([(page,) for page in range(30)], id=str, queue=slow)
        await asyncio.gather(*(run.result() for run in runs))
    stamps.sort()
    for number, first in enumerate(stamps):
        for more, last in enumerate(stamps[number:]):
            # 20 at once and 20 a second. A run begins a little after it was taken.
            assert more <= 20 + 20 * (last - first + 0.05)


@on_cluster(app, nodes=2, needs_virtual_time=True)
async def test_a_debounced_run_has_the_last_arguments_and_begins_once_it_is_left_alone() -> None:
    runs = [await print_page.options(id="book", debounce_s=0.3).start(page) for page in range(5)]
    assert len({run.path for run in runs}) == 1
    assert await runs[0].result() == 4
    later = await print_page.options(id="book", debounce_s=0.01).start(5)
    assert await later.result() == 5
    assert later.path != runs[0].path
    cancelled = await print_page.options(id="book", debounce_s=60).start(6)
    await cancelled.cancel()
    assert await (await print_page.options(id="book", debounce_s=0.01, queue=printers).start(7)).result() == 7


@on_cluster(app, needs_virtual_time=True)
async def test_debouncing_ends_after_the_maximum_delay() -> None:
    first = await print_page.options(id="book", debounce_s=0.2, longest_s=0.5).start(0)
    async with asyncio.timeout(30):
        while True:
            again = await print_page.options(id="book", debounce_s=0.2, longest_s=0.5).start(1)
            if again.path != first.path:  # It has begun, although it was never left alone.
                break
            await asyncio.sleep(0.02)
    assert await first.result() == 1


@on_cluster(app, needs_virtual_time=True)
async def test_a_retried_run_waits_for_a_slot_again() -> None:
    await wait_long.options(id="gate", queue=single).start("gate")
    await _began("gate")
    run = await wait_long.options(id="next", queue=single, timeout_s=30).start("next")
    with pytest.raises(DeadlineExceeded):
        await run.result()
    await run.retry()
    await asyncio.sleep(10)
    assert began == ["gate"]
    await wait_long.handle("gate").signal(go, True)
    await run.signal(go, True)
    await run.result()


@pytest.mark.parametrize(
    ("options", "told"),
    [
        ({"concurrency": 0}, "between 1 and 10,000 runs at once, got 0"),
        ({"per_key": 0}, "per_key of the queue"),
        ({"concurrency": 1.5}, "got 1.5"),
        ({"per_s": 0}, "per_s of the queue .* starts per second"),
    ],
)
def test_an_invalid_queue_is_refused(options: Any, told: str) -> None:
    with pytest.raises(InvalidConfiguration, match=told):
        App("other").queue("none", **options)


@pytest.mark.parametrize(
    ("options", "told"),
    [
        ({"queue": App("other").queue("other")}, "is not declared by the running app"),
        ({"priority": 1}, "require a queue"),
        ({"queue": printers, "priority": 10}, "from -9 to 9, got 10"),
        ({"queue": fair}, "has a per_key limit"),
        ({"queue": fair, "key": "a\nb"}, "without control characters"),
        ({"queue": fair, "key": 7}, "must be text"),
        ({"debounce_s": 1}, "requires an id"),
        ({"debounce_s": -1, "id": "x"}, "at least 0"),
        ({"debounce_s": 1, "id": "x", "after_s": 1}, "combined with after_s"),
        ({"debounce_s": 2, "longest_s": 1, "id": "x"}, "at most longest_s"),
        ({"longest_s": 1}, "add debounce_s"),
        ({"queue": "printers"}, "must be a Queue"),
        ({"at": 1e9}, "must be a datetime"),
        ({"after_s": "60"}, "finite number of seconds"),
        ({"after_s": 1e12}, "must begin before the year 2286"),
        ({"id": ""}, "must be text"),
    ],
)
@on_cluster(app)
async def test_invalid_start_options_are_refused(options: Any, told: str) -> None:
    with pytest.raises(InvalidArgument, match=told):
        await print_page.options(**options).start(1)


async def _began(name: str) -> None:
    await until(lambda: name in began)
