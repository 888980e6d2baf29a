"""Plain handlers run on threads, and an attempt lasts as long as its thread."""

import asyncio
import threading
from collections import Counter
from collections.abc import Awaitable, Callable

import pytest
from core.worker.test_plain_functions import QUICK, attempts_never_overlap, until

from coterie import App, Transaction, step
from coterie.errors import InvalidConfiguration
from coterie.events import Topic
from coterie.testing import Cluster

pytestmark = pytest.mark.ci


async def test_a_retry_waits_for_the_thread_of_the_attempt_before() -> None:
    def as_handler(app: App, function: Callable[..., object]) -> Callable[[], Awaitable[object]]:
        events = Topic(app, "events", int)
        events.subscribe(group="all", timeout_s=0.05, retry=QUICK)(function)
        return lambda: events.publish(1)

    await attempts_never_overlap("plain", as_handler)


def test_a_plain_handler_cannot_take_a_transaction() -> None:
    def handler(event: int, txn: Transaction) -> None: ...

    with pytest.raises(InvalidConfiguration, match="async def"):
        Topic(App("jobs"), "numbers", int).subscribe(group="all")(handler)


@pytest.mark.parametrize("failures", [0, 1])
async def test_a_partition_moves_only_when_its_threads_have_ended(failures: int) -> None:
    app, may_end, attempts = App("jobs"), threading.Event(), Counter[int]()
    events = Topic(app, "events", int, partitions=2)

    @events.subscribe(group="all", concurrency=8, handover_s=0, retry=QUICK)
    def slow(number: int) -> None:
        attempts[number] += 1
        if attempts[number] <= failures:
            raise OSError("not yet")
        may_end.wait(20)

    async with Cluster(app, nodes=1, lease_s=30) as cluster:
        await asyncio.gather(*(events.publish(number, key=str(number)) for number in range(8)))
        await until(lambda: attempts.total() == 8 * (1 + failures))
        await cluster.add()
        await asyncio.sleep(1)
        may_end.set()
        await cluster.run_until_idle()
    assert set(attempts.values()) == {1 + failures}


async def test_a_backlog_leaves_threads_to_tasks_steps_and_other_groups() -> None:
    app = App("shop")
    products = Topic(app, "products", int, key=str)
    alerts = Topic(app, "alerts", str, partitions=1)
    may_end = threading.Event()
    begun: list[int] = []
    alerted: list[str] = []

    @products.subscribe(group="search")
    def index(product: int) -> None:
        begun.append(product)
        may_end.wait()

    @alerts.subscribe(group="pager")
    def page(alert: str) -> None:
        alerted.append(alert)

    def count() -> int:
        return len(begun)

    @app.workflow
    async def count_in_a_step() -> int:
        return await step(count, key="count")

    count_in_a_task = app.task(count)
    async with Cluster(app, nodes=1, lease_s=30) as cluster:
        half = cluster.nodes[0].config.threads // 2
        try:
            await products.publish_many(range(100))
            await until(lambda: len(begun) >= half)
            await alerts.publish("fire")
            await until(lambda: alerted)
            assert await count_in_a_task.run() == await count_in_a_step.run() == half
        finally:
            may_end.set()
        await until(lambda: len(begun) == 100)
