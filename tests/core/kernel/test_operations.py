"""One hook sees every operation, and whoever watches cannot harm it."""

import asyncio
from typing import Any

import pytest

from coterie import App, CoterieError, Lease, StrongMap, Tick, Transaction
from coterie._core.kernel import operations as documented
from coterie._core.kernel.operations import Observer, Operation, Operations
from coterie._core.kernel.runtime import Runtime
from coterie._core.node.extensions import Extension
from coterie.errors import Outcome, PermissionDenied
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


def observe(app: App, *observers: Observer) -> None:
    """Let `observers` watch the nodes of `app`."""

    class Watching(Extension):
        name = "watching"

        def __init__(self, runtime: Runtime) -> None:
            super().__init__(runtime)
            for observer in observers:
                runtime.operations.observe(observer)

    app.use(Watching)


def program() -> tuple[App, Any, Any, asyncio.Event]:
    app = App("shop")
    stock = app.map("stock", int)
    ran = asyncio.Event()

    @app.task
    async def buy(sku: str) -> int:
        return await stock.update(sku, lambda n: n - 1, default=10)

    @app.transactional
    async def move(txn: Transaction, source: str, target: str) -> None:
        txn.put(stock, target, await txn.get(stock, source, 0))

    @app.leader("boss")
    async def lead(_lease: Lease) -> None: ...

    @app.every(0.05)
    async def sweep(_tick: Tick) -> None:
        ran.set()

    return app, buy, move, ran


async def test_every_kind_of_operation_is_seen_with_its_outcome() -> None:
    app, buy, move, ran = program()
    observe(app, seen := Seen())
    async with Cluster(app, nodes=1) as cluster:
        assert await buy("tea") == 9
        assert [item.key async for item in app.declared(StrongMap)["stock"].scan()] == ["tea"]
        await move("tea", "mate")
        async with app.lock("till"):
            pass
        await ran.wait()
        await asyncio.sleep(0)
        assert cluster.nodes[0].pending == 0
    found = set(seen.names())
    assert found >= {
        ("execute", "buy", "ok"),
        ("scan", "stock", "ok"),
        ("read", "stock", "ok"),
        ("commit", "stock", "ok"),
        ("transaction", "program.<locals>.move", "ok"),
        ("acquire", "lock/till", "ok"),
        ("run", "sweep", "ok"),
        ("lead", "boss", "ok"),
    }
    assert all(f"\n    {kind} " in documented.__doc__ for kind, _, _ in found)
    step = next(each for each in seen.ended_ if each.kind == "step")
    assert step._call is not None
    assert step._call.node == "shop-1"
    assert step.duration_s >= 0
    assert len(seen.began_) == len(seen.ended_)


async def test_an_observer_can_refuse_an_operation() -> None:
    app, _, move, _ = program()

    class Guard(Observer):
        kinds = frozenset({"transaction"})

        def began(self, operation: Operation) -> None:
            raise PermissionDenied(f"nobody may call {operation.name}", outcome=Outcome.NOT_APPLIED)

    observe(app, seen := Seen(), Guard())
    async with Cluster(app, nodes=1):
        with pytest.raises(PermissionDenied, match="move"):
            await move("tea", "mate")
    assert ("transaction", "program.<locals>.move", "not_applied") in seen.names(), (
        "who was told of the begin is told of the end"
    )
    assert not [each for each in seen.ended_ if each.kind == "commit" and "stock" in each.name]


async def test_an_observer_that_fails_harms_nothing(caplog: pytest.LogCaptureFixture) -> None:
    class Broken(Observer):
        def began(self, operation: Operation) -> None:
            raise ZeroDivisionError

        def ended(self, operation: Operation) -> None:
            raise ZeroDivisionError

    app, buy, _, _ = program()
    observe(app, Broken())
    async with Cluster(app, nodes=1):
        assert await buy("tea") == 9
    assert "an observer failed" in caplog.text


def test_an_unobserved_operation_allocates_no_object() -> None:
    operations = Operations()
    first, second = operations.begin("acquire", "a"), operations.begin("run", "b")
    assert first is second
    with first as operation:
        operation.result = object()
    assert not hasattr(operation, "result"), "or it would keep what it was given last"


async def test_a_failed_operation_has_the_outcome_of_its_error() -> None:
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
