"""The doctor judges by what becomes of calls, runs and events, and forgets what is over."""

import asyncio
import re
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import pytest
from lab.conformance.store.fixture import contents, put_all
from msgspec.structs import replace
from stores import WrappedStore
from virtual import FaultyCluster, deploy, virtual

from coterie import App, CoterieError, Retry, deadline, receive, step
from coterie._core.ports import Store
from coterie._ops.admin.logs import errors
from coterie._ops.doctor.diagnosis import Finding
from coterie._ops.doctor.doctor import doctor
from coterie.errors import Unavailable
from coterie.events import Topic
from coterie.services import Policy, client, fallback, service
from coterie.services.resilience import Guard
from coterie.testing import Cluster

pytestmark = pytest.mark.ci


class SoldOut(Exception):
    pass


class Quiet(Cluster):
    """With long leases, so that minutes pass quickly."""

    def __init__(self, app: App, nodes: int = 1) -> None:
        super().__init__(app, nodes=nodes, lease_s=60)


async def found(cluster: Cluster) -> dict[str, Finding]:
    await asyncio.sleep(0.1)  # A node that has just started hears that it is a member.
    findings = (await doctor(cluster.nodes[0].runtime)).findings
    return {each.check: each for each in findings if each.check != "engine_without_sync"}


async def repeat(times: int, work: Callable[..., Awaitable[object]], *arguments: object) -> None:
    for _ in range(times):
        with suppress(CoterieError, SoldOut), deadline(1):
            await work(*arguments)


def shop_of(app: App) -> Any:
    app.error(SoldOut)

    @service(app)
    class Shop:
        async def buy(self, how: str) -> None:
            if how == "late":
                await asyncio.sleep(3600)
            elif how != "well":
                raise {"sold out": SoldOut(), "bug": KeyError("tea"), "away": Unavailable("no bank")}[how]

    return client(app, Shop)


@pytest.mark.parametrize(
    ("how", "text"),
    [("late", "DeadlineExceeded"), ("bug", "KeyError: 'tea'"), ("away", "Unavailable: no bank")],
)
@virtual
async def test_calls_that_fail_are_one_finding_until_they_succeed_again(how: str, text: str) -> None:
    shop = shop_of(app := App("a"))
    async with Quiet(app) as cluster:
        await repeat(1000, shop.buy, "well")  # They do not make the failures look rare.
        await repeat(3, shop.buy, how)
        [finding] = (await found(cluster)).values()
        assert (finding.check, finding.urgency) == ("calls_failing", "critical")
        assert "calls to Shop.buy failed on a-1" in finding.summary
        assert text in finding.summary
        [group] = (await errors(cluster.nodes[0].runtime)).groups
        assert (text in group.message, group.where.endswith(" in buy")) == (True, True)
        await asyncio.sleep(60)
        await repeat(9, shop.buy, "well")
        assert "calls_failing" in await found(cluster)
        await repeat(2, shop.buy, "well")
        assert "calls_failing" not in await found(cluster)


@virtual
async def test_declared_errors_and_rare_delays_are_healthy_but_a_share_of_failures_is_not() -> None:
    shop = shop_of(app := App("a"))
    async with Quiet(app) as cluster:
        for _ in range(5):
            await repeat(101, shop.buy, "sold out")
            await repeat(1, shop.buy, "late")
            assert await found(cluster) == {}
        for _ in range(4):
            await repeat(19, shop.buy, "well")
            await repeat(1, shop.buy, "late")
        await repeat(19, shop.buy, "well")
        finding = (await found(cluster))["calls_failing"]
        assert (finding.urgency, finding.summary[:21]) == ("warning", "5 of the last 100 cal")
        await asyncio.sleep(300)
        assert await found(cluster) == {}


@virtual
async def test_runs_fail_only_by_errors_that_are_not_declared() -> None:
    app = App("a")
    app.error(SoldOut)

    async def deliver(declared: bool) -> None:
        raise SoldOut if declared else KeyError("SMTP_HOST")

    @app.workflow
    async def invoice(declared: bool) -> None:
        await step(deliver, declared, retry=Retry(attempts=1))

    async with Quiet(app, 2) as cluster:
        await repeat(5, invoice, True)
        assert await found(cluster) == {}
        await repeat(1, invoice, False)
        [finding] = (await found(cluster)).values()
        assert (finding.check, "KeyError: 'SMTP_HOST'" in finding.summary) == ("runs_failing", True)
        assert finding.command.endswith("--status=failed --task=invoice")


