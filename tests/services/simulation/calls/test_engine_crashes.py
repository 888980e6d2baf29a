"""What a caller has been told survives a crash of the engine, which loses its latest relaxed commits."""

import asyncio
import uuid
from collections.abc import Awaitable, Callable
from functools import partial

import pytest

from coterie import App
from coterie._core.kernel.inbox import Inbox
from coterie._core.ports.store import Commit, Put
from coterie._core.system import SystemEntropy
from coterie.services import client, idempotency_key, idempotent, service
from coterie.testing.simulation import World, run
from coterie.testing.simulation.nodes import connected, run_node
from coterie.testing.simulation.standin import StandIn

pytestmark = pytest.mark.ci


def simulate[T](caller: Callable[[StandIn], Awaitable[T]], app: App | None = None) -> T:
    """Return the result of `caller`, which runs beside the engine and a node of `app`."""
    results: list[T] = []

    async def main(world: World) -> None:
        engine = StandIn(world)
        await engine.start()
        if app is not None:
            await world.start("node", partial(run_node, engine, app, lease_s=30))

        async def call() -> None:
            results.append(await caller(engine))

        await world.start("caller", call)
        await world.wait("caller")

    run(main, seed=1)
    return results[0]


async def crash(engine: StandIn) -> None:
    engine.lose_leader(1.0)
    await asyncio.sleep(5)


def test_a_crash_loses_only_the_relaxed_commits_after_the_last_durable_one() -> None:
    async def caller(engine: StandIn) -> dict[str, bytes]:
        store = engine.open().store
        await store.commit(Commit((Put("a", b"1"),), relaxed=True))
        await store.commit(Commit((Put("b", b"1"),)))
        await store.commit(Commit((Put("a", b"2"), Put("c", b"2")), ("b",), relaxed=True))
        await crash(engine)
        return {entry.key: entry.value for entry in (await store.scan("")).entries}

    assert simulate(caller) == {"a": b"1", "b": b"1"}


def test_an_answered_call_keeps_its_random_reply() -> None:
    app, mails = App("shop"), list[str]()
    orders = app.map("orders", int)

    @service(app)
    class Shop:
        @idempotent
        async def order(self) -> str:
            await orders.put("tea", 1)
            mails.append(str(uuid.uuid4()))
            return mails[-1]

    async def caller(engine: StandIn) -> list[str]:
        await asyncio.sleep(5)
        replies = []
        async with connected(engine, app, lease_s=30):
            for _ in range(2):
                with idempotency_key("order-7"):
                    replies.append(await client(app, Shop).order())
                await crash(engine)
        return replies

    assert simulate(caller, app) == mails * 2


def test_a_request_through_the_engine_is_not_handled_again() -> None:
    handled: list[bytes] = []

    async def handle(body: bytes) -> bytes:
        handled.append(body)
        await asyncio.sleep(1)  # The request reaches the disk meanwhile.
        return body

    async def caller(engine: StandIn) -> None:
        store = engine.open().store
        inbox = Inbox(store, SystemEntropy(), App("shop"), node_id="one", handlers={"call": handle})
        inbox.listen()
        other = Inbox(store, SystemEntropy(), App("shop"), node_id="two", handlers={})
        await other.request("one", "call", b"once", timeout_s=10)
        await crash(engine)

    simulate(caller)
    assert handled == [b"once"]
