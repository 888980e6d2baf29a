"""Live events, a backlog and restarts give the same results as a plain recomputation."""

import asyncio
import random
import sys
from collections import defaultdict
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, NamedTuple

import pytest
from virtual import FaultyCluster, deploy, simulate, until, virtual

from coterie import App, StrongMap, Transaction
from coterie.errors import InvalidConfiguration, Unavailable
from coterie.events import Hopping, Join, Latest, SessionWindow, Sliding, Topic, Tumbling, View
from coterie.events.storage.dead_letters import DeadLetters

pytestmark = pytest.mark.ci

LATE_S, WINDOW_S, EVERY_S, MOST = 3, 6, 2, 16
START = 1_000_000_002


class Item(NamedTuple):
    id: int
    route: str
    key: str
    second: float

    def time(self) -> datetime:
        return datetime.fromtimestamp(START + self.second, UTC)


def named(key: str, second: float) -> str:
    return f"{key}/{datetime.fromtimestamp(START + second, UTC).isoformat()}"


def program() -> App:
    """Return views of each kind. Their key is not that of their topics, so partitions share cells."""
    app = App("views")
    left, right = (
        Topic(app, name, Item, key=lambda item: item.route, partitions=2) for name in ("left", "right")
    )
    calls, last = app.map("calls", int), app.map("last", list[int])
    times: dict[str, Any] = {"late_s": LATE_S, "idle_s": 30}

    async def note(txn: Transaction, call: str) -> None:
        txn.put(calls, call, await txn.get(calls, call, 0) + 1)

    def view(name: str, window: Any, then: Any = None) -> None:
        View(
            app,
            left,
            into=app.map(name, list[int]),
            fold=lambda ids, item: sorted([*ids, item.id]),
            initial=[],
            key=lambda item: item.key,
            at=Item.time,
            window=window,
            then=then or (lambda txn, key, ids: note(txn, f"{name} {key} {ids}")),
        )

    async def widest(txn: Transaction, _key: str, ids: list[int]) -> None:
        txn.put(last, str(ids), ids)

    view("tumbling", Tumbling(WINDOW_S, **times))
    view("hopping", Hopping(WINDOW_S, every_s=EVERY_S, **times))
    view("session", SessionWindow(WINDOW_S, **times))
    view("sliding", Sliding(WINDOW_S, most=MOST, **times), widest)
    for name, window in (
        ("near", Sliding(WINDOW_S, most=MOST, **times)),
        ("latest", Latest(most=MOST, **times)),
    ):
        Join(
            app,
            name,
            left,
            right,
            window=window,
            left_key=lambda item: item.key,
            right_key=lambda item: item.key,
            left_at=Item.time,
            right_at=Item.time,
            then=partial(lambda name, txn, a, b: note(txn, f"{name} {a.id} {b.id}"), name),
            unmatched=partial(lambda name, txn, a: note(txn, f"{name} {a.id} alone"), name),
        )
    return app


def expected(left: list[Item], right: list[Item]) -> tuple[set[str], set[str]]:
    """Return the calls that are made once each, and the sliding windows."""
    windows, calls, sliding = defaultdict(list), set(), set()
    starts: dict[str, tuple[float, float]] = {}
    for item in sorted(left, key=lambda item: item.second):
        for start in range(-WINDOW_S, int(item.second) + 1, EVERY_S):
            if item.second < start + WINDOW_S:
                for name in ("hopping", "tumbling")[: 1 + (start % WINDOW_S == 0)]:
                    windows[f"{name} {named(item.key, start)}"].append(item.id)
        first, last = starts.get(item.key, (0, -WINDOW_S))
        starts[item.key] = first if item.second - last < WINDOW_S else item.second, item.second
        windows[f"session {named(item.key, starts[item.key][0])}"].append(item.id)
        sliding.add(str([e.id for e in left if e.key == item.key and 0 <= item.second - e.second < WINDOW_S]))
        others = [each for each in right if each.key == item.key]
        near = [each.id for each in others if abs(each.second - item.second) < WINDOW_S]
        latest = [id_ for _, id_ in sorted((e.second, e.id) for e in others if e.second <= item.second)[-1:]]
        calls |= {
            f"{name} {item.id} {id_}"
            for name, ids in (("near", near), ("latest", latest))
            for id_ in ids or ["alone"]
        }
    return calls | {f"{name} {sorted(ids)}" for name, ids in windows.items()}, sliding


