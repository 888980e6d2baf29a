"""A call has the timeout that the user wrote, and a call that times out uses up an attempt."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import pytest
from virtual import increment, virtual

from coterie import App, Retry, deadline, step
from coterie.actors import Actor, actor
from coterie.errors import DeadlineExceeded, Outcome, Unavailable
from coterie.events import Topic
from coterie.services import Policy, client, service, set_defaults
from coterie.services.resilience import Guard
from coterie.testing import Cluster

pytestmark = pytest.mark.ci


class Shop:
    """An app with one slow operation behind each kind of call. `began` counts how often it has begun."""

    def __init__(self, *seconds: float, policy: Policy | None = None) -> None:
        self.app = app = App("shop")
        self.bought = bought = app.map("bought", int)
        self.began = 0
        set_defaults(app, policy=policy)

        async def buy() -> None:
            self.began += 1
            await increment(bought, "labels")
            await asyncio.sleep(seconds[min(self.began, len(seconds)) - 1])

        @service(app)
        class Labels:
            async def buy(self) -> None:
                await buy()

            async def track(self) -> AsyncIterator[int]:
                yield 1
                await asyncio.sleep(seconds[0])

        @actor(app)
        class Printer(Actor[int]):
            async def buy(self) -> None:
                await buy()

        self.labels = client(app, Labels)
        self.calls: dict[str, Callable[[], Awaitable[None]]] = {
            "service": self.labels.buy,
            "actor": client(app, Printer).for_key("hall").buy,
            "guard": Guard(policy).wrap()(buy),
        }

    def workflow(self, kind: str, **options: Any) -> Callable[[], Awaitable[None]]:
        async def label() -> None:
            await self.calls[kind]()

        @self.app.workflow
        async def ship() -> None:
            await step(label, key="only", **options)

        return ship


each_kind = pytest.mark.parametrize("kind", ["service", "actor", "guard"])


@each_kind
@pytest.mark.parametrize("policy", [None, Policy(breaker=None)], ids=["none", "other field"])
@virtual
async def test_a_call_without_a_timeout_gets_the_time_of_its_step(kind: str, policy: Policy | None) -> None:
    shop = Shop(50, policy=policy)
    ship = shop.workflow(kind, timeout_s=60, retry=Retry(attempts=1))
    async with Cluster(shop.app):
        await ship()
    assert shop.began == 1


@each_kind
@pytest.mark.parametrize(("policy", "timeout_s"), [(None, None), (Policy(timeout_s=5.0), 60)])
@virtual
async def test_any_other_call_times_out_after_five_seconds_and_fails_its_step(
    kind: str, policy: Policy | None, timeout_s: float | None
) -> None:
    shop = Shop(6, policy=policy)
    ship = shop.workflow(kind, timeout_s=timeout_s, retry=Retry(attempts=1))
    time = asyncio.get_running_loop().time
    async with Cluster(shop.app):
        began = time()
        with pytest.raises(DeadlineExceeded):
            await ship()
        assert 5 <= time() - began < 6


@pytest.mark.parametrize("kind", ["service", "guard"])
@pytest.mark.parametrize("caller", ["task", "step", "handler"])
@virtual
async def test_a_call_that_hangs_is_made_once_for_each_attempt(kind: str, caller: str) -> None:
    shop = Shop(1000)
    retry = Retry(attempts=3)
    orders = Topic(shop.app, "orders", str)

    async def label(_order: str) -> None:
        await shop.calls[kind]()

    task = shop.app.task(retry=retry)(label)
    orders.subscribe(group="labels", retry=retry)(label)
    ship = shop.workflow(kind, retry=retry)
    async with Cluster(shop.app):
        starts = {
            "task": lambda: task.start("o-1"),
            "step": ship.start,
            "handler": lambda: orders.publish("o-1"),
        }
        await starts[caller]()
        await asyncio.sleep(120)
    assert shop.began == 3


@virtual
async def test_the_next_attempt_repeats_no_effect_of_the_call() -> None:
    shop = Shop(1000, 0)
    ship = shop.workflow("service", retry=Retry(attempts=2))
    async with Cluster(shop.app):
        await ship()
        assert (shop.began, await shop.bought.get("labels")) == (2, 1)


@virtual
async def test_a_stream_that_outlasts_its_deadline_uses_up_an_attempt() -> None:
    shop = Shop(1000)

    @shop.app.task(retry=Retry(attempts=2))
    async def track() -> list[int]:
        with deadline(1):
            return [each async for each in shop.labels.track()]

    async with Cluster(shop.app):
        with pytest.raises(DeadlineExceeded):
            await track()


@pytest.mark.parametrize(
    "error",
    [Unavailable("refused", outcome=Outcome.NOT_APPLIED), DeadlineExceeded("the engine did not answer")],
    ids=["refusal and open breaker", "engine"],
)
@virtual
async def test_an_outage_uses_up_no_attempt(error: Exception) -> None:
    app = App("shop")
    is_down = True

    @Guard().wrap()
    async def call_carrier() -> None:
        if is_down:
            raise error

    label = app.task(name="label", retry=Retry(attempts=1))(call_carrier)
    async with Cluster(app):
        run = await label.start()
        await asyncio.sleep(120)
        is_down = False
        await run.result()
