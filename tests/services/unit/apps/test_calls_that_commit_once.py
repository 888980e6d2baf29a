"""A call from a task, a step or a handler commits the transactions of another app once."""

import asyncio
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

import pydantic
import pytest
from virtual import entries, increment, simulate, until, virtual

from coterie import App, Retry, acting_as, principal, step
from coterie._core.ports.context import Principal
from coterie._core.ranges import DAY_S
from coterie.access import Role, grant
from coterie.errors import (
    CoterieError,
    DeadlineExceeded,
    InvalidArgument,
    InvalidConfiguration,
    Outcome,
    Unavailable,
)
from coterie.events import Topic
from coterie.services import client, idempotency_key, idempotent, service
from coterie.testing import Cluster

pytestmark = pytest.mark.ci


class Stock:
    """The caller's copy, which knows nothing about idempotency."""

    async def reserve(self, amount: int) -> None: ...

    async def count(self) -> int:
        raise NotImplementedError

    async def who(self) -> str:
        raise NotImplementedError


class Apps:
    """`web` calls `inventory`. The link between them breaks after each of the first `losses` commits."""

    def __init__(self, losses: int = 0, *, stays_cut: bool = False, slow_s: float = 0.1) -> None:
        self.web = App("web")
        self.inventory = inventory = App("inventory")
        self.reserved = reserved = inventory.map("reserved", int)
        self.stock = client(self.web, Stock, app="inventory")
        self.began = 0
        apps = self

        @service(inventory, name="Stock", allow=grant(inventory, Role("partner"), to=["app:web"]))
        class Provided:
            async def reserve(self, amount: int) -> None:
                apps.began += 1
                await increment(reserved, "tea", amount)
                if apps.began <= losses:
                    apps.cluster.network.cut("web", "inventory")
                    if not stays_cut:
                        apps.cluster.network.heal("web", "inventory")
                await asyncio.sleep(slow_s)

            @idempotent(by_nature=True)
            async def count(self) -> int:
                return await reserved.get("tea", 0)

            async def who(self) -> str:
                return str(principal())

    def start(self, **options: Any) -> Cluster:
        self.cluster = Cluster(self.web, self.inventory, **{"nodes": 2, **options})
        return self.cluster

    async def total(self) -> int:
        with self.cluster.on(self.inventory):
            return await self.reserved.get("tea", 0)


@pytest.mark.parametrize("caller", ["task", "def task", "step", "method as a step", "handler"])
@virtual
async def test_lost_responses_repeat_no_commit(caller: str) -> None:
    apps = Apps(losses=4)
    orders = Topic(apps.web, "orders", int)

    async def reserve_twice(amount: int) -> None:
        await apps.stock.reserve(amount)
        await apps.stock.reserve(amount)

    @apps.web.task
    def blocking(amount: int) -> None:
        for _ in range(2):
            apps.web.sync(apps.stock.reserve)(amount)

    @apps.web.workflow
    async def in_a_step(amount: int) -> None:
        await step(reserve_twice, amount, key="only")

    @apps.web.workflow
    async def as_steps(amount: int) -> None:
        for _ in range(2):
            await step(apps.stock.reserve, amount)

    orders.subscribe(group="stock")(reserve_twice)
    starts = {
        "task": apps.web.task(reserve_twice).start,
        "def task": blocking.start,
        "step": in_a_step.start,
        "method as a step": as_steps.start,
        "handler": orders.publish,
    }
    async with apps.start():
        await starts[caller](5)
        await asyncio.sleep(30)
        assert await apps.total() == 10


@virtual
async def test_a_call_is_not_repeated_when_its_caller_is_killed() -> None:
    apps = Apps(slow_s=2)

    @apps.web.task
    async def order() -> None:
        await apps.stock.reserve(5)

    async with apps.start(nodes=1) as cluster:
        handle = await order.start()
        await until(lambda: apps.began)
        await cluster.kill(0)
        await cluster.add()
        await handle.result()
        assert await apps.total() == 5


@virtual
async def test_a_plain_call_runs_at_most_once_unless_it_has_a_key() -> None:
    apps = Apps(losses=2)
    async with apps.start():
        with pytest.raises(Unavailable) as lost:
            await apps.stock.reserve(1)
        assert (lost.value.outcome, apps.began) == (Outcome.UNKNOWN, 1)
        with idempotency_key("order-1"), pytest.raises(Unavailable):
            await apps.stock.reserve(10)
        with idempotency_key("order-1"):
            await apps.stock.reserve(10)
        assert await apps.total() == 11


