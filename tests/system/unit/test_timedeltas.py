"""Each kind of entry point converts a `timedelta` to its seconds. `tests/tidy` checks the annotations."""

import asyncio
import gc
import weakref
from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import UTC, timedelta
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from sqlalchemy import create_engine
from sqlalchemy.orm import sessionmaker
from virtual import until, virtual

from coterie import (
    App,
    LogHandler,
    NodeConfig,
    Retry,
    SchedulePolicy,
    Transaction,
    deadline,
    receive,
    sleep,
    step,
)
from coterie.actors import Actor, actor
from coterie.errors import (
    CoterieError,
    DeadlineExceeded,
    InvalidArgument,
    InvalidConfiguration,
    RateLimited,
)
from coterie.events import Hopping, Latest, SessionWindow, Sliding, Topic, Tumbling
from coterie.integrations.aws import invoke
from coterie.ledger import Ledger
from coterie.ledger.ethereum import Ethereum
from coterie.replicated import CausalMap, EdgeSettings, EventualMap, PNCounter
from coterie.services import (
    Policy,
    RateLimit,
    ServiceSettings,
    cacheable,
    client,
    export_workflow,
    last_good,
    remote_workflow,
)
from coterie.services.resilience import Breaker, BreakerConfig, Guard, Load, Loads, QueueConfig, Rate
from coterie.testing import Cluster, Simulation
from coterie.testing.simulation import Conditions, UniverseSettings, World, run

pytestmark = pytest.mark.ci

SECONDS = 8.0
DURATION = timedelta(seconds=SECONDS)


class Watched(timedelta):
    """A `timedelta` that a weak reference can follow."""


async def nothing() -> None:
    pass


async def hang() -> None:
    await asyncio.sleep(100)


async def handle(event: int) -> None:
    pass


def topic(app: App) -> Topic[int]:
    return Topic(app, "numbers", int, partitions=1)


def ledger(app: App, **options: Any) -> Ledger[int]:
    return Ledger(app, topic(app), origin="example.org/numbers", key_env="KEY", **options)


def chain(app: App, **options: Any) -> Ethereum:
    return Ethereum(app, "chain", url="http://localhost", chain_id=1, key_env="KEY", **options)


def sql_step(app: App, idle_s: timedelta) -> object:
    def write(session: object) -> None: ...

    return app.sqlalchemy(sessionmaker(create_engine("postgresql+psycopg://"))).transaction(idle_s=idle_s)(
        write
    )


def counter(app: App, **options: Any) -> object:
    class Counter(Actor[int]):
        async def read(self) -> None: ...

    return actor(app, **options)(Counter)


def load_after_a_call(took_s: timedelta) -> Load:
    load = Load(0, 1)
    Loads().measured(load, 0, took_s, failed=False)
    return load


def breaker_after_a_call(took_s: timedelta) -> Breaker:
    breaker = Breaker(BreakerConfig())
    breaker.record(0, took_s=took_s, failed=False)
    breaker.forget(0, took_s=took_s)
    return breaker


VALUES: dict[str, Callable[[Any], object]] = {
    "Retry": lambda d: Retry(base_s=d, longest_s=d),
    "SchedulePolicy": lambda d: SchedulePolicy(grace_s=d),
    "NodeConfig": lambda d: NodeConfig(
        lease_s=d, gossip_s=d, drain_s=2 * d, shutdown_delay_s=d, keep_runs_s=1000 * d
    ),
    "ServiceSettings": lambda d: ServiceSettings(replies_s=d),
    "EdgeSettings": lambda d: EdgeSettings(edge="wss://centre", sync_every_s=d),
    "Policy": lambda d: Policy(timeout_s=d, attempt_timeout_s=d),
    "Rate": lambda d: Rate(rate=1, per=d),
    "BreakerConfig": lambda d: BreakerConfig(slow_s=d, window_s=d, open_s=d, longest_open_s=d),
    "QueueConfig": lambda d: QueueConfig(target_s=d, interval_s=d),
    "Tumbling": lambda d: Tumbling(d, late_s=d, idle_s=d, keep_s=d),
    "Hopping": lambda d: Hopping(d, every_s=d),
    "Sliding": Sliding,
    "SessionWindow": SessionWindow,
    "Latest": lambda d: Latest(late_s=d),
    "Conditions": lambda d: Conditions(latency_s=(d, d), tail_s=(d, d)),
    "UniverseSettings": lambda d: UniverseSettings(max_time_s=d, timeout_s=d),
    "RateLimited": lambda d: RateLimited(retry_after_s=d).retry_after_s,
}


@pytest.mark.parametrize("name", VALUES)
def test_an_object_of_options_equals_the_one_made_from_seconds(name: str) -> None:
    assert VALUES[name](DURATION) == VALUES[name](SECONDS)