async def compare(how: str) -> None:
    app, clock, sent = program(), 0.0, dict[str, list[Item]](left=[], right=[])
    plan = []
    for id_ in range(130):
        clock += random.choice((1, 1, 1, 2, 9))
        item = Item(
            id_, random.choice("abcd"), random.choice("xxy"), clock + random.randint(0, 2) + id_ / 256
        )
        sent[side := random.choice([*sent])].append(item)
        plan.append((clock, app.declared(Topic)[side], item))
    calls, sliding = expected(**sent)

    async def found(name: str) -> dict[str, Any]:
        return {item.key: item.value async for item in app.declared(StrongMap)[name].scan()}

    async with FaultyCluster(app) as cluster, cluster.caller(store=cluster.store):
        if how == "backlog":
            await cluster.stop(0)
            for side, items in sent.items():
                await app.declared(Topic)[side].publish_many(items)
            await cluster.add()
        else:
            before = 0.0
            for clock, topic, item in plan:
                await asyncio.sleep((clock - before) / 20)
                await topic.publish(item)
                before = clock
                if how == "restarts" and random.random() < 0.06:
                    await cluster.replace()
        for _ in range(30):
            await asyncio.sleep(5)
            if len(await found("calls")) >= len(calls):
                break
        assert await found("calls") == dict.fromkeys(calls, 1)
        assert sliding <= (await found("last")).keys()


@pytest.mark.nightly
@pytest.mark.parametrize("how", ["live", "backlog", "restarts"])
@pytest.mark.parametrize("seed", range(2))
def test_the_results_do_not_depend_on_how_events_arrive(how: str, seed: int) -> None:
    simulate(partial(compare, how), seed)


class Reading(NamedTuple):
    sensor: str
    time: datetime


def counting(
    then: Any, window: Any, *, retention_s: float = 1e6, partitions: int = 4, **options: Any
) -> tuple[App, Topic[Reading]]:
    app = App("plant")
    readings = Topic(
        app, "readings", Reading, key=lambda each: each.sensor, partitions=partitions, retention_s=retention_s
    )
    at = window and (lambda each: each.time)
    counts = app.map("counts", int)
    View(
        app,
        readings,
        into=counts,
        fold=lambda n, _: n + 1,
        initial=0,
        window=window,
        at=at,
        then=then,
        **options,
    )
    return app, readings


@pytest.mark.nightly
@pytest.mark.parametrize("off_s", [-86400, -60, 86400, None], ids=["a day slow", "slow", "fast", "no zone"])
@virtual
async def test_a_wrong_clock_stops_no_window_even_if_it_is_first(off_s: float | None) -> None:
    closed: list[str] = []
    app, readings = counting(lambda _txn, key, _count: closed.append(key), Tumbling(2, late_s=1, idle_s=3))
    async with FaultyCluster(app):
        for _ in range(150):
            now = datetime.now(UTC)
            await readings.publish(
                Reading("odd", now + timedelta(seconds=off_s) if off_s else now.replace(tzinfo=None))
            )
            await readings.publish(Reading("good", now))
            await asyncio.sleep(0.2)
        assert len({key for key in closed if key.startswith("good")}) >= 10


@pytest.mark.parametrize("error", [ZeroDivisionError, SystemExit, Unavailable])
@pytest.mark.parametrize(
    "window", [Tumbling(2, late_s=1), SessionWindow(2, late_s=1)], ids=["tumbling", "session"]
)
@virtual
async def test_a_failing_window_holds_up_only_its_key(error: type[BaseException], window: Any) -> None:
    broken = [True]

    async def report(txn: Transaction, key: str, _count: int) -> None:
        sensor = key.partition("/")[0]
        if broken and sensor == "bad":
            raise error("no")
        txn.put(reports, sensor, [*await txn.get(reports, sensor, []), key])

    app, readings = counting(report, window)
    reports = app.map("reports", list[str])
    async with FaultyCluster(app) as cluster:
        for _ in range(3):
            await readings.publish_many(Reading(name, datetime.now(UTC)) for name in ("bad", "good"))
            await asyncio.sleep(4)
        await asyncio.sleep(20)
        assert (len(await reports.get("good", [])), await reports.get("bad")) == (3, None)
        broken.clear()
        letters = DeadLetters(cluster.nodes[0].runtime, readings)
        assert sum([await letters.replay(each) async for each in letters.open()]) == 3 * (
            error is not Unavailable
        )
        await asyncio.sleep(10)
        assert await reports.get("bad") == [
            each.replace("good", "bad") for each in await reports.get("good", [])
        ]


