"""What a step is called with, and steps that are runs of their own."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, assert_type

import pytest
from virtual import FaultyCluster, deploy, entries, on_cluster, simulate, virtual

from coterie import App, CoterieError, Retry, Transaction, first, remember, sleep, step, step_key
from coterie._core.node import Node, NodeConfig
from coterie.errors import Cancelled, DeadlineExceeded, NotFound, Parked
from coterie.testing import Cluster, run_workflow

if TYPE_CHECKING:
    from typing import Any as OnlyForTypeCheckers

app = App("family")
seats = app.map("seats", int)
told: list[str] = []
mended: list[bool] = []


@pytest.fixture(autouse=True)
def _forget() -> None:
    told.clear()
    mended.clear()


@app.error
class Declined(Exception):
    """The bank says no."""


async def do(what: str) -> None:
    told.append(what)
    if what == "declined":
        raise Declined


async def undo(what: object = "child") -> None:
    told.append(f"undo {what}")


@app.workflow
async def flight() -> None:
    await step(do, "seat", undo=undo)
    await step(do, "declined")


@app.workflow
async def trip() -> None:
    await step(flight, undo=undo)


@on_cluster(app)
async def test_a_child_that_has_undone_itself_is_not_undone_again() -> None:
    with pytest.raises(Declined):
        await trip()
    assert told == ["seat", "declined", "undo seat"]


@app.workflow
async def bid() -> None:
    await step(do, "look", undo=undo)
    await sleep(100)
    await step(do, "late bid")


@app.workflow
async def auction() -> None:
    await step(bid, timeout_s=60, undo=undo)


@on_cluster(app, needs_virtual_time=True)
async def test_a_child_has_one_deadline_on_whichever_node(cluster: Cluster) -> None:
    run = await auction.start()
    await asyncio.sleep(50)
    await deploy(cluster, app)
    with pytest.raises(DeadlineExceeded):
        await auction.handle(run.id).result()
    assert told == ["look", "undo look"]


@app.workflow
async def hasty() -> None:
    await first(step(bid), sleep(0.01))


@virtual
async def test_a_child_that_has_lost_a_race_cannot_start_late() -> None:
    async with FaultyCluster(app) as cluster:
        cluster.once("/run/bid/", ("late", 5))
        await hasty()
        await asyncio.sleep(200)
    assert "late bid" not in told
    assert told.count("look") == told.count("undo look")


@app.workflow
async def report(size: int) -> str:
    if not mended:
        raise KeyError("a bug")
    await step(do, "report")
    return "x" * size


@app.workflow
async def reader(size: int) -> int:
    length = len(await step(report, size, undo=undo))
    await step(do, "read")
    return length


@asynccontextmanager
async def keeping_runs_for_an_hour() -> AsyncIterator[Node]:
    node = Node(app, NodeConfig(engine="memory://", http="off", lease_s=60, keep_runs_s=3600))
    await node.start()
    try:
        yield node
    finally:
        await node.close()


@pytest.mark.ci
@pytest.mark.parametrize(("size", "action"), [(1, "retry"), (100_000, "retry"), (100_000, "cancel")])
def test_a_parked_parent_finds_the_result_of_a_child_that_was_deleted(size: int, action: str) -> None:
    async def scenario() -> None:
        async with keeping_runs_for_an_hour() as node:
            run = await reader.start(size)
            with pytest.raises(Parked):
                await run.result()
            mended.append(True)
            child = report.handle((await report.find())[0].id)
            await child.retry()
            await asyncio.sleep(4000)
            with pytest.raises(NotFound):
                await child.result()
            await getattr(run, action)()
            if action == "retry":
                assert (await run.result(), told) == (size, ["report", "read"])
            else:
                with pytest.raises(Cancelled):
                    await run.result()
                assert told == ["report", f"undo {size}"]
            await asyncio.sleep(4000)
            assert not [
                each.key for each in await entries(node.runtime.ports.store, app) if "/run" in each.key
            ]

    simulate(scenario)


async def key() -> str:
    return step_key()


@app.workflow
async def inner_key() -> str:
    return await step(key)


@app.workflow
async def keys() -> list[str]:
    return [await step(key), await step(inner_key)]


async def use_an_id_twice() -> None:
    async with keeping_runs_for_an_hour():
        before = await keys.options(id="monthly").run()
        await asyncio.sleep(4000)
        assert len({*before, *await keys.options(id="monthly").run()}) == 4


@pytest.mark.ci
def test_a_later_run_with_the_same_id_has_other_keys() -> None:
    simulate(use_an_id_twice)


@virtual
async def test_all_trials_of_run_workflow_use_the_same_idempotency_keys() -> None:
    await run_workflow(app, keys)


@app.transactional
async def book(txn: Transaction, flight: str, *, count: int) -> int:
    txn.put(seats, flight, total := await txn.get(seats, flight, 0) + count)
    return total


async def greet(greeting: str, name: str = "you") -> str:
    return f"{greeting} {name}"


@app.workflow
async def echo(*, word: str) -> str:
    return word


@app.workflow
async def keywords() -> None:
    assert assert_type(await step(book, "OS1", count=2), int) == 2
    assert await step(partial(book, count=3), "OS1", undo=partial(book, count=-3)) == 5
    assert await step(partial(greet, name="ada"), "hello", name="greeting") == "hello ada"
    assert await step(echo, word="hi") == "hi"
    raise Declined


@on_cluster(app)
async def test_a_step_takes_keyword_arguments() -> None:
    with pytest.raises(Declined):
        await keywords()
    assert await seats.get("OS1") == 2


@app.workflow
async def confused() -> str:
    return await step(greet, "hello", name="ada")


@app.workflow
async def changing() -> None:
    await step(book, "OS1", count=len(told))
    await step(do, "later")
    await sleep(60)


@on_cluster(app, needs_virtual_time=True)
async def test_keyword_arguments_of_a_step_are_not_options_and_must_not_change() -> None:
    with pytest.raises(Parked, match="'name' is both an option of step and a parameter of greet"):
        await confused()
    with pytest.raises(Parked, match="had other arguments"):
        await changing()


@dataclass
class Ticket:
    number: int


class Printer:
    """It cannot be stored, and changes with use."""

    printed = 0


@dataclass
class Kiosk:
    """It has no hash, and the type of its field is not that of its result."""

    printer: Printer

    async def __call__(self, number: int) -> Ticket:
        told.append("ticket")
        self.printer.printed += 1
        return Ticket(number)


async def print_on(printer: Printer, number: int) -> Ticket:
    return await Kiosk(printer)(number)


async def print_any(number: OnlyForTypeCheckers) -> Ticket:
    return await Kiosk(Printer())(number)


@app.transactional
async def reserve(_txn: OnlyForTypeCheckers, number: int) -> Ticket:
    return await Kiosk(Printer())(number)


class Decorator:
    def __init__(self, function: Callable[[int], Awaitable[Ticket]]) -> None:
        self.__wrapped__ = function

    async def __call__(self, number: int) -> Any:
        return await self.__wrapped__(number)


CALLABLES: dict[str, Callable[[int], Awaitable[Ticket]]] = {
    "an object": Kiosk(Printer()),
    "a partial of an object": partial(Kiosk(Printer())),
    "a partial with a client": partial(print_on, Printer()),
    "a decorator that is an object": Decorator(print_any),
    "a parameter whose type is not imported": print_any,
    "a transaction whose type is not imported": reserve,
}


@app.workflow
async def queue_up(kind: str) -> int:
    tickets = [await step(CALLABLES[kind], number, name="ticket", key="kiosk") for number in (1, 2)]
    await sleep(600)  # The body is replayed after that.
    return sum(each.number for each in tickets)


@app.task
async def draw(kind: str) -> int:
    return (await remember(kind, partial(CALLABLES[kind], 1))).number


@pytest.mark.parametrize("kind", CALLABLES)
@on_cluster(app, needs_virtual_time=True)
async def test_any_callable_can_be_a_step_and_keeps_its_result_type(kind: str) -> None:
    assert (await queue_up(kind), len(told)) == (3, 2)
    assert await draw(kind) == 1


@app.workflow
async def drifting() -> None:
    await step(partial(print_on, Printer(), len(told)), key="desk")
    await sleep(600)


@on_cluster(app, needs_virtual_time=True)
async def test_the_plain_values_in_a_partial_with_a_client_must_stay_the_same() -> None:
    with pytest.raises(Parked, match="had other arguments"):
        await drifting()


async def empty(_printer: Printer, what: str, batch: list[int]) -> None:
    told.append(f"{what} {batch}")
    batch.clear()


@app.workflow
async def reusing() -> None:
    printer, batch = Printer(), list[int]()
    for number in (1, 2):
        batch.append(number)
        await step(
            partial(empty, printer, "do", batch), undo=partial(empty, printer, "undo", batch), key="desk"
        )
    raise Declined


@on_cluster(app)
async def test_the_plain_values_in_a_partial_with_a_client_are_copied() -> None:
    with pytest.raises(Declined):
        await reusing()
    assert told == ["do [1]", "do [1, 2]", "undo [1, 2]", "undo [1]"]


async def mystery() -> OnlyForTypeCheckers:
    told.append("mystery")


@app.workflow
async def mysterious() -> None:
    await step(mystery)


@app.task(retry=Retry(attempts=1))
async def wonder() -> None:
    await remember("mystery", mystery)


@on_cluster(app)
async def test_a_function_does_not_run_if_the_type_of_its_result_is_not_imported() -> None:
    with pytest.raises(Parked, match="a type in the signature of mystery cannot be found"):
        await mysterious()
    with pytest.raises(CoterieError, match="a type in the signature of mystery cannot be found"):
        await wonder()
    assert not told
