"""Code that people write without having read the rules, within an execution."""

import asyncio
import itertools
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import Context
from dataclasses import dataclass, field
from typing import Any

import pytest
from virtual import Fault, FaultyCluster, deploy, entries, increment, virtual

from coterie import App, StrongMap, Transaction, Workflow, deadline, first, receive, remember, sleep, step
from coterie._core.ports.store import Commit, Put
from coterie.errors import Conflict, DeadlineExceeded, InvalidArgument, Parked, TimedOut, Unavailable
from coterie.testing import Cluster

Code = Callable[[], Awaitable[None]]
Host = Callable[[App, Code], Code]


def as_step(app: App, code: Code) -> Code:
    """Declare `code` as a step. Return what begins it, and gives it a minute."""

    @app.workflow
    async def work() -> None:
        await step(code, key="only")

    async def run() -> None:
        await work.start()
        await asyncio.sleep(60)

    return run


@pytest.fixture
def host() -> Host:
    """The kind of execution. tests/system repeats the tests that ask for it with the kinds of extensions."""
    return as_step


async def contents(mapping: StrongMap[Any]) -> dict[str, Any]:
    return {each.key: each.value async for each in mapping.scan()}


@virtual
async def test_a_task_that_outlives_its_creator_may_only_read(host: Host) -> None:
    app = App("outliving")
    numbers, tasks = app.map("numbers", int), list[asyncio.Task[None]]()

    async def late(key: str) -> None:
        await asyncio.sleep(1)
        await numbers.put(key, await numbers.get("first", 0))

    async def on_purpose() -> None:
        tasks.append(asyncio.create_task(late("on purpose")))

    async def code() -> None:
        await numbers.put("first", 1)
        tasks.append(asyncio.create_task(late("forgotten")))
        await remember("task", on_purpose)

    run = host(app, code)
    async with Cluster(app, nodes=1):
        await run()
        with pytest.raises(InvalidArgument, match="may only read once the code that created it has returned"):
            await tasks[0]
        assert await contents(numbers) == {"first": 1, "on purpose": 1}


@pytest.mark.parametrize("parent_s", [0.0, 1.0], ids=["the parent waits", "the parent works"])
@virtual
async def test_a_task_group_that_fails_is_retried(host: Host, parent_s: float) -> None:
    app = App("groups")
    done, attempts = app.map("done", int), itertools.count()

    async def child(fails: bool) -> None:
        await asyncio.sleep(0.1)
        if fails:
            raise Unavailable("only this once")

    async def code() -> None:
        await increment(done, "before")
        fails = not next(attempts)
        async with asyncio.TaskGroup() as group:
            for _ in range(2):
                group.create_task(child(fails))
            await asyncio.sleep(parent_s)
        await increment(done, "after")

    run = host(app, code)
    async with Cluster(app, nodes=1):
        await run()
        assert [(each.key, each.value) async for each in done.scan()] == [("after", 1), ("before", 1)]


@pytest.mark.parametrize("how", ["retries", "waits for a worker"])
@virtual
async def test_code_that_goes_on_after_an_outage_is_run_again(host: Host, how: str) -> None:
    app = App("stubborn")
    done, attempts = app.map("done", int), list[None]()

    async def add(finished: asyncio.Event) -> None:
        await done.update("it", lambda count: (count or 0) + 1)
        finished.set()

    async def code() -> None:
        attempts.append(None)
        finished = asyncio.Event()
        while how == "retries" and not finished.is_set():
            with suppress(Unavailable):
                await add(finished)
        if how != "retries":
            worker = asyncio.create_task(add(finished))
            worker.add_done_callback(lambda task: task.cancelled() or task.exception())
            await finished.wait()
        await done.put("end", 1)

    run = host(app, code)
    async with FaultyCluster(app, nodes=1) as cluster:
        cluster.once("/done/", ("lost", 0))
        await run()
        assert len(attempts) == 2
        assert await contents(done) == {"it": 1, "end": 1}


@virtual
async def test_a_run_that_has_timed_out_is_no_outage(host: Host) -> None:
    app = App("late")
    seen, attempts = app.map("seen", int), itertools.count(1)

    @app.workflow
    async def slow() -> None:
        await sleep(100)

    async def code() -> None:
        attempt = next(attempts)
        with suppress(TimedOut):
            await slow.options(id="slow", timeout_s=1).run()
        await seen.put("attempts", attempt)

    run = host(app, code)
    async with Cluster(app, nodes=1):
        await run()
        assert await contents(seen) == {"attempts": 1}


@pytest.mark.parametrize("how", ["a map", "repeatable"])
@virtual
async def test_a_step_is_undone_if_a_handle_refuses_after_an_effect_elsewhere(how: str) -> None:
    app = App("bank")
    receipts, bank = app.map("receipts", int), list[str]()

    async def charge() -> None:
        bank.append("charged")
        await receipts.put("it", 1, expect=0)

    async def refund() -> None:
        bank.append("refunded")

    @app.workflow
    async def pay() -> None:
        await step(charge, undo=refund, repeatable=how == "repeatable", key="only")

    async with Cluster(app, nodes=1):
        await receipts.put("it", 0)
        with pytest.raises(Conflict):
            await pay()
        assert bank == ["charged", "refunded"]


