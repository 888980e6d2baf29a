"""Calls within a step that runs again."""

import pytest
from core.effects.test_rules import Twice
from virtual import FaultyCluster, entries, virtual

from coterie import App, remember, step
from coterie.errors import Unavailable
from coterie.services import client, service
from coterie.testing import Cluster

pytestmark = pytest.mark.ci


@pytest.mark.parametrize("inside_remember", [False, True])
@virtual
async def test_code_cannot_continue_after_an_outage_except_inside_of_once(
    caplog: pytest.LogCaptureFixture, inside_remember: bool
) -> None:
    app, outages = App("prices"), [Unavailable("not yet")]
    twice, prices = Twice(app), app.map("prices", int)

    @service(app)
    class Prices:
        async def price(self) -> int:
            if outages:
                raise outages.pop()
            return 7

    async def ask() -> int:
        try:
            return await client(app, Prices).price()
        except Unavailable:
            return 0

    async def store() -> None:
        await prices.put("tea", await (remember("price", ask) if inside_remember else ask()))

    async with Cluster(app, nodes=1):
        await twice(store)
        assert await prices.get("tea") == (0 if inside_remember else 7)
        assert ("caught an outage and continued" in caplog.text) is not inside_remember


@virtual
async def test_a_callee_that_has_failed_continues_where_it_was() -> None:
    app, failures = App("callee"), [ConnectionError("the bank is away")]
    twice, sums = Twice(app), app.map("sums", int)

    @service(app)
    class Bank:
        async def pay(self) -> None:
            await sums.update("paid", lambda total: total + 1, default=0)
            if failures:
                raise failures.pop()

    async with Cluster(app, nodes=1):
        await twice(client(app, Bank).pay)
        assert await sums.get("paid") == 1


@virtual
async def test_reads_take_no_commit_and_a_call_takes_one() -> None:
    app = App("costs")
    numbers, costs = app.map("numbers", int), dict[str, int]()

    @service(app)
    class Shop:
        async def write(self) -> None:
            await numbers.put("b", 1)

    async def measure() -> None:
        for name, act in {
            "read": lambda: numbers.get("a"),
            "write": lambda: numbers.put("a", 1),
            "call that writes": client(app, Shop).write,
        }.items():
            before = len(cluster.writes)
            await act()
            costs[name] = len(cluster.writes) - before

    @app.workflow
    async def flow() -> None:
        await step(measure, key="only")

    async with FaultyCluster(app) as cluster:
        await flow()
        assert costs == {"read": 0, "write": 1, "call that writes": 2}
        assert not [each.key for each in await entries(cluster.store, app) if "/log/" in each.key]
