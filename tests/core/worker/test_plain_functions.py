"""Plain functions run on threads, and an attempt lasts as long as its thread."""

import asyncio
import threading
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta

import pytest

from coterie import App, CoterieError, Retry, step, step_key
from coterie._core.effects import execution
from coterie._core.ports.context import current
from coterie.errors import Cancelled, InvalidArgument, InvalidConfiguration, Parked, RemoteError, TimedOut
from coterie.testing import Cluster

QUICK = Retry(attempts=3, base_s=0.001, longest_s=0.002)


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(20):
        while not condition():
            await asyncio.sleep(0.005)


def off_the_loop() -> bool:
    return threading.current_thread() is not threading.main_thread()


async def test_a_plain_task_can_be_started_awaited_used_as_a_step_and_run_locally() -> None:
    app = App("jobs")

    @app.task
    def double(number: int, name: str = "") -> int:
        assert off_the_loop()
        return 2 * number

    @app.task
    async def negate(number: int) -> int:
        return -number

    @app.workflow
    async def both(number: int) -> int:
        return await step(negate.local, await step(double.local, await step(double, number=number)))

    async with Cluster(app, nodes=2, lease_s=30):
        assert await double(1, name="x") == 2
        assert await (await double.options(id="two").start(2)).result() == 4
        assert await both(3) == -12
        assert await double.local(4) == await asyncio.to_thread(double.function, 4) == 8
        assert len(await double.find()) == 3
        assert await negate.find() == []


async def test_what_a_plain_function_does_through_handles_happens_once() -> None:
    app, attempts = App("jobs"), Counter[str]()
    counts = app.map("counts", int)

    def count(what: str) -> None:
        assert off_the_loop()
        with app.sync.lock(what):
            counts.sync.put(what, counts.sync.get(what, 0) + 1)
        attempts[what] += 1
        if attempts[what] < 3:
            raise OSError("not yet")

    @app.task(retry=QUICK)
    def job() -> None:
        count("task")

    async def by_hand() -> None:
        await asyncio.to_thread(count, "to_thread")

    @app.workflow
    async def flow() -> None:
        await step(by_hand, retry=QUICK, key="only")

    async with Cluster(app, nodes=2, lease_s=30) as cluster:
        await asyncio.gather(job(), flow())
        await cluster.run_until_idle()
        assert {key: value async for key, value in items(counts)} == dict.fromkeys(attempts, 1)
    assert attempts.keys() == {"task", "to_thread"}


async def items(mapping: object) -> AsyncIterator[tuple[str, int]]:
    async for item in mapping.scan():
        yield item.key, item.value


async def test_undos_and_schedules_may_be_plain_functions() -> None:
    app, done = App("jobs"), list[tuple[str, bool]]()

    def fail() -> None:
        raise ValueError("no")

    def book() -> None: ...

    def unbook() -> None:
        done.append(("undo", off_the_loop()))

    @app.workflow
    async def trip() -> None:
        await step(book, undo=unbook)
        await step(fail, retry=QUICK, key="only")

    @app.every(0.1)
    def tick() -> None:
        done.append(("tick", off_the_loop()))

    async with Cluster(app, nodes=1, lease_s=30):
        with pytest.raises(RemoteError, match="no"):
            await trip()
        await until(lambda: len(set(done)) == 2)
    assert set(done) == {("undo", True), ("tick", True)}


Declare = Callable[[App, Callable[..., object]], Callable[[], Awaitable[object]]]
"""Declares a function with a short timeout, and returns what begins it."""


def as_task(app: App, function: Callable[..., object]) -> Callable[[], Awaitable[object]]:
    return app.task(name="slow", timeout_s=0.05, retry=QUICK)(function).start


async def attempts_never_overlap(kind: str, declare: Declare = as_task) -> None:
    app, running, most = App("jobs"), list[None](), list[int]()

    def slow(_number: int = 0) -> None:
        running.append(None)
        most.append(len(running))
        threading.Event().wait(0.3)
        running.pop()
        raise TimeoutError  # If the process stands still, the attempt may end before its timeout is seen.

    async def by_hand(_number: int = 0) -> None:
        await asyncio.to_thread(slow)

    async def in_a_pool(_number: int = 0) -> None:
        await asyncio.get_running_loop().run_in_executor(pool, slow)

    pool, function = ThreadPoolExecutor(3), {"to_thread": by_hand, "own pool": in_a_pool}.get(kind, slow)
    begin = declare(app, function)
    async with Cluster(app, nodes=2, lease_s=30):
        await begin()
        await until(lambda: len(most) == 3 and not running)
    assert max(most) == 1


@pytest.mark.parametrize("kind", ["task", "to_thread", "own pool"])
async def test_a_retry_waits_for_the_thread_of_the_attempt_before(kind: str) -> None:
    await attempts_never_overlap(kind)


