"""W3C Trace Context and Baggage: what comes with a request, and what the code that it causes passes on."""

from __future__ import annotations

import asyncio

import msgspec
import pytest
from over_http import http
from virtual import until, virtual

from coterie import Actor, App, Transaction, sleep, step
from coterie.kernel.telemetry.baggage import baggage
from coterie.kernel.telemetry.tracing import trace_headers
from coterie.testing import Cluster

pytestmark = pytest.mark.exhaustive

TRACE, SPAN = "5a" * 16, "c3" * 8


class Nothing(msgspec.Struct):
    pass


async def passed_on(*headers: tuple[str, str], flags: str = "01") -> dict[str, str]:
    """Return the headers that a step sends to other systems, behind a request and a call."""
    app = App("shop")

    async def report() -> dict[str, str]:
        return trace_headers()

    @app.workflow
    async def order() -> dict[str, str]:
        return await step(report)

    @app.service
    class Shop:
        async def buy(self) -> dict[str, str]:
            return await shop.place()

        async def place(self) -> dict[str, str]:
            return await (await order.options(id="1").start()).result()

    shop = app.client(Shop)
    async with Cluster(app, nodes=1) as cluster, http(cluster.nodes[0]) as client:
        reply = await client.post(
            "/Shop/buy", headers=[("traceparent", f"00-{TRACE}-{SPAN}-{flags}"), *headers]
        )
    return dict(reply.json())


@pytest.mark.parametrize(
    ("given", "kept"), [("00", "00"), ("01", "01"), ("02", "02"), ("03", "03"), ("fd", "01")]
)
@virtual
async def test_the_flags_sampled_and_random_are_kept_and_no_others(given: str, kept: str) -> None:
    _, trace, parent, flags = (await passed_on(flags=given))["traceparent"].split("-")
    assert (trace, flags) == (TRACE, kept)
    assert parent != SPAN


def members(count: int, value: str = "1") -> str:
    return ",".join(f"k{number:02}={value}" for number in range(count))


STATES: dict[str, tuple[list[str], str | None]] = {
    "several headers": (["red=1 ,\t, blue= 2", "", "7@x/y=3"], "red=1,blue= 2,7@x/y=3"),
    "a key twice": (["red=new,blue=1", "red=old"], "red=new,blue=1"),
    "as many as allowed": ([members(32)], members(32)),
    "too many": ([members(33)], None),
    "a capital": (["red=1,Blue=2"], None),
    "no key": (["red=1,_=2"], None),
    "no value": (["red=1,blue="], None),
    "two values": (["red=1,blue=2=3"], None),
    "a tab in a value": (["red=1\t2"], None),
    "a long value": ([f"red={'x' * 257}"], None),
    "long members go first": ([f"red={'x' * 200},{members(20, 'y' * 15)}"], members(20, "y" * 15)),
    "then the oldest": ([members(30, "y" * 15)], members(25, "y" * 15)),
}


@pytest.mark.parametrize("name", STATES)
@virtual
async def test_a_tracestate_is_checked_and_shortened(name: str) -> None:
    given, kept = STATES[name]
    assert (await passed_on(*(("tracestate", each) for each in given))).get("tracestate") == kept


BAGGAGE: dict[str, tuple[list[str], str | None]] = {
    "properties": (["user = ada ; secret; a=b", "empty="], "user = ada ; secret; a=b,empty="),
    "malformed members": (['no value,user=ada,a="b",=1,c=d e'], "user=ada"),
    "nothing": ([",,"], None),
    "too many": ([members(70)], members(64)),
    "as large as allowed": ([f"a={'x' * 8190}"], f"a={'x' * 8190}"),
    "too large": ([f"a={'x' * 5000},b={'x' * 5000},c=1"], f"a={'x' * 5000},c=1"),
}


@pytest.mark.parametrize("name", BAGGAGE)
@virtual
async def test_baggage_is_checked_and_bounded(name: str) -> None:
    given, kept = BAGGAGE[name]
    assert (await passed_on(*(("baggage", each) for each in given))).get("baggage") == kept


@pytest.mark.parametrize("flags", ["00", "01"])
@virtual
async def test_baggage_follows_its_request_through_actors_events_and_workflows(flags: str) -> None:
    app = App("shop")
    orders, sales = app.topic("orders", str, partitions=1), app.topic("sales", str, partitions=1)
    seen: dict[tuple[str, str], dict[str, str]] = {}

    async def sell(user: str) -> None:
        seen["step", user] = baggage()
        await sales.publish_many([user])

    @app.workflow
    async def checkout(user: str) -> None:
        await sleep(10)
        await step(sell, user)

    @orders.subscribe(group="billing")
    async def bill(user: str) -> None:
        seen["handler", user] = baggage()
        await checkout.options(id=user).start(user)

    @sales.subscribe(group="shipping")
    async def ship(user: str, txn: Transaction) -> None:
        seen["transactional handler", user] = baggage()

    @app.transactional
    async def place(txn: Transaction, user: str) -> None:
        txn.publish(orders, user)

    @app.actor
    class Cart(Actor[Nothing]):
        async def close(self, user: str) -> None:
            seen["actor", user] = baggage()
            await place(user)

    @app.service
    class Shop:
        async def buy(self, user: str) -> None:
            await carts.for_key("shared").close(user)

    carts = app.client(Cart)
    given = {"ada": "user=Ada%20L%C3%B6w;note", "bob": "", "cy": "user=cy"}
    expected = {"ada": {"user": "Ada Löw"}, "bob": {}, "cy": {"user": "cy"}}
    async with Cluster(app, nodes=2) as cluster, http(cluster.nodes[0]) as client:
        for user, header in given.items():
            headers = {"traceparent": f"00-{TRACE}-{SPAN}-{flags}", "baggage": header}
            assert (await client.post("/Shop/buy", json={"user": user}, headers=headers)).status_code == 200
        await asyncio.sleep(5)
        await cluster.kill(0)
        await until(lambda: len(seen) == 4 * len(given))
    assert seen == {(where, user): expected[user] for where, user in seen}


@virtual
async def test_a_batch_has_baggage_only_if_all_its_events_have_the_same() -> None:
    app = App("shop")
    sales = app.topic("sales", str, partitions=1)
    seen: list[tuple[list[str], dict[str, str]]] = []

    @sales.subscribe_many(group="shipping")
    async def ship(users: list[str]) -> None:
        seen.append((users, baggage()))
        await asyncio.sleep(5)

    async with Cluster(app, nodes=1):
        for batch in (["ada"], ["bob", "cy"], ["di", "di"]):
            count = len(seen)
            for user in batch:
                await sales.publish(user, headers={"baggage": f"user={user},not well-formed"})
            await until(lambda: len(seen) > count)  # noqa: B023
    assert seen == [(["ada"], {"user": "ada"}), (["bob", "cy"], {}), (["di", "di"], {"user": "di"})]