DECLARATIONS: dict[str, Callable[[App, Any], object]] = {
    "task": lambda app, d: app.task(timeout_s=d, expires=d, keep_s=d)(nothing),
    "options": lambda app, d: app.task(nothing).options(after_s=d, timeout_s=d, expires=d),
    "debounce": lambda app, d: app.task(nothing).options(id="a", debounce_s=d, longest_s=d),
    "every": lambda app, d: app.every(d)(nothing),
    "lock": lambda app, d: app.lock("a", wait_s=d),
    "read_write_lock": lambda app, d: app.read_write_lock("a", wait_s=d),
    "semaphore": lambda app, d: app.semaphore("a", 2, wait_s=d),
    "election": lambda app, d: app.election("a", wait_s=d),
    "transaction": sql_step,
    "LogHandler": lambda _, d: LogHandler(window_s=d),
    "actor": lambda app, d: counter(app, idle_s=d, reminder_timeout_s=d),
    "Topic": lambda app, d: Topic(app, "a", int, retention_s=d),
    "event": lambda app, d: topic(app).event(1, after_s=d),
    "subscribe": lambda app, d: topic(app).subscribe(group="a", timeout_s=d, handover_s=d)(handle),
    "subscribe_many": lambda app, d: topic(app).subscribe_many(group="a", within_s=d)(handle),
    "subscribe_many_events": lambda app, d: topic(app).subscribe_many_events(group="a", within_s=d)(handle),
    "EventualMap": lambda app, d: EventualMap(app, "a", PNCounter, ttl_s=d),
    "CausalMap": lambda app, d: CausalMap(app, "a", PNCounter, ttl_s=d, wait_s=d),
    "Ledger": lambda app, d: ledger(app, verify_s=d),
    "Ethereum": lambda app, d: chain(app, poll_s=d),
    "anchor": lambda app, d: chain(app).anchor(ledger(app), every_s=d),
    "RateLimit": lambda app, d: RateLimit(app, "a", rate=1, per=d),
    "cacheable": lambda _, d: cacheable(max_age_s=d)(lambda: None),
    "last_good": lambda _, d: last_good(Guard().wrap(idempotent=True)(nothing), max_age_s=d),
    "Load": lambda _, d: Load(0, d),
    "Loads": lambda _, d: Loads(decay_s=d, warm_s=d, penalty_s=d),
    "measured": lambda _, d: load_after_a_call(d),
    "Breaker": lambda _, d: breaker_after_a_call(d),
    "invoke": lambda _, d: invoke("operator.is_", {}, timeout_s=d),
    "Cluster": lambda app, d: Cluster(app, lease_s=d),
    "workload": lambda app, d: Simulation(app).workload(pause_s=d)(nothing),
    "eventually": lambda app, d: Simulation(app).eventually(within_s=d)(nothing),
}


@pytest.mark.parametrize("name", DECLARATIONS)
def test_a_declaration_accepts_a_timedelta_and_does_not_keep_it(name: str) -> None:
    app = App("durations")
    duration = Watched(seconds=SECONDS)
    reference = weakref.ref(duration)
    declared = DECLARATIONS[name](app, duration)
    del duration
    if reference() is not None:
        gc.collect()
    assert reference() is None, declared


def test_a_timedelta_is_refused_for_what_is_not_a_duration() -> None:
    for make in (lambda: Retry(attempts=DURATION), lambda: App("a").queue("a", per_s=DURATION)):
        with pytest.raises(InvalidConfiguration, match="number"):
            make()


app = App("timed")
provider = App("provider")
entries = app.map("entries", int)
numbers = topic(app)
never_sent = app.signal("never_sent", int)
quick = app.task(nothing)
slow = app.task(hang)
schedules = app.schedules(quick)
export_workflow(provider)(provider.task(hang))
remote = remote_workflow(app, app="provider")(hang)
arrived = list[object]()


@numbers.subscribe(group="all")
async def note(number: int) -> None:
    arrived.append(number)


@actor(app)
class Alarm(Actor[int]):
    async def set(self, *, is_durable: bool) -> None:
        start = self.remind if is_durable else self.start_timer
        start(self._ring, after_s=DURATION, every_s=100 * DURATION)

    async def _ring(self) -> None:
        arrived.append("ring")


@app.transactional
async def put_in_transaction(txn: Transaction) -> None:
    txn.put(entries, "a", 1, ttl_s=DURATION)


@app.workflow
async def wait_in_body(how: str) -> None:
    if how == "step":
        await step(hang, timeout_s=DURATION, retry=Retry(attempts=1))
    elif how == "receive":
        await receive(never_sent, timeout_s=DURATION)
    elif how == "sleep":
        await sleep(DURATION)
    else:
        run = await step(slow.start)
        await step(run.result, timeout_s=DURATION, retry=Retry(attempts=1))


