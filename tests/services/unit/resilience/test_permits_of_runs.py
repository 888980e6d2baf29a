"""Each attempt takes a permit of its own from a rate limit. A task or a step waits for it."""

import asyncio
from itertools import pairwise

import pytest
from virtual import increment, until, virtual

from coterie import App, Retry, deadline, step
from coterie.errors import Cancelled, DeadlineExceeded, RateLimited
from coterie.events import Topic
from coterie.services import RateLimit
from coterie.testing import Cluster

pytestmark = pytest.mark.ci


class Shop:
    def __init__(self) -> None:
        self.app = App("shop")
        self.limit = RateLimit(self.app, "carrier", rate=1, per=60)
        self.status = self.app.map("status", str)
        self.calls: list[float] = []

    async def call_carrier(self, order: str) -> None:
        """Take a permit, have an effect, and then call a carrier that fails twice."""
        await self.limit.acquire()
        await self.status.put(order, "buying")
        self.calls.append(asyncio.get_running_loop().time())
        if len(self.calls) < 3:
            raise ConnectionError("the carrier is down")

    def check_calls(self, count: int) -> None:
        assert len(self.calls) == count
        assert all(later - earlier > 59 for earlier, later in pairwise(self.calls))


@pytest.mark.parametrize("kind", ["task", "step", "handler"])
@virtual
async def test_a_retry_waits_for_a_new_permit(kind: str) -> None:
    shop = Shop()
    orders = Topic(shop.app, "orders", str)

    @shop.app.task(retry=Retry(attempts=3))
    async def buy(order: str) -> None:
        await shop.call_carrier(order)

    @shop.app.workflow
    async def checkout(order: str) -> None:
        await step(shop.call_carrier, order, key=order)

    @orders.subscribe(group="labels", timeout_s=100)
    async def handle(order: str) -> None:
        await shop.call_carrier(order)

    async with Cluster(shop.app, nodes=2):
        await {"task": buy, "step": checkout, "handler": orders.publish}[kind]("o-1")
        await until(lambda: len(shop.calls) == 3, 200)
    shop.check_calls(3)


@virtual
async def test_a_retried_handler_is_refused_where_it_was_refused_before() -> None:
    shop = Shop()
    orders = Topic(shop.app, "orders", str)
    counts = shop.app.map("counts", int)
    waits_s: list[float | None] = []

    @orders.subscribe(group="labels", timeout_s=100)
    async def handle(_order: str) -> None:
        for number in "12":
            outcome = "sent"
            try:
                await shop.limit.acquire()
            except RateLimited as error:
                waits_s.append(error.retry_after_s)
                outcome = "held"
            await increment(counts, f"{outcome} {number}")
        if len(waits_s) == 1:
            raise ValueError("once")

    async with Cluster(shop.app, nodes=1):
        await orders.publish("o-1")
        await until(lambda: len(waits_s) == 2)
        assert {item.key: item.value async for item in counts.scan()} == {"held 2": 1, "sent 1": 1}
    assert waits_s[0] == waits_s[1] == pytest.approx(60, abs=1)


@virtual
async def test_tasks_wait_in_turn_and_use_no_attempt_for_that() -> None:
    shop = Shop()

    @shop.app.task(retry=Retry(attempts=1))
    def read_pages() -> None:
        for _ in range(2):
            shop.limit.sync.acquire()
            shop.calls.append(loop.time())

    loop = asyncio.get_running_loop()
    async with Cluster(shop.app, nodes=2):
        await asyncio.gather(*(read_pages() for _ in range(3)))
    shop.check_calls(6)


@virtual
async def test_a_wait_ends_at_the_deadline_and_at_a_cancellation() -> None:
    shop = Shop()

    @shop.app.task
    async def hurry() -> str:
        with deadline(5), pytest.raises(DeadlineExceeded, match="'carrier' had no permit"):
            await shop.limit.acquire()
        return "gave up"

    @shop.app.task
    async def wait() -> None:
        await shop.call_carrier("o-1")

    async with Cluster(shop.app, nodes=1):
        await shop.limit.acquire()
        assert await hurry() == "gave up"
        run = await wait.start()
        await asyncio.sleep(5)
        await run.cancel()
        with pytest.raises(Cancelled):
            await run.result()
    assert shop.calls == []


@virtual
async def test_other_code_is_refused_and_a_limit_needs_no_peers() -> None:
    shop = Shop()
    async with Cluster(shop.app, nodes=1) as cluster:
        assert cluster.nodes[0].wire_address == ""
        await shop.limit.acquire()
        with pytest.raises(RateLimited):
            await shop.limit.acquire()
