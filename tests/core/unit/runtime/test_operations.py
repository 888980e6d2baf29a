"""One hook sees every operation, and whoever watches cannot harm it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from coterie import App, CoterieError, Lease, Tick, Transaction
from coterie._core.kernel import Observer, Operation, Operations
from coterie._core.kernel.operations import KINDS
from coterie.errors import NotFound, Outcome, PermissionDenied
from coterie.services import client, service
from coterie.testing import Cluster


class Seen(Observer):
    """Keeps what it is told of."""

    def __init__(self) -> None:
        self.ended_: list[Operation] = []
        self.began_: list[Operation] = []

    def began(self, operation: Operation) -> None:
        assert operation.outcome is None
        self.began_.append(operation)

    def ended(self, operation: Operation) -> None:
        self.ended_.append(operation)

    def names(self) -> list[tuple[str, str, str | None]]:
        return [(each.kind, each.name, each.outcome) for each in self.ended_]


def program() -> tuple[App, Any, Any, asyncio.Event]:
    app = App("shop")
    stock = app.map("stock", int)
    ran = asyncio.Event()

    @service(app)
    class Shop:
        async def buy(self, sku: str) -> int:
            if sku == "gold":
                raise NotFound("no gold")
            return await stock.update(sku, lambda n: n - 1, default=10)

        async def list(self) -> AsyncIterator[str]:
            async for item in stock.scan():
                yield item.key

    @app.transactional
    async def move(txn: Transaction, source: str, target: str) -> None:
        txn.put(stock, target, await txn.get(stock, source, 0))

    @app.leader("boss")
    async def lead(_lease: Lease) -> None: ...

    @app.every(0.05)
    async def sweep(_tick: Tick) -> None:
        ran.set()

    return app, client(app, Shop), move, ran


async def test_every_kind_of_operation_is_seen_with_its_outcome() -> None:
    app, shop, move, ran = program()
    seen = app.observe(Seen())
    async with Cluster(app, nodes=1) as cluster:
        assert await shop.buy("tea") == 9
        with pytest.raises(NotFound):
            await shop.buy("gold")
        assert [sku async for sku in shop.list()] == ["tea"]
        await move("tea", "mate")
        async with app.lock("till"):
            pass
        await ran.wait()
        await asyncio.sleep(0)
        assert cluster.nodes[0].pending == 0
    found = set(seen.names())
    assert found >= {
        ("call", "Shop.buy", "ok"),
        ("serve", "Shop.buy", "ok"),
        ("call", "Shop.buy", "not_applied"),
        ("serve", "Shop.buy", "not_applied"),
        ("serve", "Shop.list", "ok"),
        ("scan", "stock", "ok"),
        ("read", "stock", "ok"),
        ("commit", "stock", "ok"),
        ("transaction", "program.<locals>.move", "ok"),
        ("acquire", "lock/till", "ok"),
        ("run", "sweep", "ok"),
        ("lead", "boss", "ok"),
    }
    assert {kind for kind, _, _ in found} <= KINDS
    served = next(each for each in seen.ended_ if each.kind == "serve")
    assert served.call is not None
    assert served.call.node == "shop-1"
    assert served.deadline is not None
    assert served.duration_s >= 0
    assert len(seen.began_) == len(seen.ended_)


async def test_an_observer_can_refuse_an_operation() -> None:
    app, shop, _, _ = program()

    class Guard(Observer):
        kinds = frozenset({"serve"})

        def began(self, operation: Operation) -> None:
            raise PermissionDenied(f"nobody may call {operation.name}", outcome=Outcome.NOT_APPLIED)

    seen = app.observe(Seen())
    app.observe(Guard())
    async with Cluster(app, nodes=1):
        with pytest.raises(PermissionDenied, match=r"Shop\.buy"):
            await shop.buy("tea")
    assert ("serve", "Shop.buy", "not_applied") in seen.names(), (
        "who was told of the begin is told of the end"
    )
    assert not [each for each in seen.ended_ if each.kind == "commit" and "stock" in each.name]


async def test_an_observer_that_fails_harms_nothing(caplog: pytest.LogCaptureFixture) -> None:
    class Broken(Observer):
        def began(self, operation: Operation) -> None:
            raise ZeroDivisionError

        def ended(self, operation: Operation) -> None:
            raise ZeroDivisionError

    app, shop, _, _ = program()
    app.observe(Broken())
    async with Cluster(app, nodes=1):
        assert await shop.buy("tea") == 9
    assert "an observer failed" in caplog.text


async def test_a_call_in_process_is_counted() -> None:
    app, shop, _, _ = program()
    async with Cluster(app, nodes=1) as cluster:
        for _ in range(3):
            await shop.buy("tea")
        assert cluster.nodes[0].facts().calls == 3


def test_what_nobody_observes_costs_no_object() -> None:
    operations = Operations()
    first, second = operations.begin("acquire", "a"), operations.begin("run", "b")
    assert first is second
    with first as operation:
        operation.result = object()
    assert not hasattr(operation, "result"), "or it would keep what it was given last"


async def test_the_outcome_is_that_of_the_error() -> None:
    seen = Seen()
    operations = Operations([seen])
    for error, expected in (
        (CoterieError("no", outcome=Outcome.NOT_APPLIED), "not_applied"),
        (CoterieError("who knows", outcome=Outcome.UNKNOWN), "unknown"),
        (ValueError(), "unknown"),
        (asyncio.CancelledError(), "unknown"),
        (GeneratorExit(), "ok"),
    ):
        with pytest.raises(type(error)), operations.begin("run", "x"):
            raise error
        assert seen.ended_[-1].outcome == expected
        assert seen.ended_[-1].error is error
