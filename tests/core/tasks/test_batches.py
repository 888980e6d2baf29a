"""`Task.map`: each input has exactly one outcome, whatever happens to nodes and to its sender."""

import asyncio
import operator
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass

import pytest
from virtual import FaultyCluster, entries, increment, on_cluster, simulate, until, virtual

from coterie import App, Retry, step
from coterie._core.ports.context import current
from coterie.errors import (
    Cancelled,
    Conflict,
    InvalidArgument,
    KeyReused,
    NotFound,
    RemoteError,
    TimedOut,
)
from coterie.types import Progress

app = App("batches")
booked = app.map("booked", int)
calls = Counter[object]()


@pytest.fixture(autouse=True)
def no_calls() -> None:
    calls.clear()


@app.error
@dataclass
class Odd(Exception):
    number: int


@app.task
async def book(number: int) -> int:
    await increment(booked, str(number))
    if number % 5 == 3:
        raise Odd(number)
    return 2 * number


@app.task
async def double(number: int, times: int = 2) -> int:
    calls[number] += 1
    await asyncio.sleep(1)
    return times * number


@app.task(retry=Retry(attempts=2), timeout_s=5)
async def behave(how: str) -> str:
    calls[how] += 1
    if how == "hang":
        await asyncio.sleep(100)
    if how == "raise" or (how == "hiccup" and calls[how] == 1):
        raise OSError("no")
    return None if how == "wrong type" else how


async def book_all(count: int) -> int:
    await increment(booked, "steps")
    batch = await book.map(range(count), chunk=2)
    return sum([each async for each in batch.results() if isinstance(each, int)])


@app.workflow
async def close_books(count: int) -> int:
    return await step(book_all, count)


async def close_books_with(fault: tuple[str, float], at: int | None) -> int:
    """Map within a step, with a fault at one write. Return how many writes there were."""
    async with FaultyCluster(app, nodes=2) as cluster:
        cluster.block = "/run"
        run = await close_books.start(5)
        began = len(cluster.writes)
        cluster.fault = lambda _: fault if len(cluster.writes) - began == at else None
        async with cluster.caller(store=cluster.store):
            assert await run.result() == 2 * (0 + 1 + 2 + 4)
            assert [await booked.get(key) for key in ("steps", *"01234")] == [1] * 6
        assert sum("/batch/" in each.key for each in await entries(cluster.store, app)) == 1
        return len(cluster.writes) - began


@pytest.mark.ci
@pytest.mark.parametrize("fault", [("killed", 0), ("lost", 0), ("late", 3), ("frozen", 3)], ids=str)
def test_in_a_step_each_input_counts_once_whatever_happens_to_a_write(fault: tuple[str, float]) -> None:
    writes = simulate(lambda: close_books_with(fault, None))
    assert writes >= 15
    for at in range(1, writes + 1):
        simulate(lambda at=at: close_books_with(fault, at))


@on_cluster(app, nodes=2, needs_virtual_time=True)
async def test_a_bad_input_fails_alone_and_keeps_its_position_in_the_results() -> None:
    batch = await behave.map(["one", "raise", "hiccup", "hang", "two"], chunk=4)
    one, raised, hiccup, hung, two = [each async for each in batch.results()]
    assert (one, hiccup, two) == ("one", "hiccup", "two")
    assert isinstance(raised, RemoteError)
    traceback, place = raised.__notes__
    assert (raised.type_name, place) == ("OSError", f"for input 1 of the batch behave/{batch.id}")
    assert "in behave" in traceback
    assert "took longer than 5 s" in str(hung)
    assert calls == {"one": 1, "raise": 2, "hiccup": 2, "hang": 2, "two": 1}
    assert await batch.progress() == Progress(done=3, failed=2, total=5)
    mixed = await behave.map(["wrong type", "right"], chunk=2)
    assert [type(each) async for each in mixed.results()] == [InvalidArgument, str]
    with pytest.raises(Odd) as first:
        await (await book.map(range(10))).reduce(operator.add, 0)
    assert first.value.number == 3


def dying_after(count: int) -> Iterator[int]:
    yield from range(count)
    raise ConnectionError


@on_cluster(app, needs_virtual_time=True)
async def test_the_same_id_completes_a_batch_and_repeats_nothing() -> None:
    with pytest.raises(ConnectionError):
        await double.map(dying_after(7), id="june", chunk=3)
    waiting = asyncio.ensure_future(double.batch("june").reduce(operator.add, 0))
    await asyncio.sleep(20)
    assert await double.batch("june").progress() == Progress(done=6, failed=0, total=None)
    assert not waiting.done()
    await asyncio.gather(double.map(range(20), id="june"), double.map(iter(range(20)), id="june"))
    assert await waiting == 380
    await double.map(list(range(20)), id="june", chunk=1)
    await asyncio.sleep(20)
    assert calls == dict.fromkeys(range(20), 1)