async def test_a_caller_finds_its_engine_although_all_threads_are_busy() -> None:
    loop, may_end = asyncio.get_running_loop(), threading.Event()
    loop.set_default_executor(ThreadPoolExecutor(1))
    busy = loop.run_in_executor(None, may_end.wait, 20)
    async with App("jobs").connect("memory:"):
        await loop.getaddrinfo("localhost", 5432)
    assert not busy.done()
    may_end.set()


async def undo_follows_the_thread() -> None:
    app, seen, may_end = App("jobs"), list[str](), threading.Event()

    def charge() -> None:
        seen.append("began")
        may_end.wait(20)
        seen.append("charged")

    def refund() -> None:
        seen.append("refunded")

    @app.workflow
    async def pay() -> None:
        await step(charge, undo=refund, key="only", interruptible=True)

    async with Cluster(app, nodes=3, lease_s=30) as cluster:
        run = await pay.start()
        await until(lambda: seen)
        with cluster.on(cluster.nodes[1]):
            await run.cancel()
            await pay.options(after_s=0.1).start()  # It makes this node look for work.
            await asyncio.sleep(0.5)
        may_end.set()
        with pytest.raises(Cancelled):
            await run.result()
    assert seen.index("charged") < seen.index("refunded")


async def test_the_undo_of_a_cancelled_run_does_not_overtake_its_thread() -> None:
    await undo_follows_the_thread()