@app.task(retry=Retry(attempts=1))
async def wait_in_task() -> None:
    run = await slow.start()
    with suppress(DeadlineExceeded):
        await run.result(timeout_s=DURATION)


async def expiry(write: Awaitable[object]) -> None:
    async def is_gone() -> bool:
        return await entries.get("a") is None

    await write
    await until(is_gone)


async def arrival(send: Awaitable[object]) -> None:
    arrived.clear()
    await send
    await until(lambda: arrived)


async def timeout(wait: Awaitable[object]) -> None:
    with pytest.raises(CoterieError, match=r"timed out waiting|took longer"):
        await wait


async def within_deadline(_: Cluster) -> None:
    with deadline(DURATION):
        await timeout(slow())


async def start_many(_: Cluster) -> None:
    (run,) = await quick.start_many([()], id=lambda: "a", after_s=DURATION)
    await run.result()


async def run_until_idle(cluster: Cluster) -> None:
    await slow.start()
    with pytest.raises(DeadlineExceeded):
        await cluster.run_until_idle(DURATION)


WAITS: dict[str, Callable[[Cluster], Awaitable[object]]] = {
    "deadline": within_deadline,
    "after_s": lambda _: quick.options(after_s=DURATION).run(),
    "start_many": start_many,
    "step": lambda _: timeout(wait_in_body("step")),
    "receive": lambda _: wait_in_body("receive"),
    "sleep": lambda _: wait_in_body("sleep"),
    "result as a step": lambda _: timeout(wait_in_body("result")),
    "result in a task": lambda _: wait_in_task(),
    "put": lambda _: expiry(entries.put("a", 1, ttl_s=DURATION)),
    "put_many": lambda _: expiry(entries.put_many({"a": 1}, ttl_s=DURATION)),
    "update": lambda _: expiry(entries.update("a", lambda _: 1, ttl_s=DURATION)),
    "Transaction.put": lambda _: expiry(put_in_transaction()),
    "publish": lambda _: arrival(numbers.publish(1, after_s=DURATION)),
    "remind": lambda _: arrival(client(app, Alarm).for_key("a").set(is_durable=True)),
    "start_timer": lambda _: arrival(client(app, Alarm).for_key("a").set(is_durable=False)),
    "run_until_idle": run_until_idle,
}


@pytest.mark.parametrize("name", WAITS)
@virtual
async def test_a_wait_lasts_as_long_as_its_timedelta(name: str) -> None:
    now = asyncio.get_running_loop().time  # The clock is virtual.
    async with Cluster(app, provider, nodes=1, lease_s=30) as cluster:
        began = now()
        await WAITS[name](cluster)
        assert SECONDS - 0.01 <= now() - began < 2 * SECONDS


@virtual
async def test_a_run_continues_after_the_timeout_of_result() -> None:
    async with Cluster(app, provider, nodes=1, lease_s=30):
        runs = [await slow.start(), await remote.start()]
        for each in runs:
            with pytest.raises(DeadlineExceeded):
                await each.result(timeout_s=DURATION)
        for each in runs:
            assert await each.result(timeout_s=200) is None


def test_a_blocking_handle_takes_a_timeout() -> None:
    plain = App("plain")
    task = plain.task(nothing)
    with Cluster(plain, nodes=1, lease_s=30).sync:
        run = task.sync.options(after_s=timedelta(hours=1)).start()
        with pytest.raises(DeadlineExceeded):
            run.result(timeout_s=timedelta(milliseconds=10))


@virtual
async def test_a_schedule_is_the_same_with_seconds_or_a_timedelta_and_a_name_or_a_zone() -> None:
    async with Cluster(app, provider, nodes=1, lease_s=DURATION) as cluster:
        for every_s in (3600, timedelta(hours=1)):
            await schedules.add("hourly", every_s=every_s)
        for tz in ("Europe/Berlin", ZoneInfo("Europe/Berlin")):
            await schedules.add("daily", cron="0 8 * * *", tz=tz)
        with pytest.raises(InvalidArgument, match="ZoneInfo"):
            await schedules.add("other", cron="0 8 * * *", tz=UTC)
        assert await cluster.started(slow, timeout_s=DURATION) == []
        assert await cluster.published(numbers, timeout_s=DURATION) == []
        assert await cluster.nodes[0].drain(DURATION) == 0
    App("zoned").cron("0 8 * * *", tz=ZoneInfo("Europe/Berlin"))(nothing)


def test_the_simulator_takes_timedeltas() -> None:
    async def main(world: World) -> None:
        await world.start("a", hang)
        await world.start("b", hang)
        called = asyncio.Event()
        world.later(DURATION, called.set)
        world.link("a", "b", latency_s=(DURATION, DURATION))
        world.clock("a", offset_s=DURATION)
        world.slow("a", DURATION)
        world.pause("b", DURATION)
        async with world.storm(DURATION, most=0):
            await called.wait()

    run(main, max_time_s=100 * DURATION)