@pytest.mark.parametrize("others", [range(5), range(6), range(10), range(12), [9, *range(1, 9)], []], ids=str)
@on_cluster(app)
async def test_other_inputs_under_the_same_id_are_refused(others: list[int]) -> None:
    batch = await double.map(range(9), id="june", chunk=3)
    with pytest.raises(KeyReused, match="other inputs"):
        await double.map(others, id="june")
    assert await batch.reduce(operator.add, 0) == 72
    assert calls == dict.fromkeys(range(9), 1)


@on_cluster(app, needs_virtual_time=True)
async def test_a_cancelled_batch_stops_and_keeps_its_results() -> None:
    def slowly() -> Iterator[int]:
        yield from range(1000)

    batch = await double.map([1, 2, *range(100, 200)], chunk=100)
    await until(lambda: calls[102])
    await batch.cancel()
    seen = calls.total()
    await asyncio.sleep(30)
    assert calls.total() == seen
    assert await batch.progress() == Progress(done=2, failed=100, total=102)
    assert [type(each) async for each in batch.results()] == [Cancelled] * 100 + [int] * 2
    with pytest.raises(Conflict, match="is a chunk of a batch"):
        await double.handle(f"{batch.id}~0").retry()
    with pytest.raises(Cancelled):
        await batch.reduce(operator.add, 0)

    sending = asyncio.ensure_future(double.map(slowly(), id="endless", chunk=1))
    while not calls[0]:
        await asyncio.sleep(0)
    await double.batch("endless").cancel()
    with pytest.raises(Cancelled):
        await sending


@on_cluster(app)
async def test_invalid_batch_calls_are_explained() -> None:
    assert await (empty := await double.map([])).reduce(operator.add, 7) == 7
    assert await empty.progress() == Progress(0, 0, 0)
    with pytest.raises(NotFound, match="no batch double/nothing"):
        await double.batch("nothing").progress()
    for inputs, options, message in (
        ("text", {}, "a list or a generator"),
        (3, {}, "a list or a generator"),
        ([1], {"chunk": 0}, "1 to 5,000 inputs"),
        ([1], {"id": ""}, "the id of a batch"),
        ([1, "two"], {"chunk": 2}, "input 1 cannot be stored: .* Expected `int`, got `str`"),
        ([1, object()], {"chunk": 2}, "input 1 cannot be stored"),
    ):
        with pytest.raises(InvalidArgument, match=message):
            await double.map(inputs, **options)
    assert not calls


@virtual
async def test_a_generator_may_change_what_it_has_yielded() -> None:
    program, row = App("rows"), [0]

    @program.task
    async def first(values: list[int]) -> int:
        return values[0]

    def rows() -> Iterator[list[int]]:
        for row[0] in range(4):
            yield row

    async with FaultyCluster(program):
        assert [each async for each in (await first.map(rows(), chunk=4)).results()] == [0, 1, 2, 3]


@pytest.mark.ci
@virtual
async def test_a_node_that_is_twenty_times_slower_at_most_doubles_the_time() -> None:
    program, time = App("uneven"), asyncio.get_running_loop().time

    @program.task(queue=program.queue("cores", per_node=2))
    async def work(number: int) -> None:
        calls[node := current().node] += 1
        await asyncio.sleep(2.0 if node == slow else 0.1)

    async with FaultyCluster(program, nodes=3, lease_s=10) as cluster:
        slow, began = cluster.nodes[0].name, time()
        await (await work.map(range(1000))).reduce(lambda *_: None, None)
    assert time() - began < 2 * 1000 / (4 / 0.1 + 2 / 2.0)
    assert 0 < calls[slow] < 50


@virtual
async def test_the_rate_of_a_queue_holds_for_each_input() -> None:
    program, time = App("polite"), asyncio.get_running_loop().time

    @program.task(queue=program.queue("api", per_s=1, per_key=5))
    async def ask(number: int) -> None: ...

    async with FaultyCluster(program):
        began = time()
        await (await ask.map(range(10), chunk=10)).reduce(lambda *_: None, None)
    assert time() - began > 8


@app.task
async def changes_its_mind() -> int:
    calls["attempts"] += 1
    batch = await double.map([calls["attempts"]])
    if calls["attempts"] == 1:
        raise OSError
    return await batch.reduce(operator.add, 0)


@on_cluster(app)
async def test_a_step_that_maps_other_inputs_the_second_time_does_not_get_the_first_results() -> None:
    with pytest.raises(KeyReused):
        await changes_its_mind()


@virtual
async def test_expired_inputs_fail_at_their_positions_in_the_results() -> None:
    program = App("late")

    @program.task(queue=program.queue("one", concurrency=1), expires=10)
    async def slow(number: int) -> int:
        await asyncio.sleep(7)
        return number

    async with FaultyCluster(program):
        batch = await slow.map(range(4))
        assert [type(each) async for each in batch.results()] == [int, int, TimedOut, TimedOut]
        assert await batch.progress() == Progress(done=2, failed=2, total=4)