@virtual
async def test_a_late_write_of_a_losing_branch_does_not_land_after_its_undo() -> None:
    app = App("race")
    seats = app.map("seats", str)

    async def book() -> None:
        await seats.put("1A", "ada")

    async def release() -> None:
        await seats.delete("1A")

    @app.workflow
    async def race() -> None:
        await first(step(book, undo=release, key="only", interruptible=True), sleep(0.001))
        await sleep(2)

    async with FaultyCluster(app, nodes=1) as cluster:
        faults: dict[str, Fault] = {"/seats/": ("late", 1.0), "/tries": ("slow", 10.0)}
        cluster.fault = lambda write: next((faults.pop(each) for each in faults if each in write), None)
        await race()
        await asyncio.sleep(5)
        assert await contents(seats) == {}


def failing_once(code: Code) -> Code:
    """Return what runs `code`, and fails after the first time."""
    errors = [ConnectionError("only this once")]

    async def attempt() -> None:
        await code()
        if errors:
            raise errors.pop()

    return attempt


@pytest.mark.parametrize("item", [str, lambda name: {"name": name}], ids=["text", "a dict"])
@virtual
async def test_remember_gives_each_task_its_own_value_in_any_order(item: Callable[[str], Any]) -> None:
    app = App("prices")
    prices, names = app.map("prices", str), ["tea", "milk", "rum"]

    async def quote(name: str) -> None:
        wanted = item(name)
        await prices.put(name, await remember(name, lambda: f"the price of {wanted}"))

    async def code() -> None:
        names.reverse()
        await asyncio.gather(*map(quote, names))

    run = as_step(app, failing_once(code))
    async with Cluster(app, nodes=1):
        await run()
        assert await contents(prices) == {name: f"the price of {item(name)}" for name in names}
        assert not await app.declared(Workflow)["work"].find("parked", "running", "failed")


@virtual
async def test_a_parent_that_is_slower_in_its_replay_does_not_diverge() -> None:
    app = App("fine")
    done, ends = app.map("done", int), list[None]()

    async def child() -> None:
        await increment(done, "child")
        await asyncio.sleep(30)
        await increment(done, "child")

    async def code() -> None:
        task = asyncio.create_task(child())
        await asyncio.sleep(0.1)
        await asyncio.sleep(15 if not ends else 45)
        await increment(done, "parent")
        await task
        ends.append(None)

    run = as_step(app, failing_once(code))
    async with Cluster(app, nodes=1):
        await run()
        await asyncio.sleep(60)
        assert len(ends) == 2
        assert await done.get("parent") == 1


@virtual
async def test_a_fork_takes_a_signal_with_the_same_id_again() -> None:
    app = App("again")
    go = app.signal("go", int)

    @app.workflow
    async def twice() -> int:
        return await receive(go) + await receive(go)

    async with Cluster(app, nodes=1):
        run = await twice.start()
        await run.signal(go, 1, id="first")
        await asyncio.sleep(5)
        await run.cancel()
        await asyncio.sleep(5)
        run = await run.fork()
        await run.signal(go, 1, id="first")
        await run.signal(go, 2)
        assert await asyncio.wait_for(run.result(), 60) == 3


@dataclass
class Order:
    lines: dict[int, int] = field(default_factory=dict[int, int])
    buyer: str = field(default_factory=lambda: BUYERS[0])


BUYERS = ["ada"]


