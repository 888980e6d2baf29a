"""Crashes, freezes and lost responses at the statements with which a node claims and writes rows of runs."""

import asyncio

import pytest
import servers
from core.runs.real_nodes import eventually, query, results, running, until_status
from core.worker.engine_proxy import EngineProxy, Exchange
from seeds import nightly
from virtual import increment

from coterie import App, Transaction, step
from coterie._core.ports.context import current

pytestmark = [pytest.mark.ci, pytest.mark.servers("postgres")]


class Shop:
    def __init__(self) -> None:
        app = App("shop")
        self.app = app
        self.counts = app.map("counts", int)
        self.charges: list[str] = []
        single = app.queue("single", concurrency=1)

        @app.transactional
        async def hold(txn: Transaction, what: str) -> None:
            txn.put(self.counts, what, await txn.get(self.counts, what, 0) + 1)

        @app.transactional
        async def sign(txn: Transaction) -> None:
            txn.put(self.counts, current().node, 1)  # It reads nothing, so only the run's fence can stop it.

        @app.task(queue=single)
        async def ship(what: str) -> None:
            await increment(self.counts, what)

        @app.task(queue=single, crashed="fail")
        async def charge(what: str) -> None:
            self.charges.append(what)

        @app.workflow(queue=single)
        async def order() -> None:
            await step(hold, "stock")
            await step(ship, "parcel")
            await step(hold, "invoice")

        @app.workflow(queue=single)
        async def reserve() -> None:
            await step(sign)

        self.single = single
        self.ship = ship
        self.charge = charge
        self.order = order
        self.reserve = reserve

    async def effects(self) -> dict[str, int]:
        return {item.key: item.value async for item in self.counts.scan()}


async def crash_at(number: int, *, is_applied: bool) -> list[Exchange]:
    """Crash a node at its commit with this number, or else after its last one. Return its commits."""
    shop = Shop()
    engine = servers.postgres_url()
    proxy = EngineProxy(engine)

    def stops_at(exchange: Exchange) -> bool:
        return bool(exchange.response) == is_applied and len(proxy.commits) >= number

    def has_stopped_or_finished() -> bool:
        return proxy.has_stopped or sum(each.ended_runs for each in proxy.commits) >= 3

    proxy.stops_at = stops_at
    async with shop.app.connect(engine):
        runs = [await shop.order.start(), await shop.ship.start("letter")]
    async with proxy.listening() as url, running(shop.app, f"{url}&timeout_s=1", lease_s=1) as victim:
        await eventually(has_stopped_or_finished)
        await proxy.disconnect()
        await victim.crash()
    async with running(shop.app, engine, lease_s=1):
        await results(*runs)
        assert await shop.effects() == {"stock": 1, "parcel": 1, "invoice": 1, "letter": 1}, number
        assert await shop.order._definition.runs().storage.slots("single") == {}
    return proxy.commits


@pytest.mark.parametrize("is_applied", [pytest.param(True, id="after"), nightly(False, id="before")])
async def test_each_effect_happens_once_whichever_commit_a_node_crashes_at(is_applied: bool) -> None:
    commits = await crash_at(1000, is_applied=is_applied)
    assert sum(each.claimed_run for each in commits) >= 2
    assert sum(each.writes_run for each in commits) >= 5
    few_at_once = asyncio.Semaphore(5)

    async def crash_in_turn(number: int) -> None:
        async with few_at_once:
            await crash_at(number, is_applied=is_applied)

    async with asyncio.TaskGroup() as crashes:
        for number in range(1, len(commits) + 1):
            crashes.create_task(crash_in_turn(number))


