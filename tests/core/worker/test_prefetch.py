"""A node takes only the workflows that it can begin soon, and leaves the rest to other nodes."""

import asyncio
import threading
from collections import Counter
from collections.abc import Iterator

import pytest
from core.runs.real_nodes import eventually, results, running, until_status

from coterie import App, gather, receive, sleep, step
from coterie._core.ports.context import current
from coterie.errors import CoterieError, Outcome

THREADS = 4
FOR_STEPS = 3
BACKLOG = 20


class Invoices:
    """An app whose slow steps block until `may_end` is set."""

    def __init__(self) -> None:
        self.app = App("invoices")
        self.queue = self.app.queue("work")
        self.begun: list[str] = []
        self.paid = self.app.signal("paid", int)
        self.all_fetched = asyncio.Barrier(BACKLOG)
        self.may_end = threading.Event()

        def render() -> None:
            self.begun.append(current().node)
            self.may_end.wait(60)

        async def ping() -> None: ...

        async def fetch() -> None:
            await self.all_fetched.wait()

        @self.app.workflow
        async def invoice(first: str = "") -> None:
            if first == "signal":
                await receive(self.paid)
                return
            if first == "fetch":
                await step(fetch, key="data")
            await step(render, key="pdf")

        @self.app.workflow
        async def quick() -> None:
            await step(ping)

        self.invoice = invoice
        self.quick = quick


@pytest.fixture
def invoices() -> Iterator[Invoices]:
    invoices = Invoices()
    yield invoices
    invoices.may_end.set()


@pytest.mark.parametrize("how", ["before the node", "on the node", "in a queue"])
async def test_a_new_node_takes_a_share_of_the_backlog(engine_url: str, invoices: Invoices, how: str) -> None:
    starter = invoices.invoice.options(queue=invoices.queue if how == "in a queue" else None)
    runs = []
    if how != "on the node":
        async with invoices.app.connect(engine_url):
            runs = [await starter.start() for _ in range(BACKLOG)]
    async with running(invoices.app, engine_url, nodes=1, threads=THREADS):
        runs = runs or [await starter.start() for _ in range(BACKLOG)]
        await eventually(lambda: len(invoices.begun) == FOR_STEPS)
        # Another workflow has to be claimed from behind the backlog.
        await invoices.quick.options(after_s=0.01).run()
        assert len(await invoices.invoice.find("queued")) >= BACKLOG - 2 * FOR_STEPS
        async with running(invoices.app, engine_url, nodes=1, threads=THREADS):
            await eventually(lambda: len(invoices.begun) == 2 * FOR_STEPS)
            invoices.may_end.set()
            await results(*runs)
    assert len(invoices.begun) == BACKLOG


async def test_a_signal_does_not_wait_behind_the_backlog(engine_url: str, invoices: Invoices) -> None:
    async with running(invoices.app, engine_url, threads=THREADS):
        waiting = await invoices.invoice.start("signal")
        await until_status(waiting, "waiting")
        for _ in range(BACKLOG):
            await invoices.invoice.start()
        await waiting.signal(invoices.paid, 1)
        await results(waiting)
        invoices.may_end.set()


async def test_runs_that_pile_up_after_an_async_step_are_handed_back(
    engine_url: str, invoices: Invoices
) -> None:
    async with running(invoices.app, engine_url, threads=THREADS):
        runs = [await invoices.invoice.start("fetch") for _ in range(BACKLOG)]
        await eventually(lambda: len(invoices.begun) == FOR_STEPS)
        async with running(invoices.app, engine_url, threads=THREADS):
            await eventually(lambda: len(invoices.begun) == 2 * FOR_STEPS)
            invoices.may_end.set()
            await results(*runs)
    assert len(invoices.begun) == BACKLOG


async def test_a_step_that_was_handed_back_is_known_not_to_have_begun(engine_url: str) -> None:
    app = App("payments")
    all_checked = asyncio.Barrier(10)
    refunds: list[None] = []

    @app.error
    class Declined(CoterieError):
        default_outcome = Outcome.NOT_APPLIED

    async def check() -> None:
        await all_checked.wait()

    def charge() -> None:
        raise Declined("no funds")

    @app.workflow
    async def pay() -> None:
        await step(check, key="card")
        await step(charge, undo=lambda: refunds.append(None), key="card")

    async with running(app, engine_url, threads=1):
        for run in [await pay.start() for _ in range(all_checked.parties)]:
            with pytest.raises(Declined):
                await results(run)
    assert not refunds


async def test_workflows_that_wait_leave_the_only_thread_to_others(engine_url: str) -> None:
    app = App("trees")
    steps = Counter[int]()

    def count(depth: int) -> None:
        steps[depth] += 1

    @app.workflow
    async def tree(depth: int) -> None:
        while depth < 0:
            await sleep(9)  # Short enough to stay in memory.
        if depth:
            await gather(step(tree, depth - 1, key=number) for number in range(3))
        await step(count, depth, key="own")

    async with running(app, engine_url, nodes=1, threads=1):
        for _ in range(3):
            await tree.start(-1)
        await results(await tree.start(2))
    assert steps == {0: 9, 1: 3, 2: 1}