@virtual
async def test_a_rebuild_with_missing_events_must_be_requested_explicitly() -> None:
    version = partial(counting, None, None, retention_s=20)
    app, readings = version()
    async with FaultyCluster(app) as cluster:
        for _ in range(2):
            await readings.publish(Reading("a", datetime.now(UTC)))
            await asyncio.sleep(60)
        await readings.publish(Reading("a", datetime.now(UTC)))
        cluster.app = version(version=2)[0]
        with pytest.raises(InvalidConfiguration, match="retention has deleted events"):
            await cluster.add()
        await asyncio.sleep(2)
        assert await app.declared(StrongMap)["counts"].get("a") == 3
        await deploy(cluster, asked := version(version=2, partial_rebuild=True)[0])
        await asyncio.sleep(10)
        assert await asked.declared(StrongMap)["counts"].get("a") == 1


@virtual
async def test_a_table_can_lose_a_key_and_keeps_nothing_of_it() -> None:
    app, met = App("prices"), list[tuple[str, str | None]]()
    orders = Topic(app, "orders", str, key=lambda _: "tea", partitions=1)
    prices: Topic[str | None] = Topic(app, "prices", str | None, key=lambda _: "tea", partitions=1)  # type: ignore[arg-type]
    join = Join(
        app,
        "priced",
        orders,
        prices,
        window=Latest(),
        then=lambda _txn, order, price: met.append((order, price)),
        unmatched=lambda _txn, order: met.append((order, None)),
    )
    async with FaultyCluster(app):
        for number, price in enumerate(("low", "high", None)):
            await prices.publish(price)
            await asyncio.sleep(100)
            await orders.publish(str(number))
            await asyncio.sleep(1)
        await until(lambda: met == [("0", "low"), ("1", "high"), ("2", None)])
        assert not [each async for each in join._tables.cells.scan()]


@virtual
async def test_more_overlap_than_a_commit_takes_is_refused() -> None:
    with pytest.raises(InvalidConfiguration, match="can be in up to 22 windows"):
        async with FaultyCluster(counting(None, Hopping(3600, every_s=1))[0]):
            pass


@pytest.mark.nightly
@virtual
async def test_many_windows_close_once_each_when_their_calls_begin_to_fill_the_commits() -> None:
    app = App("closing")
    items = Topic(app, "items", Item, key=lambda item: item.key, partitions=1)
    calls = app.map("calls", int)

    async def note(txn: Transaction, key: str, _count: int) -> None:
        for copy in range(20 if key >= "300" else 0):
            txn.put(calls, f"{key}/{copy}", await txn.get(calls, f"{key}/{copy}", 0) + 1)

    counts = app.map("counts", int)
    View(
        app,
        items,
        into=counts,
        fold=lambda n, _: n + 1,
        initial=0,
        window=Tumbling(6),
        at=Item.time,
        then=note,
    )
    async with FaultyCluster(app):
        await items.publish_many(Item(number, "", f"{number:03}", 0) for number in range(330))
        await asyncio.sleep(60)
        assert [each.value async for each in calls.scan()] == [1] * 30 * 20


async def errors(cluster: FaultyCluster, topic: Topic[Any]) -> list[str]:
    letters = DeadLetters(cluster.nodes[0].runtime, topic)
    return [dict(each.stored.record.headers)["error"] async for each in letters.open()]


def reading(sensor: str, off_s: float = 0) -> Reading:
    return Reading(sensor, datetime.now(UTC) + timedelta(seconds=off_s))


@pytest.mark.parametrize("before", [None, Tumbling(86400), Sliding(2, most=10)], ids=repr)
@virtual
async def test_a_rebuild_gets_through_more_events_than_a_buffer_holds(before: Any) -> None:
    (app, readings), (new, more) = counting(None, before), counting(None, Sliding(2, most=10), version=2)
    async with FaultyCluster(app) as cluster:
        for _ in range(30):
            await readings.publish(reading("a"))
            await asyncio.sleep(1)
        await deploy(cluster, new)
        await more.publish(reading("b"))
        await asyncio.sleep(100)
        assert (await new.declared(View)["counts"].status()).ready


@virtual
async def test_raising_the_retention_does_not_bring_events_back() -> None:
    version = partial(counting, None, Tumbling(5, keep_s=1000))
    app, readings = version(retention_s=10)
    async with FaultyCluster(app) as cluster:
        await readings.publish(reading("a"))
        await asyncio.sleep(40)
        with pytest.raises(InvalidConfiguration, match="retention has deleted events"):
            await deploy(cluster, version(retention_s=2000, version=2)[0])


