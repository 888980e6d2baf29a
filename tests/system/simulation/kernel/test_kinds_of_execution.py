"""Ordinary code as a call, a message and a handler. The imported tests run again with the `host` below."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

import pytest
from core.effects.test_ordinary_code import (
    Code,
    Host,
    Order,
    test_a_run_that_has_timed_out_is_no_outage,  # noqa: F401
    test_a_task_group_that_fails_is_retried,  # noqa: F401
    test_a_task_that_outlives_its_creator_may_only_read,  # noqa: F401
    test_code_may_stop_waiting_for_a_run_and_go_on,  # noqa: F401
    test_code_that_goes_on_after_an_outage_is_run_again,  # noqa: F401
)
from payload_codecs import Encrypting
from virtual import FaultyCluster, virtual

from coterie import App, CoterieError, remember, sleep, step
from coterie._core.storage.reading import read_all
from coterie.actors import Actor, actor
from coterie.errors import Parked
from coterie.events import Topic
from coterie.services import Policy, client, fallback, idempotency_key, idempotent, service
from coterie.testing import Cluster

pytestmark = pytest.mark.ci


def hosted(kind: str, app: App, code: Code) -> Code:
    """Declare `code` as an execution. Return what begins it, and gives it a minute."""
    topic = Topic(app, "events", int)

    @service(app)
    class Service:
        @idempotent
        async def call(self) -> None:
            await code()

    @actor(app)
    class Thing(Actor[int]):
        async def message(self) -> None:
            await code()

    @topic.subscribe(group="group")
    async def handle(_event: int) -> None:
        await code()

    begin: dict[str, Callable[[], Awaitable[object]]] = {
        "call": client(app, Service).call,
        "message": client(app, Thing).for_key("a").message,
        "handler": lambda: topic.publish(1),
    }

    async def run() -> None:
        for _ in range(3):  # A caller repeats a call that has failed.
            with idempotency_key("key"), suppress(CoterieError):
                await begin[kind]()
                break
        await asyncio.sleep(60)

    return run


@pytest.fixture(params=["call", "message", "handler"])
def host(request: pytest.FixtureRequest) -> Host:
    return partial(hosted, request.param)


@pytest.mark.parametrize("kind", ["message", "handler"])
@virtual
async def test_external_values_recorded_by_encrypted_work_are_not_readable(kind: str) -> None:
    app = App("secrets", payload_codec=Encrypting())

    async def code() -> None:
        await remember("token", lambda: "the token")
        stored.append(await remember("stored", everything))

    async def everything() -> bytes:
        return b"".join(entry.value for entry in await read_all(cluster.store, "secrets/"))

    stored = list[bytes]()
    run = hosted(kind, app, code)
    async with FaultyCluster(app, nodes=1) as cluster:
        await run()
        assert b"effect" in stored[0], "a page is stored"
        assert b"the token" not in stored[0]


@virtual
async def test_a_step_returns_the_type_of_its_method() -> None:
    app = App("types")

    @actor(app)
    class Cart(Actor[int]):
        async def order(self) -> Order:
            return Order()

    @service(app)
    class Shop:
        @idempotent(by_nature=True)
        async def order(self) -> Order:
            await asyncio.sleep(1000)
            raise AssertionError

    @fallback(client(app, Shop, policy=Policy(timeout_s=1)).order)
    async def usual() -> Order:
        return Order()

    @app.workflow
    async def typed() -> bool:
        return await step(client(app, Cart).for_key("a").order) == await step(usual) == Order()

    async with Cluster(app, nodes=1):
        assert await asyncio.wait_for(typed(), 100)


@virtual
async def test_a_body_whose_step_targets_another_actor_in_a_replay_is_parked() -> None:
    app = App("targets")
    names = ["a"]

    @actor(app)
    class Cart(Actor[int]):
        async def add(self, _key: str, _count: int) -> None: ...

    @app.workflow
    async def work() -> None:
        await step(client(app, Cart).for_key(names[0]).add, "key", 1)
        await sleep(400)

    async with Cluster(app, nodes=1):
        run = await work.start()
        await asyncio.sleep(200)
        names[0] = "b"
        with pytest.raises(Parked, match="had other arguments"):
            await run.result()
