"""Starts and signals: with options, in transactions, together, repeated, and never lost in silence."""

import asyncio
from contextlib import suppress

import pytest
from virtual import FaultyCluster, entries, on_cluster, until, virtual

from coterie import App, Transaction, receive, step
from coterie._ops.admin.run_details import show_run
from coterie.errors import Conflict, InvalidArgument, KeyReused, NotFound, TooLarge, Unavailable

app = App("post")
orders = app.map("orders", int)
added = app.signal("added", int, validate=lambda number: number >= 0)
one_by_one = app.queue("one-by-one", concurrency=1)
shipped: list[str] = []


@pytest.fixture(autouse=True)
def _forget() -> None:
    shipped.clear()


@app.error
class SoldOut(Exception):
    """Nothing is left."""


async def send(what: str) -> None:
    shipped.append(what)


@app.workflow
async def ship(key: str, *, copies: int = 1) -> str:
    await step(send, key)
    return key * copies


@app.workflow
async def collect(count: int) -> list[int]:
    return [await receive(added) for _ in range(count)]


@app.workflow
async def instant() -> None:
    await step(send, "soon")


@on_cluster(app)
async def test_start_options_do_not_clash_with_workflow_parameter_names() -> None:
    starter = ship.options(id="7", queue=one_by_one, key="ada")
    assert await starter.run(key="tea", copies=2) == "teatea"
    assert (await starter.start("tea", copies=2)).id == "7"
    assert await ship(key="cup") == "cup"
    assert shipped == ["tea", "cup"]
    assert await ship.run(key="pot") == "pot"
    with pytest.raises(InvalidArgument, match=r"write ship\.options\(id=\.\.\.\)"):
        await ship.start("pot", id="8")  # type: ignore[call-arg]


@on_cluster(app, nodes=2, needs_virtual_time=True)
async def test_a_transaction_starts_one_run_if_it_commits_and_none_otherwise() -> None:
    @app.transactional
    async def place(txn: Transaction, name: str) -> str:
        count = await txn.get(orders, "count", 0)
        await asyncio.sleep(0.01)  # So that they conflict.
        txn.put(orders, "count", count + 1)
        run = txn.start(ship, name)
        if name == "b":
            raise SoldOut
        return run.id

    await asyncio.gather(*map(place, "abcd"), return_exceptions=True)
    assert await ship.handle(await place("e")).result() == "e"
    await asyncio.sleep(10)
    assert sorted(shipped) == ["a", "c", "d", "e"]


@virtual
async def test_a_connected_program_wakes_a_node_after_its_transaction() -> None:
    @app.transactional
    async def place(txn: Transaction) -> None:
        txn.start(ship, "tea")

    async with FaultyCluster(app) as cluster:
        await asyncio.sleep(0.5)  # The node has polled, and does so again in five seconds.
        async with cluster.caller():
            await place()
        await until(lambda: shipped, within_s=1)


@on_cluster(app)
async def test_a_transaction_sees_its_own_starts_and_signals() -> None:
    @app.transactional
    async def all_at_once(txn: Transaction) -> None:
        txn.start(collect.options(id="c"), 2)
        run = txn.start(collect.options(id="c"), 2)
        for number in (1, 1, 2):
            txn.signal(run, added, number, id=str(number))

    await all_at_once()
    assert await collect.handle("c").result() == [1, 2]


@on_cluster(app)
async def test_a_transaction_does_not_commit_if_its_start_or_signal_is_refused(
    cluster: FaultyCluster,
) -> None:
    await ship.options(id="done").run("tea")
    refused = {
        KeyReused: lambda txn: txn.start(ship.options(id="done"), "cup"),
        Conflict: lambda txn: txn.signal(ship.handle("done"), added, 1),
        NotFound: lambda txn: txn.signal(ship.handle("unknown"), added, 1),
        TooLarge: lambda txn: txn.start(ship, "x" * 40_000),
        InvalidArgument: lambda txn: txn.start(ship.options(id="x", debounce_s=1), "cup"),
    }

    @app.transactional
    async def place(txn: Transaction, error: type[Exception]) -> None:
        txn.put(orders, "count", 1)
        refused[error](txn)

    for error in refused:
        with pytest.raises(error):
            await place(error)
    assert await orders.get("count") is None
    assert not [
        each for each in await entries(cluster.nodes[0].runtime.ports.store, app) if "/large/" in each.key
    ]


@virtual
async def test_a_signal_with_an_id_arrives_once() -> None:
    async with FaultyCluster(app) as cluster:
        run = await collect.start(2)
        cluster.once("/receipt/", ("lost", 0.0))
        with pytest.raises(Unavailable):
            await run.signal(added, 1, id="first")
        await run.signal(added, 1, id="first")
        with pytest.raises(KeyReused):
            await run.signal(added, 5, id="first")
        await run.signal(added, 2, id="second")
        assert await run.result() == [1, 2]
        await run.signal(added, 2, id="second")  # It has arrived, so the end of the run is no error.
        with pytest.raises(Conflict):
            await run.signal(added, 3, id="third")


@virtual
async def test_a_start_with_a_signal_is_one_commit_whether_or_not_the_run_exists() -> None:
    async with FaultyCluster(app, nodes=2) as cluster:
        starter = collect.options(id="c")
        with pytest.raises(InvalidArgument, match="validator"):
            starter.with_signal(added, -1)
        runs = await asyncio.gather(*(starter.with_signal(added, number).start(5) for number in range(5)))
        assert sorted(await runs[0].result()) == [0, 1, 2, 3, 4]
        assert "/~mail/" in next(write for write in cluster.writes if "/run/collect/" in write)
        with pytest.raises(Conflict, match="has ended"):
            await starter.with_signal(added, 5).start(5)


@pytest.mark.parametrize("delay_s", [0.0, 0.5])
@virtual
async def test_a_signal_that_races_with_the_end_is_refused_or_reported(
    delay_s: float, caplog: pytest.LogCaptureFixture
) -> None:
    async with FaultyCluster(app) as cluster:
        cluster.once("/done/", ("slow", delay_s))
        run, accepted = await instant.options(id="i").start(), False
        await asyncio.sleep(0.1)
        with suppress(Conflict):
            await run.signal(added, 1)
            accepted = True
        await run.result()
        assert accepted == bool(delay_s)
        report = "has ended without receiving the signals 'added' (1)"
        assert (f"the run instant/i {report}" in caplog.text) == accepted
        assert (await show_run(cluster.nodes[0].runtime, run.path)).note == (report if accepted else None)
        assert not [each for each in await entries(cluster.store, app) if "/~mail/" in each.key]