@virtual
async def test_a_session_takes_a_burst_and_survives_a_fold_that_exits() -> None:
    app, closed = App("plant"), list[int]()
    topic = Topic(app, "numbers", int, key=lambda _: "one", partitions=1)
    View(
        app,
        topic,
        into=app.map("sums", int),
        fold=lambda total, number: total + 1 if number != 7 else sys.exit(),
        initial=0,
        window=SessionWindow(5),
        then=lambda _txn, _key, total: closed.append(total),
    )
    async with FaultyCluster(app) as cluster:
        await topic.publish_many(range(1200))
        await asyncio.sleep(60)
        assert (closed, len(await errors(cluster, topic))) == ([1199], 1)


@virtual
async def test_a_window_that_hangs_delays_the_others_only_by_seconds() -> None:
    closed = set[str]()

    async def report(_txn: Transaction, key: str, _count: int) -> None:
        if key.startswith("bad"):
            await asyncio.Event().wait()
        closed.add(key)

    app, readings = counting(report, Tumbling(30))
    async with FaultyCluster(app):
        for _ in range(10):
            await readings.publish_many(map(reading, ("bad", "good")))
            await asyncio.sleep(30)
        assert len(closed) >= 8


@virtual
async def test_an_event_from_the_future_does_not_make_a_delayed_feed_late() -> None:
    app, readings = counting(None, Tumbling(10))
    async with FaultyCluster(app) as cluster:
        for second in range(60):
            await readings.publish(reading("a", 1e7 if second == 5 else -60))
            await asyncio.sleep(1)
        assert await errors(cluster, readings) == []


@pytest.mark.nightly
@virtual
async def test_a_backlog_keeps_the_times_of_the_outbox_and_its_large_events() -> None:
    app, pairs = App("documents"), list[int]()
    left, right = (Topic(app, name, bytes, key=lambda _: "one", partitions=1) for name in ("left", "right"))
    Join(app, "pairs", left, right, window=Sliding(1), then=lambda _txn, a, b: pairs.append(a[0] - b[0]))
    async with FaultyCluster(app) as cluster, cluster.caller(store=cluster.store):
        await cluster.stop(0)
        for number in range(60):
            await left.publish(bytes([number]) * 20_000, id=str(number))
            await right.publish(bytes([number]) * 20_000)
            await asyncio.sleep(2)
        await cluster.add()
        await asyncio.sleep(60)
        assert (len(pairs) >= 60, {*pairs}, await errors(cluster, left)) == (True, {0}, [])


