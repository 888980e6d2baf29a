"""Programs in which things are due after hours and days."""

import asyncio
import random
import time
from datetime import UTC, datetime
from zoneinfo import ZoneInfo

from coterie import App, Lease, SchedulePolicy, Transaction, receive, sleep, step
from coterie.actors import Actor, actor
from coterie.events import Topic, Tumbling, View
from coterie.services import client, idempotency_key, idempotent, service
from coterie.testing import Simulation

DAY_S = 86400.0

app = App("almanac")
simulation = Simulation(app)
"""Uses each kind of timer, and promises that all are on time."""
late = app.map("late", float)
counts = app.map("counts", int)
seen = app.map("seen", float)
letters = Topic(app, "letters", float, partitions=1)
answered = app.signal("answered", bool)


async def note(kind: str, due: float) -> None:
    await late.put(kind, time.time() - due)


async def count(kind: str) -> None:
    await counts.update(kind, lambda before: before + 1, default=0)


@app.workflow
async def trial_period(began: float) -> None:
    await sleep(2 * DAY_S)
    await step(note, "sleep", began + 2 * DAY_S)
    await receive(answered, timeout_s=DAY_S / 2)
    await step(note, "signal", began + 2.5 * DAY_S)


@actor(app)
class Loan(Actor[int]):
    async def lend(self) -> None:
        self.state += 1
        self.remind(self._recall, time.time() + 1.3 * DAY_S, after_s=1.3 * DAY_S)

    async def _recall(self, due: float) -> None:
        await note("reminder", due)


@letters.subscribe(group="post")
async def deliver(due: float) -> None:
    await note("event", due)


def close_window(txn: Transaction, key: str, _total: int) -> None:
    txn.put(late, "window", time.time() - datetime.fromisoformat(key.partition("/")[2]).timestamp() - DAY_S)


visits = Topic(app, "visits", str, key=lambda name: name, partitions=1)
View(
    app,
    visits,
    into=app.map("daily", int),
    fold=lambda total, _name: total + 1,
    initial=0,
    window=Tumbling(DAY_S),
    then=close_window,
)


@app.leader("keeper")
async def keeper(_lease: Lease) -> None:
    await count("terms")
    loop = asyncio.get_running_loop()
    while True:
        began = time.time(), time.monotonic(), loop.time()
        await asyncio.sleep(DAY_S)
        assert time.monotonic() - began[1] >= DAY_S - 1 <= loop.time() - began[2]
        await note("leader", began[0] + DAY_S)


@app.cron("30 2 * * *", tz="Europe/Berlin", policy=SchedulePolicy(missed="skip"))
async def nightly() -> None:
    before = await seen.get("night", time.time() - DAY_S)
    await seen.put("night", time.time())
    await late.put("cron", max(0.0, time.time() - before - 25 * 3600))


@app.every(1, policy=SchedulePolicy(missed="all"))
async def heartbeat() -> None:
    await seen.put("beat", time.time(), ttl_s=30)


@simulation.workload(clients=1, pause_s=2)
async def customer() -> None:
    await trial_period.start(time.time())
    await client(app, Loan).for_key(str(random.randrange(1000))).lend()
    await letters.publish(time.time() + DAY_S / 3, after_s=DAY_S / 3)
    await visits.publish("ada")


@simulation.always
async def all_is_on_time() -> None:
    async for item in late.scan():
        assert -1 < item.value < 120, f"{item.key} was {item.value:.0f} s late"
    assert await counts.get("terms", 0) <= 1, "a lease has lapsed"


@simulation.eventually(within_s=1)
async def some_kind_has_never_been_due() -> None:
    assert len([item async for item in late.scan()]) < 7


changes = App("changes")
"""Takes a day to have 24 hours."""
sent = changes.map("sent", float)


@changes.cron("0 9 * * *", tz="Australia/Sydney")
async def digest() -> None:
    if time.time() - await sent.get("last", 0.0) > DAY_S - 600:
        await sent.put("last", time.time())
    else:
        await sent.put("skipped", time.time())


@Simulation(changes).workload(clients=1, pause_s=30)
async def reader() -> None:
    await sent.get("last")


@Simulation(changes).always
async def no_digest_is_skipped() -> None:
    at = await sent.get("skipped")
    assert at is None, f"{datetime.fromtimestamp(at, ZoneInfo('Australia/Sydney')):%B}"


coupons = App("coupons")
"""Has no timer, and only compares dates."""
issued = coupons.map("issued", datetime)


@Simulation(coupons).workload(clients=1, pause_s=2)
async def shopper() -> None:
    if (first := await issued.get("first")) is None:
        await issued.put("first", first := datetime.now(UTC))
    assert (datetime.now(UTC) - first).days < 5


tolls = App("tolls")
"""Relies on keys and ids for ever."""
passed = tolls.map("passed", int)
cars = Topic(tolls, "cars", str, partitions=1)


async def let_pass(way: str) -> int:
    return await passed.update(way, lambda before: before + 1, default=0)


@service(tolls)
class Bridge:
    @idempotent
    async def cross(self) -> int:
        return await let_pass("bridge")


@actor(tolls)
class Ferry(Actor[int]):
    async def board(self) -> None:
        self.state += 1
        await let_pass("ferry")


@cars.subscribe(group="tunnel")
async def tunnel(_car: str, txn: Transaction) -> None:
    txn.put(passed, "tunnel", await txn.get(passed, "tunnel", 0) + 1)


@Simulation(tolls).workload(clients=1, pause_s=1)
async def driver() -> None:
    await cars.publish("car", id="ticket")
    with idempotency_key("ticket"):
        await client(tolls, Bridge).cross()
    with idempotency_key("ticket"):
        await client(tolls, Ferry).for_key("north").board()


@Simulation(tolls).eventually(within_s=1)
async def one_way_has_been_taken_once() -> None:
    assert 1 in [item.value async for item in passed.scan()]


timeless = App("timeless")
"""Neither has a timer nor asks for the time."""
notes = timeless.map("notes", int)


@Simulation(timeless).workload(clients=1, pause_s=2)
async def writer() -> None:
    await notes.put("note", 1)