@pytest.mark.parametrize("is_recovered", [True, False], ids=["recovered", "unknown"])
@pytest.mark.parametrize("ended_runs", [nightly(0, id="alone"), pytest.param(1, id="with an end")])
async def test_a_task_that_must_not_repeat_runs_once_if_the_response_to_its_claim_is_lost(
    postgres_url: str, ended_runs: int, is_recovered: bool
) -> None:
    shop = Shop()
    proxy = EngineProxy(postgres_url)
    proxy.stops_at = lambda exchange: exchange.claimed_run and exchange.ended_runs == ended_runs
    async with shop.app.connect(postgres_url):
        runs = [await shop.charge.start(what) for what in "abc"]
    async with proxy.listening() as url, running(shop.app, f"{url}&timeout_s=2"):
        await eventually(lambda: proxy.has_stopped)
        await proxy.disconnect()
        if not is_recovered:
            await asyncio.sleep(2)  # The node stops resending the statement.
        proxy.resume()
        await results(*runs)
        records = [await shop.charge._definition.runs().read(run.path) for run in runs]
    assert sorted(shop.charges) == ["a", "b", "c"]
    if not is_recovered:
        assert max(run.ownership.claims for run in records) == 2, "the node has released the run"


@pytest.mark.parametrize("at_claim", [nightly(True, id="at its claim"), pytest.param(False, id="at a step")])
async def test_a_frozen_owner_that_wakes_after_a_takeover_writes_nothing(
    postgres_url: str, at_claim: bool
) -> None:
    shop = Shop()
    proxy = EngineProxy(postgres_url)
    proxy.stops_at = lambda exchange: exchange.claimed_run == at_claim
    async with shop.app.connect(postgres_url):
        run = await shop.reserve.start()
    async with proxy.listening() as url, running(shop.app, f"{url}&timeout_s=60", lease_s=1) as frozen:
        await eventually(lambda: proxy.has_stopped)
        async with running(shop.app, postgres_url, lease_s=1) as other:
            await results(run)
        finished = await query(postgres_url, "SELECT * FROM run_rows")
        proxy.resume()
        await results(await shop.ship.start("afterwards"))
        await frozen.drain()
        assert await shop.effects() == {other.name: 1, "afterwards": 1}
    assert await query(postgres_url, "SELECT * FROM run_rows WHERE task = 'reserve'") == finished


async def test_the_record_of_a_step_commits_with_its_writes_to_maps(postgres_url: str) -> None:
    shop = Shop()
    proxy = EngineProxy(postgres_url)
    proxy.stops_at = lambda exchange: b"stock" in exchange.request and bool(exchange.response)
    async with proxy.listening() as url, running(shop.app, url):
        run = await shop.order.start()
        await eventually(lambda: proxy.has_stopped)
        [record] = await query(postgres_url, "SELECT xmin, version FROM run_rows")
        [write] = await query(postgres_url, "SELECT xmin, version FROM kv WHERE key LIKE '%/stock'")
        proxy.resume()
        await results(run)
    assert record == write


async def test_the_end_of_a_run_and_the_next_claim_share_a_statement(postgres_url: str) -> None:
    shop = Shop()
    proxy = EngineProxy(postgres_url)
    async with shop.app.connect(postgres_url):
        runs = [await shop.charge.start(str(number)) for number in range(20)]
    async with proxy.listening() as url, running(shop.app, url):
        await results(*runs)
    shared = [each for each in proxy.commits if each.ended_runs and each.claimed_run]
    assert len(shared) >= 15, "only an end that finds another claim in flight goes alone"


async def test_the_end_of_an_unrelated_run_brings_no_claim_while_a_queue_is_full(postgres_url: str) -> None:
    shop = Shop()

    @shop.app.task
    async def hang() -> None:
        await asyncio.Event().wait()

    @shop.app.task
    async def greet() -> None: ...

    proxy = EngineProxy(postgres_url)
    async with proxy.listening() as url, running(shop.app, url), shop.app.connect(postgres_url):
        holder, _ = [await hang.options(queue=shop.single).start() for _ in range(2)]
        await until_status(holder, "running")
        for _ in range(10):
            await results(await greet.start())
    ends = [each for each in proxy.commits if each.ended_runs]
    assert 10 <= len(ends) <= 10 + sum(each.may_be_sent_again for each in ends)
    assert sum(b'"pools"' in each.request for each in ends) < 5, "only a poll's claim may join an end"