@pytest.mark.parametrize("queued", [False, True])
@virtual
async def test_the_doctor_reports_runs_of_a_workflow_that_no_node_declares(queued: bool) -> None:
    old, new = App("a"), App("a")

    async def report() -> None: ...

    async def other() -> None: ...

    task = old.task(queue=old.queue("slow") if queued else None)(report)
    new.queue("slow")
    new.task(other)
    async with Quiet(old) as cluster:
        await task.options(id="7", after_s=30).start()
        await deploy(cluster, new)
        assert await found(cluster) == {}
        await asyncio.sleep(40)
        [finding] = (await found(cluster)).values()
        assert (finding.check, finding.subjects) == ("runs_not_taken", ("report/7",))
        await deploy(cluster, old)
        await asyncio.sleep(10)
        assert await found(cluster) == {}


@virtual
async def test_a_long_queue_is_healthy_as_long_as_it_moves() -> None:
    app, hangs = App("a"), asyncio.Event()

    @app.task(queue=app.queue("print", concurrency=1))
    async def work(seconds: int) -> None:
        await (asyncio.sleep(seconds) if seconds else hangs.wait())

    async with Quiet(app) as cluster:
        for seconds in (100, 0, 1):
            await work.start(seconds)
            await asyncio.sleep(1)
        await asyncio.sleep(650)
        assert await found(cluster) == {}
        await asyncio.sleep(60)
        assert "The queue print has not moved for 10 min" in (await found(cluster))["queue_stalled"].summary
        hangs.set()
        await asyncio.sleep(5)
        assert await found(cluster) == {}


@virtual
async def test_a_backlog_in_the_default_queue_shows_in_the_findings_and_the_metrics() -> None:
    app = App("a")

    @app.task
    def send(number: int) -> None:
        time.sleep(80)

    def gauge(name: str) -> float | None:
        [family] = [
            each for each in cluster.nodes[0]._metrics.collect() if each.name == f"coterie_workflows_{name}"
        ]
        return {each.labels: each.value for each in family.samples}.get(("default",))

    async with Quiet(app) as cluster:
        threads = cluster.nodes[0].config.threads
        await send.start_many([(number,) for number in range(threads + 4)], id=str)
        await asyncio.sleep(30)
        assert await found(cluster) == {}
        await asyncio.sleep(40)
        [finding] = (await found(cluster)).values()
        assert finding.check == "backlog"
        assert re.search(r"has waited for 7\d\.\d s, as the first of 4 runs", finding.summary)
        gauge("queued")  # The first scrape starts the counting.
        await asyncio.sleep(1)
        assert (gauge("queued"), gauge("lag_seconds")) == (4, pytest.approx(70, abs=2))
        await asyncio.sleep(120)
        assert (gauge("queued"), gauge("lag_seconds"), await found(cluster)) == (0, 0, {})


@virtual
async def test_the_doctor_reports_failed_publishes_that_the_program_swallows() -> None:
    app = App("a")
    news = Topic(app, "news", str, partitions=1)
    async with FaultyCluster(app) as cluster:
        cluster.fault = lambda write: ("lost", 0) if write.startswith("append") else None
        await repeat(2, news.publish, "rain")
        [finding] = (await found(cluster)).values()
        assert finding.summary.startswith("2 of the last 2 attempts to publish to news failed")
        cluster.fault = lambda _: None
        await repeat(10, news.publish, "sun")
        assert await found(cluster) == {}


@virtual
async def test_a_fault_elsewhere_does_not_hide_a_bug() -> None:
    shop = shop_of(app := App("a"))
    async with Quiet(app, 2) as cluster:
        cluster.network.cut("a-1", "a-2")
        await repeat(3, shop.buy, "bug")
        assert (await found(cluster)).keys() == {"calls_failing", "node_silent"}
        await repeat(3, shop.buy, "late")
        now = await found(cluster)
        assert now.keys() == {"errors", "node_silent"}
        assert [each.check for each in now["node_silent"].symptoms] == ["calls_failing"]


