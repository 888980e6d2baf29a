"""Observers see calls, and can refuse them."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest
from core.kernel.test_operations import Seen, observe

from coterie import App
from coterie._core.kernel.operations import Observer, Operation
from coterie.errors import NotFound, Outcome, PermissionDenied
from coterie.services import client, service
from coterie.testing import Cluster

pytestmark = pytest.mark.ci


def program() -> tuple[App, Any]:
    app = App("shop")
    stock = app.map("stock", int)

    @service(app)
    class Shop:
        async def buy(self, sku: str) -> int:
            if sku == "gold":
                raise NotFound("no gold")
            return await stock.update(sku, lambda n: n - 1, default=10)

        async def list(self) -> AsyncIterator[str]:
            async for item in stock.scan():
                yield item.key

    return app, client(app, Shop)


async def test_calls_are_seen_with_their_outcome() -> None:
    app, shop = program()
    observe(app, seen := Seen())
    async with Cluster(app, nodes=1) as cluster:
        assert await shop.buy("tea") == 9
        with pytest.raises(NotFound):
            await shop.buy("gold")
        assert [sku async for sku in shop.list()] == ["tea"]
        await asyncio.sleep(0)
        assert cluster.nodes[0].pending == 0
    found = set(seen.names())
    assert found >= {
        ("call", "Shop.buy", "ok"),
        ("serve", "Shop.buy", "ok"),
        ("call", "Shop.buy", "not_applied"),
        ("serve", "Shop.buy", "not_applied"),
        ("serve", "Shop.list", "ok"),
    }
    served = next(each for each in seen.ended_ if each.kind == "serve")
    assert served._call is not None
    assert served._call.node == "shop-1"
    assert served.deadline is not None
    assert served.duration_s >= 0
    assert len(seen.began_) == len(seen.ended_)


async def test_an_observer_can_refuse_a_call() -> None:
    app, shop = program()

    class Guard(Observer):
        kinds = frozenset({"serve"})

        def began(self, operation: Operation) -> None:
            raise PermissionDenied(f"nobody may call {operation.name}", outcome=Outcome.NOT_APPLIED)

    observe(app, seen := Seen(), Guard())
    async with Cluster(app, nodes=1):
        with pytest.raises(PermissionDenied, match=r"Shop\.buy"):
            await shop.buy("tea")
    assert ("serve", "Shop.buy", "not_applied") in seen.names(), (
        "who was told of the begin is told of the end"
    )
    assert not [each for each in seen.ended_ if each.kind == "commit" and "stock" in each.name]


async def test_a_call_in_process_is_counted() -> None:
    app, shop = program()
    async with Cluster(app, nodes=1) as cluster:
        for _ in range(3):
            await shop.buy("tea")
        assert cluster.nodes[0]._facts().calls == 3