@pytest.mark.parametrize("what", ["keys that are numbers", "a varying default", "a captured map"])
@virtual
async def test_an_effect_is_not_mistaken_for_a_similar_one(
    what: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    app = App("similar")
    maps, names = {name: app.map(name, int) for name in "ab"}, ["a", "b"]

    @app.task
    async def ship(order: Order) -> None:
        await increment(maps["ab"[min(order.lines)] if order.lines else order.buyer], "times")

    async def count_in(counts: StrongMap[int]) -> None:
        @app.transactional
        async def count(txn: Transaction) -> None:
            txn.put(counts, "times", await txn.get(counts, "times", 0) + 1)

        await count()

    async def code() -> None:
        for name in tuple(names):
            monkeypatch.setitem(globals(), "BUYERS", [name])
            if what == "a captured map":
                await count_in(maps[name])
            else:
                await ship(Order() if what == "a varying default" else Order({"ab".index(name): 1}, ""))
            if names[0] == "a":
                names.reverse()
                raise ConnectionError("only this once")

    run = as_step(app, code)
    async with Cluster(app, nodes=1):
        await run()
        assert await maps["a"].get("times") == 1


class Refused(Exception):
    def __init__(self, *, status: int) -> None:
        super().__init__("refused")
        self.status = status


@virtual
async def test_a_replay_sees_caught_errors_tokens_and_results_as_they_were() -> None:
    app = App("again")
    numbers, seen, statuses = app.map("numbers", int), list[object](), itertools.count(500)

    async def ask() -> int:
        raise Refused(status=next(statuses))

    @app.transactional
    async def untyped(txn: Transaction):
        txn.put(numbers, "untyped", 1)
        return Order(), {1}

    @app.transactional
    async def fill(txn: Transaction, found: list[int]) -> None:
        found[:] = [await txn.get(numbers, "filled", 0)]
        txn.put(numbers, "filled", found[0] + 1)

    async def code() -> None:
        with pytest.raises(Refused) as caught:
            await remember("answer", ask)
        async with app.lock("lock") as lease:
            await numbers.put("token", lease.token, fence=lease)
        await fill(found := list[int]())
        seen.append((caught.value.status, lease.token, found, await untyped()))

    run = as_step(app, failing_once(code))
    async with Cluster(app, nodes=1):
        await run()
        assert seen == [(500, await numbers.get("token"), [0], (Order(), {1}))] * 2


@virtual
async def test_a_step_gets_the_type_of_its_result_from_the_owner_of_its_method() -> None:
    app = App("types")
    orders = app.map("orders", Order)

    @app.task
    async def create() -> Order:
        return Order()

    @app.workflow
    async def typed() -> list[Order | None]:
        many = await step(orders.get_many, ["it"])
        return [
            await step(orders.get, "it"),
            await step(orders.get, "no"),
            many["it"],
            await step(create.run),
        ]

    async with Cluster(app, nodes=1):
        await orders.put("it", Order())
        assert await typed() == [Order(), None, Order(), Order()]


def putting(maps: dict[str, StrongMap[int]], name: str) -> Callable[[str, int], Awaitable[None]]:
    async def put(key: str, count: int) -> None:
        await maps[name].put(key, count)

    return put


@pytest.mark.parametrize("how", ["map", "lambda", "closure", "factory"])
@virtual
async def test_a_body_whose_step_has_another_target_in_a_replay_is_parked(how: str) -> None:
    app = App("targets")
    maps, names = {name: app.map(name, int) for name in "ab"}, ["a"]

    @app.workflow
    async def work() -> None:
        name = names[0]

        async def put(key: str, count: int) -> None:
            await maps[name].put(key, count)

        functions: dict[str, Any] = {
            "map": maps[name].put,
            "lambda": lambda key, count: maps[name].put(key, count),  # noqa: PLW0108
            "closure": put,
            "factory": putting(maps, name),
        }
        await step(functions[how], "key", 1, key=None if how == "map" else name)
        await sleep(400)

    async with Cluster(app, nodes=1):
        run = await work.start()
        await asyncio.sleep(200)
        names[0] = "b"
        with pytest.raises(Parked, match="had other arguments"):
            await run.result()


@virtual
async def test_a_step_that_is_declared_beside_its_workflow_may_capture_other_settings() -> None:
    def program(url: str) -> tuple[App, Workflow[[], str]]:
        app = App("settings")

        async def fetch() -> str:
            return url

        @app.workflow
        async def work() -> str:
            before = await step(fetch, key="only")
            await sleep(400)
            return f"{before} {await step(fetch, key='only')}"

        return app, work

    (old, work), (new, continued) = program("old"), program("new")
    async with Cluster(old, nodes=1) as cluster:
        await work.options(id="a").start()
        await asyncio.sleep(200)
        await deploy(cluster, new)
        assert await continued.handle("a").result() == "old new"


@virtual
async def test_code_may_stop_waiting_for_a_run_and_go_on(host: Host) -> None:
    app = App("impatient")
    seen = app.map("seen", str)

    @app.workflow
    async def slow() -> None:
        await sleep(500)

    async def code() -> None:
        run = await slow.start()
        try:
            with deadline(0.5):
                await run.result()
        except DeadlineExceeded:
            await seen.put("run", "still running")

    run = host(app, code)
    async with Cluster(app, nodes=1):
        await run()
        assert await contents(seen) == {"run": "still running"}


@pytest.mark.parametrize(("start", "said"), [(False, "cannot be read"), (True, "cannot be decoded")])
@virtual
async def test_a_step_whose_journal_is_damaged_is_parked(start: bool, said: str) -> None:
    app = App("damaged")
    counts = app.map("counts", int)

    async def count() -> None:
        await increment(counts, "times")
        for entry in await entries(cluster.store, app):
            if "/runs/log/" in entry.key:
                key = entry.key.rsplit("/", 2)[0] + "/page" if start else entry.key
                await cluster.store.commit(Commit((Put(key, b"damaged"),)))
        if start:  # Only a node that takes the run over reads the records of its body.
            cluster.tasks.append(asyncio.create_task(cluster.replace(), context=Context()))
            await asyncio.sleep(10)
        raise ConnectionError

    @app.workflow
    async def work() -> None:
        await step(count, key="only")

    async with FaultyCluster(app) as cluster, cluster.caller(store=cluster.store):
        with pytest.raises(Parked, match=said):
            await work()
        assert await counts.get("times") == 1