@pytest.mark.nightly
@virtual
async def test_the_watermark_of_an_old_node_waits_for_added_partitions() -> None:
    def version(partitions: int) -> tuple[App, Topic[Reading]]:
        return counting(None, Tumbling(1, late_s=1), partitions=partitions)

    app, readings = version(1)
    async with FaultyCluster(app) as cluster, cluster.caller(store=cluster.store):
        for turn in range(60):
            if turn in {0, 1, 30}:
                cluster.app = version(1 + turn // 30)[0]
                await cluster.add()
            await readings.publish_many(reading(f"sensor {number}") for number in range(8))
            await asyncio.sleep(0.5)
        await asyncio.sleep(30)
        assert sum([item.value async for item in app.declared(StrongMap)["counts"].scan()]) == 480


@virtual
async def test_an_event_that_leaves_the_result_as_it_is_prolongs_its_session() -> None:
    app = App("visits")
    visits = Topic(app, "visits", str, key=lambda name: name, partitions=1)
    seen, closed = app.map("seen", bool), app.map("closed", bool)
    View(
        app,
        visits,
        into=seen,
        fold=lambda _seen, _visit: True,
        initial=False,
        window=SessionWindow(30),
        then=lambda txn, key, value: txn.put(closed, key, value),
    )
    async with FaultyCluster(app):
        for _ in range(5):
            await visits.publish("ada")
            await asyncio.sleep(20)
        await asyncio.sleep(60)
        assert len([each async for each in closed.scan()]) == 1


@pytest.mark.parametrize("window", [None, Sliding(1000)], ids=repr)
@virtual
async def test_a_failing_inline_callback_holds_up_only_its_key(window: Any) -> None:
    down = [True]

    async def report(txn: Transaction, sensor: str, count: int) -> None:
        txn.put(reports, sensor, [*await txn.get(reports, sensor, []), count])
        if down and sensor == "bad":
            raise Unavailable("its server is down")

    app, readings = counting(report, window, partitions=1)
    reports = app.map("reports", list[int])
    async with FaultyCluster(app) as cluster:
        for turn in range(40):
            await readings.publish_many(map(reading, ("bad", "good")))
            await asyncio.sleep(1)
            if turn == 10:
                assert (await reports.get("good"), await reports.get("bad")) == ([*range(1, 12)], None)
                await cluster.replace()
            if turn == 20:
                down.clear()
        assert await reports.get("bad") == await reports.get("good") == [*range(1, 41)]
        assert not [each async for each in app.declared(View)["counts"]._tables.calls.scan()]


@pytest.mark.nightly
@pytest.mark.parametrize("sensors", [1, 150])
@virtual
async def test_a_partition_waits_when_too_many_callbacks_are_pending(sensors: int) -> None:
    down, count = [True], 1200 // sensors

    async def report(txn: Transaction, sensor: str, number: int) -> None:
        if down:
            raise Unavailable("their server is down")
        assert await txn.get(last, sensor, 0) == number - 1
        txn.put(last, sensor, number)

    app, readings = counting(report, None, partitions=1)
    last = app.map("last", int)
    async with FaultyCluster(app):
        await readings.publish_many(reading(str(number % sensors)) for number in range(1200))
        await asyncio.sleep(20)
        assert 0 < (await app.declared(View)["counts"].status()).lag < 1200
        down.clear()
        await asyncio.sleep(100)
        assert [each.value async for each in last.scan()] == [count] * sensors


@pytest.mark.nightly
@pytest.mark.parametrize(("before", "after"), [(500, 2), (30, 2), (2, 8)])
@virtual
async def test_a_join_with_another_window_takes_over_and_reports_each_lone_event_once(
    before: int, after: int
) -> None:
    def version(number: int, window: Sliding) -> App:
        app = App("shop")
        left, right = (Topic(app, name, int, key=lambda _: "one", partitions=1) for name in ("left", "right"))
        alone = app.map("alone", int)

        async def note(txn: Transaction, event: int) -> None:
            txn.put(alone, str(event), await txn.get(alone, str(event), 0) + 1)

        Join(app, "paid", left, right, window=window, then=print, unmatched=note, version=number)
        return app

    old, new = version(1, Sliding(before)), version(2, Sliding(after, most=20))
    async with FaultyCluster(old) as cluster:
        for number in range(70):
            await old.declared(Topic)["left"].publish(number)
            await asyncio.sleep(1)
        await deploy(cluster, new)
        await asyncio.sleep(120)
        assert (await new.declared(View)["paid"].status()).ready
        assert [each.value async for each in new.declared(StrongMap)["alone"].scan()] == [1] * 70


def matching(version: int, window: Sliding | Latest) -> App:
    """Return a join that notes all calls for each order."""
    app = App("shop")
    orders, payments = (Topic(app, name, int, key=str, partitions=1) for name in ("orders", "payments"))
    calls = app.map("calls", list[bool])

    async def note(txn: Transaction, order: int, payment: int | None = None) -> None:
        txn.put(calls, str(order), [*await txn.get(calls, str(order), []), payment is not None])

    Join(app, "paid", orders, payments, window=window, then=note, unmatched=note, version=version)
    return app


@pytest.mark.parametrize(("before", "after"), [(2, 8), (8, 2), (2.5, 8.9), (8.9, 2), (2, 1.5)])
@virtual
async def test_each_order_gets_one_call_when_the_window_of_its_join_changes(
    before: float, after: float
) -> None:
    old, new = matching(1, Sliding(before)), matching(2, Sliding(after))
    async with FaultyCluster(old) as cluster:
        for number in range(60):  # Each payment comes 4 s after its order.
            await old.declared(Topic)["orders"].publish(number)
            await old.declared(Topic)["payments"].publish(number - 16)
            await asyncio.sleep(0.25)
        await deploy(cluster, new)
        await asyncio.sleep(120)
        assert (await new.declared(View)["paid"].status()).ready
        assert [len(each.value) async for each in new.declared(StrongMap)["calls"].scan()] == [1] * 60


@pytest.mark.parametrize(("before", "after"), [(Sliding(5), Latest()), (Latest(), Sliding(5))], ids=repr)
@virtual
async def test_a_join_cannot_change_its_kind(before: Sliding | Latest, after: Sliding | Latest) -> None:
    old = matching(1, before)
    async with FaultyCluster(old) as cluster:
        await old.declared(Topic)["orders"].publish(1)
        await asyncio.sleep(1)
        with pytest.raises(InvalidConfiguration, match="cannot take over from a join with a"):
            await deploy(cluster, matching(2, after))