class Small(WrappedStore):
    def __init__(self, inner: Store, max_keys: int) -> None:
        super().__init__(inner)
        self.guarantees = replace(inner.guarantees, max_keys=max_keys)


@pytest.mark.parametrize("max_keys", [10_000, 10_050])
@virtual
async def test_the_doctor_reports_a_small_store_with_too_many_keys_of_any_app(max_keys: int) -> None:
    async with (
        FaultyCluster(App("a")) as cluster,
        cluster.caller(store=Small(cluster.store, max_keys)) as caller,
    ):

        async def summaries() -> list[str]:
            findings = (await doctor(caller.runtime)).findings
            return [each.summary for each in findings if each.check == "store_outgrown"]

        await put_all(cluster.store, map(str, range(max_keys - len(await contents(cluster.store)))))
        assert await summaries() == []
        await put_all(cluster.store, ["one more"])
        assert await summaries() == [
            f"The engine memory has more than the recommended maximum of {max_keys:,} keys."
        ]
        assert await found(cluster) == {}  # Its own nodes know of no limit.


@pytest.mark.parametrize(("every_s", "checks"), [(1, ["backlog_growing"]), (3, [])])
@virtual
async def test_a_long_queue_is_a_finding_only_if_it_grows(every_s: int, checks: list[str]) -> None:
    app = App("a")

    @app.task(queue=app.queue("print", concurrency=1))
    async def work(number: int) -> None:
        await asyncio.sleep(2)

    async with Quiet(app) as cluster:
        await work.start_many([(number,) for number in range(70)], id=str)
        for _ in range(90 // every_s):
            await work.start(0)
            await asyncio.sleep(every_s)
        assert [*await found(cluster)] == checks


@virtual
async def test_inputs_of_a_batch_fail_only_by_errors_that_are_not_declared() -> None:
    app = App("a")
    app.error(SoldOut)

    @app.task(retry=Retry(attempts=1))
    async def send(has_bug: bool) -> None:
        raise KeyError("address") if has_bug else SoldOut()

    async with Quiet(app) as cluster:
        await send.map([False] * 10, chunk=2)
        await cluster.run_until_idle()
        assert await found(cluster) == {}
        await send.map([True] * 10, chunk=2)
        await cluster.run_until_idle()
        [finding] = (await found(cluster)).values()
        assert re.match(r"5 of the last 5 chunks of a batch of send failed .*KeyError", finding.summary)


@virtual
async def test_a_fallback_in_constant_use_is_a_finding_until_the_api_is_back() -> None:
    app, is_down = App("a"), [True]
    shop_of(app)

    @Guard(Policy(breaker=None)).wrap(idempotent=True)
    async def fetch_price() -> int:
        if is_down:
            raise ConnectionRefusedError
        return 120

    @fallback(fetch_price)
    async def price() -> int:
        return 100

    async with Quiet(app) as cluster:
        await repeat(5, price)
        assert (
            "5 of the last 5 calls with a fallback to fetch_price"
            in (await found(cluster))["falling_back"].summary
        )
        is_down.clear()
        await repeat(10, price)
        assert await found(cluster) == {}


@virtual
async def test_waiting_runs_that_fill_a_queue_name_the_option_and_a_paused_key_is_healthy() -> None:
    app = App("a")
    syncs = app.queue("syncs", concurrency=1)
    approved = app.signal("approved", bool)

    @app.workflow(queue=syncs)
    async def sync() -> None:
        await receive(approved)

    async with Quiet(app) as cluster:
        await syncs.pause_key("paused")
        await sync.options(key="paused").start()
        await asyncio.sleep(700)
        assert await found(cluster) == {}
        for key in "ab":
            await sync.options(key=key).start()
        await asyncio.sleep(70)
        [finding] = (await found(cluster)).values()
        assert "is full of runs that wait" in finding.summary
        assert "release_while_waiting=True" in finding.consequence
