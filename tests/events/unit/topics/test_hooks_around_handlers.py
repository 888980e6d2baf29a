"""`App.around_attempt` wraps handlers too, and no context passes through an event."""

from collections.abc import Iterator
from contextvars import ContextVar

from virtual import virtual

from coterie import App, RunInfo, Transaction
from coterie.events import Topic
from coterie.testing import Cluster

marks: ContextVar[tuple[str, ...]] = ContextVar("marks", default=())


@virtual
async def test_each_call_of_a_handler_is_wrapped_once_in_a_context_of_its_own() -> None:
    app = App("shop")
    orders = Topic(app, "orders", int, partitions=1)
    seen: list[tuple[str, ...]] = []

    @app.around_attempt
    def mark(run: RunInfo | None) -> Iterator[None]:
        marks.set((*marks.get(), "no run" if run is None else run.name))
        yield

    @orders.subscribe(group="async")
    async def awaited(order: int) -> None:
        seen.append(marks.get())

    @orders.subscribe(group="plain")
    def plain(order: int) -> None:
        seen.append(marks.get())

    @orders.subscribe(group="transaction")
    async def with_transaction(order: int, txn: Transaction) -> None:
        seen.append(marks.get())

    @app.task
    async def publish() -> None:
        for order in range(3):
            await orders.publish(order)

    async with Cluster(app, nodes=1) as cluster:
        await publish()
        await cluster.run_until_idle()
    assert seen == [("no run",)] * 9