async def test_a_thread_that_never_ends_parks_its_run(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(execution, "_THREADS_S", 0.1)
    app, may_end = App("jobs"), threading.Event()

    @app.task(timeout_s=0.05)
    def hang() -> None:
        may_end.wait(20)

    async with Cluster(app, nodes=1, lease_s=30):
        with pytest.raises(Parked, match="of its threads is still running"):
            await hang()
        may_end.set()


async def test_a_lock_stays_with_a_thread_that_has_timed_out() -> None:
    app, may_end, seen = App("jobs"), threading.Event(), list[object]()
    stock = app.map("stock", int)

    @app.task(timeout_s=0.3, retry=Retry(attempts=1))
    def restock() -> None:
        with app.sync.lock("stock"):
            seen.append("locked")
            may_end.wait(20)
            with pytest.raises(Cancelled):
                stock.sync.put("tea", 1)
            seen.append("left")

    async with Cluster(app, nodes=1, lease_s=30):
        run = await restock.start()
        await until(lambda: seen)
        asyncio.get_running_loop().call_later(0.6, may_end.set)
        async with app.lock("stock"):
            assert seen == ["locked", "left"]
        with pytest.raises(TimedOut):
            await run.result()
        assert await stock.get("tea") is None


async def test_a_node_claims_only_as_many_runs_as_it_has_threads() -> None:
    app, may_end, began = App("jobs"), threading.Event(), list[int]()

    @app.task
    def wait(number: int) -> int:
        began.append(number)
        may_end.wait(20)
        return number

    async with Cluster(app, nodes=2, lease_s=30) as cluster:
        runs = [await wait.start(number) for number in range(100)]
        await until(lambda: len(began) == 64)
        assert (len(await wait.find("running")), len(await wait.find("queued"))) == (64, 36)
        await cluster.add()
        await until(lambda: len(began) == 96)
        may_end.set()
        assert [await run.result() for run in runs] == sorted(began) == list(range(100))


async def test_tasks_in_backoff_release_their_threads() -> None:
    app, attempts = App("jobs"), Counter[int]()

    @app.task(retry=Retry(attempts=2, base_s=600, longest_s=600))
    def mail(number: int) -> None:
        attempts[number] += 1
        raise OSError("the mail server is away")

    async with Cluster(app, nodes=1, lease_s=30):
        for number in range(40):
            await mail.start(number)
        await until(lambda: len(attempts) == 40)


async def test_tasks_that_wait_for_tasks_do_not_use_up_the_threads() -> None:
    app = App("jobs")
    everybody = threading.Barrier(32)

    @app.task
    def child(number: int) -> int:
        return number

    @app.task
    def parent(number: int) -> int:
        everybody.wait(20)
        return child.sync(number) + child.sync.local(number)

    async with Cluster(app, nodes=1, lease_s=30):
        assert await asyncio.gather(*map(parent, range(32))) == list(range(0, 64, 2))


@pytest.mark.ci
async def test_a_queue_has_a_limit_for_each_node_also_when_one_dies() -> None:
    app, may_end, running, most = App("jobs"), asyncio.Event(), Counter[str](), Counter[str]()

    @app.task(queue=app.queue("heavy", per_node=2))
    async def crunch() -> None:
        running[node := current().node] += 1
        most[node] = max(most[node], running[node])
        try:
            await may_end.wait()
        finally:
            running[node] -= 1

    async with Cluster(app, nodes=3, lease_s=3) as cluster:
        runs = [await crunch.start() for _ in range(10)]
        await until(lambda: running.total() == 6)
        await cluster.kill(2)
        await asyncio.sleep(4)
        may_end.set()
        await asyncio.gather(*(run.result() for run in runs))
    assert list(most.values()) == [2, 2, 2]


async def test_a_child_borrows_the_slot_of_its_parent() -> None:
    app = App("jobs")
    single = app.queue("single", per_node=1)

    @app.task(queue=single)
    def child() -> int:
        return 1

    @app.workflow(queue=single)
    async def parent() -> int:
        return await step(child)

    async with Cluster(app, nodes=1, lease_s=30):
        assert await parent() == 1


async def test_a_node_for_some_queues_takes_no_other_runs() -> None:
    app = App("jobs")

    async def where() -> str:
        return current().node

    light, heavy = app.task(name="light")(where), app.task(name="heavy", queue=app.queue("heavy"))(where)
    async with Cluster(app, nodes=1, lease_s=30) as cluster:
        web, worker = await cluster.add(queues="default"), await cluster.add(queues="heavy")
        await cluster.stop(0)
        for node in (web, worker):
            with cluster.on(node):
                assert {(await light(), await heavy()) for _ in range(5)} == {(web.name, worker.name)}
        with pytest.raises(InvalidConfiguration, match=r"(?s)'haevy'.*default, heavy"):
            await cluster.add(queues="haevy")


async def test_a_run_expires_only_before_it_has_begun() -> None:
    app, may_end, began = App("jobs"), asyncio.Event(), list[int]()

    @app.task(queue=app.queue("one", concurrency=1), expires=1.0)
    async def report(number: int) -> None:
        began.append(number)
        await may_end.wait()

    async with Cluster(app, nodes=1, lease_s=30):
        first = await report.start(1)
        await until(lambda: began)
        for late in (report, report.options(expires=datetime.now(UTC) - timedelta(hours=1))):
            with pytest.raises(TimedOut, match="expired before"):
                await late.run(2)
        may_end.set()
        await first.result()
    assert began == [1]


async def test_lifespans_open_in_order_and_close_after_the_work() -> None:
    app, seen = App("jobs"), list[str]()

    @app.lifespan
    async def pool() -> AsyncIterator[None]:
        seen.append("pool")
        yield
        seen.append("pool closed")

    @app.lifespan
    def model() -> Iterator[None]:
        seen.append(f"model {off_the_loop()}")
        yield
        seen.append("model closed")

    @app.task
    def work() -> str:
        seen.append("work")
        return step_key()

    async with Cluster(app, nodes=1, lease_s=30):
        assert await work()
    assert seen == ["pool", "model True", "work", "model closed", "pool closed"]


class Order:
    """Stands for an object of an ORM."""

    __mapper__ = None


def test_an_invalid_plain_function_is_refused_at_the_declaration() -> None:
    app = App("jobs")

    def untyped(number): ...

    def bound(self, number: int): ...

    def with_any(**options: int): ...

    def with_a_row(order: Order) -> None: ...

    def load(number: int) -> Order: ...

    def generator() -> Iterator[int]:
        yield 1

    def local() -> None: ...

    async def body() -> None: ...

    for declare, message in (
        (lambda: app.task(untyped), "needs a type"),
        (lambda: app.task(bound), "leave it out"),
        (lambda: app.task(with_any), "name each one"),
        (lambda: app.task(with_a_row), "primary key"),
        (lambda: app.task(load), "result of the task load.*primary key"),
        (lambda: [app.task(name="same")(local) for _ in range(2)], f"twice: in {__name__}.*name="),
        (lambda: app.task(generator), "generator"),
        (lambda: app.task(process=True)(local), "top level"),
        (lambda: app.task(memory_mb=100)(local), "process=True"),
        (lambda: app.task(max_retries=3), "no option 'max_retries'"),
        (lambda: app.task(queue="heavy")(local), r"app.queue\('heavy'\)"),
        (lambda: app.workflow(queue="heavy")(body), r"app.queue\('heavy'\)"),
        (lambda: app.lifespan(local), "yields once"),
    ):
        with pytest.raises(InvalidConfiguration, match=message):
            declare()


async def test_sync_refuses_to_block_a_loop() -> None:
    app = App("jobs")
    stock = app.map("stock", int)
    async with Cluster(app, nodes=1, lease_s=30):
        with pytest.raises(InvalidArgument, match="await it"):
            stock.sync.get("tea")


@pytest.mark.ci
@pytest.mark.parametrize("error", [StopIteration(), SystemExit(3)])
async def test_no_error_of_a_thread_harms_its_node(error: BaseException) -> None:
    app = App("jobs")

    @app.task(retry=QUICK)
    def fail() -> None:
        raise error

    async with Cluster(app, nodes=1, lease_s=30):
        with pytest.raises(CoterieError, match=type(error).__name__):
            await fail()