@virtual
async def test_a_method_that_is_idempotent_by_nature_stores_nothing() -> None:
    apps = Apps()

    @apps.web.task
    async def look() -> int:
        return await apps.stock.count()

    async with apps.start() as cluster:
        store = cluster.of(apps.inventory).nodes[0].runtime.ports.store
        before = {entry.key for entry in await entries(store, apps.inventory)}
        assert await look() == 0
        assert {entry.key for entry in await entries(store, apps.inventory)} == before


@pytest.mark.parametrize(("days", "status"), [(7, "done"), (9, "parked")])
def test_a_resend_parks_its_run_if_the_provider_may_have_forgotten_the_key(days: int, status: str) -> None:
    apps = Apps(losses=1, stays_cut=True)

    @apps.web.task
    async def order() -> None:
        await apps.stock.reserve(5)

    async def scenario() -> None:
        async with apps.start(nodes=1) as cluster:
            handle = await order.start()
            await until(lambda: apps.began)
            for each in (cluster, cluster.of(apps.inventory)):
                await each.kill(0)
            await asyncio.sleep(days * DAY_S)
            cluster.network.heal("web", "inventory")
            for each in (cluster.of(apps.inventory), cluster):
                await each.add()
            await asyncio.sleep(60)
            assert (await handle.status()).status == status
            assert await apps.total() == 5

    simulate(scenario)


@virtual
async def test_an_app_that_is_down_uses_no_attempt_and_a_slow_one_does() -> None:
    apps = Apps(slow_s=30)

    @apps.web.workflow
    async def order(timeout_s: float | None) -> None:
        await step(apps.stock.reserve, 1, timeout_s=timeout_s, retry=Retry(attempts=1))

    async with apps.start() as cluster:
        cluster.network.cut("web", "inventory")
        handle = await order.start(60)
        await asyncio.sleep(200)
        cluster.network.heal("web", "inventory")
        await handle.result()
        assert apps.began == 1
        with pytest.raises(DeadlineExceeded):
            await order(None)
        assert apps.began == 2


@virtual
async def test_a_connection_that_breaks_after_a_long_silence_uses_an_attempt() -> None:
    apps = Apps(slow_s=30)

    @apps.web.workflow
    async def order() -> None:
        await step(apps.stock.reserve, 1, timeout_s=60, retry=Retry(attempts=1))

    async with apps.start() as cluster:
        handle = await order.start()
        await asyncio.sleep(10)
        cluster.network.cut("web", "inventory")
        with pytest.raises(DeadlineExceeded, match="idle timeouts of proxies"):
            await handle.result()


class Scan(pydantic.BaseModel, strict=True):
    pages: list[bytes]
    password: pydantic.SecretStr
    at: datetime


class Binary(pydantic.BaseModel, ser_json_bytes="base64", val_json_bytes="base64"):
    data: bytes


class Archive:
    async def echo(self, scan: Scan, binary: Binary) -> tuple[Scan, Binary]:
        return scan, binary


@virtual
async def test_pydantic_models_arrive_by_their_own_rules_for_json() -> None:
    web, provider = App("web"), App("archive")
    service(provider)(Archive)
    archive = client(web, Archive, app="archive")
    scan = Scan(pages=[b"hello"], password=pydantic.SecretStr("open"), at=datetime(2027, 1, 2, tzinfo=UTC))
    binary = Binary(data=b"\xff\x00")
    async with Cluster(web, provider, nodes=1):
        assert await archive.echo(scan, binary) == (scan, binary)
        with pytest.raises(InvalidArgument, match="must be UTF-8"):
            await archive.echo(scan.model_copy(update={"pages": [b"\xff"]}), binary)


def test_a_dataclass_error_must_not_be_a_coterie_error() -> None:
    @dataclass
    class Poor(CoterieError):
        missing: int

    with pytest.raises(InvalidConfiguration, match="inherit from Exception"):
        App("bank").error(Poor)


@virtual
async def test_the_provider_sees_the_calling_app_and_not_its_user() -> None:
    apps = Apps()
    async with apps.start():
        with acting_as(Principal("user", "ada")):
            assert await apps.stock.who() == "app:web"


def test_two_apps_of_a_test_need_different_names() -> None:
    with pytest.raises(InvalidConfiguration, match="web"):
        Cluster(App("web"), App("web"))
