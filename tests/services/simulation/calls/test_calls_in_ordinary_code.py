"""Calls in steps that people write without having read the rules."""

import asyncio
import itertools
from uuid import uuid4

import pytest
from core.effects.test_ordinary_code import Order, as_step, contents, failing_once
from virtual import FaultyCluster, increment, virtual

from coterie import App, Principal, acting_as, principal, step
from coterie.errors import Conflict, Overloaded
from coterie.services import Policy, client, fallback, service
from coterie.testing import Cluster

pytestmark = pytest.mark.ci


@virtual
async def test_a_call_for_one_principal_is_not_replayed_for_another() -> None:
    app = App("billing")
    charged, orders = app.map("charged", int), [["a", "b"], ["b", "a"]]

    @service(app)
    class Billing:
        async def charge(self) -> None:
            await charged.update(principal().name, lambda count: (count or 0) + 1)

    billing = client(app, Billing)

    async def code() -> None:
        for user in (order := orders[0]):
            with acting_as(Principal("user", user)):
                await billing.charge()
            if len(orders) > 1:
                orders.remove(order)
                raise ConnectionError("only this once")

    run = as_step(app, code)
    async with Cluster(app, nodes=1):
        await run()
        for user, times in {"a": 1, "b": 0}.items():  # It has diverged, and is parked.
            assert await charged.get(user, 0) == times


@virtual
async def test_no_fallback_hides_the_write_of_a_method_that_then_says_it_is_overloaded() -> None:
    app = App("shop")
    charged = app.map("charged", int)

    @service(app)
    class Shop:
        async def buy(self) -> str:
            await increment(charged, "times")
            raise Overloaded("the bank is busy")

    @fallback(client(app, Shop).buy)
    async def buy() -> str:
        return "nothing was charged"

    async with Cluster(app, nodes=1):
        with pytest.raises(Overloaded):
            await buy()
        assert await charged.get("times") == 1


@pytest.mark.nightly
@virtual
async def test_a_method_that_has_answered_does_not_run_again_after_a_crash() -> None:
    app = App("orders")
    orders, ended = app.map("orders", int), list[str]()

    @service(app)
    class Orders:
        async def create(self) -> str:
            await orders.put(key := uuid4().hex, 1)
            return key

    async def code() -> None:
        key = await client(app, Orders).create()
        await asyncio.sleep(70)
        ended.append(key)

    run = as_step(app, code)
    async with FaultyCluster(app, nodes=1) as cluster:
        await run()
        await cluster.replace()
        await asyncio.sleep(100)
        assert [*await contents(orders)] == ended


@virtual
async def test_no_fallback_hides_the_write_of_an_earlier_attempt_at_repeatable_code() -> None:
    app = App("shop")
    calls = itertools.count()

    @service(app)
    class Shop:
        async def buy(self) -> str:
            if 0 < next(calls) < 20:
                raise Overloaded("the bank is busy")
            return "charged"

    @fallback(client(app, Shop, policy=Policy(retry=None)).buy)
    async def buy() -> str:
        return "nothing was charged"

    answers: list[str] = []

    async def order() -> None:
        answers.append(await buy())
        if len(answers) == 1:
            raise ConnectionError

    @app.workflow
    async def work() -> None:
        await step(order, repeatable=True, key="only")

    async with Cluster(app, nodes=1):
        await work()
        assert answers == ["charged", "charged"]


@virtual
async def test_a_step_is_undone_if_a_service_refuses_after_an_effect_elsewhere() -> None:
    app = App("bank")
    bank = list[str]()

    @app.error
    class Closed(Conflict):
        code = "closed"

    @service(app)
    class Books:
        async def post(self) -> None:
            raise Closed("the books are closed")

    async def charge() -> None:
        bank.append("charged")
        await client(app, Books).post()

    async def refund() -> None:
        bank.append("refunded")

    @app.workflow
    async def pay() -> None:
        await step(charge, undo=refund, key="only")

    async with Cluster(app, nodes=1):
        with pytest.raises(Conflict):
            await pay()
        assert bank == ["charged", "refunded"]


@virtual
async def test_a_cache_of_a_call_does_not_diverge() -> None:
    app = App("fine")
    done, cache, ends = app.map("done", int), list[int](), list[None]()

    @service(app)
    class Rates:
        async def rate(self) -> int:
            return 2

    async def code() -> None:
        if not cache:
            cache.append(await client(app, Rates).rate())
        await increment(done, "parent", cache[0])
        ends.append(None)

    run = as_step(app, failing_once(code))
    async with Cluster(app, nodes=1):
        await run()
        await asyncio.sleep(60)
        assert len(ends) == 2
        assert await done.get("parent") == 2


@pytest.mark.parametrize("what", ["keys that are numbers", "a varying default"])
@virtual
async def test_a_call_is_not_taken_for_a_similar_one(what: str, monkeypatch: pytest.MonkeyPatch) -> None:
    app = App("similar")
    maps, names = {name: app.map(name, int) for name in "ab"}, ["a", "b"]

    @service(app)
    class Shipping:
        async def ship(self, order: Order) -> None:
            name = "ab"[min(order.lines)] if order.lines else order.buyer
            await maps[name].update("times", lambda count: (count or 0) + 1)

    async def code() -> None:
        for name in tuple(names):
            monkeypatch.setattr(f"{Order.__module__}.BUYERS", [name])
            await shipping.ship(Order() if what == "a varying default" else Order({"ab".index(name): 1}, ""))
            if names[0] == "a":
                names.reverse()
                raise ConnectionError("only this once")

    shipping, run = client(app, Shipping), as_step(app, code)
    async with Cluster(app, nodes=1):
        await run()
        assert await maps["a"].get("times") == 1
