"""What consumers do with bad input, when nodes come and go, and at their limits. All times are virtual."""

import asyncio
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from itertools import pairwise
from typing import Any

import pytest
from events.simulation.topics.numbers_topic import DAY_S, WrongClock, collect, declare, values
from stores import WrappedStore
from virtual import FaultyCluster, entries, until, virtual

from coterie import App, Retry, Transaction
from coterie._core.ports.context import current
from coterie._core.ports.log import Record
from coterie._core.ports.store import Page, Store
from coterie.errors import Fenced, InvalidArgument, InvalidConfiguration, Overloaded, Unavailable
from coterie.events import Event, Topic

pytestmark = pytest.mark.ci

TWICE = Retry(attempts=2)


def memory_used(cluster: FaultyCluster) -> float:
    """Return how full the memory for events is in the first node's consumers: 1 at its limit."""
    (ratios,) = (
        each for each in cluster.nodes[0]._metrics.collect() if each.name == "coterie_saturation_ratio"
    )
    return max(each.value for each in ratios.samples if each.labels[0] == "consumer")


@pytest.mark.parametrize("how", ["fails", "hangs"])
@virtual
async def test_a_stuck_key_with_thousands_of_events_stops_no_other(how: str) -> None:
    app, numbers, seen = declare(lambda number: "other" if number % 100 == 99 else "stuck")
    mended = asyncio.Event()

    @numbers.subscribe(group="g", dead_letter=False)
    async def handle(number: int) -> None:
        if number == 0 and not mended.is_set():
            assert how == "hangs"
            await mended.wait()
        seen.append(number)

    async with FaultyCluster(app) as cluster:
        await numbers.publish_many(range(10_000))
        await asyncio.sleep(10)
        assert seen == list(range(99, 10_000, 100))
        assert memory_used(cluster) < 0.001
        assert await handle.lag() == 9900
        await cluster.replace()
        mended.set()
        await until(lambda: len(seen) >= 10_000)
        assert seen[100:] == [number for number in range(10_000) if number % 100 != 99]


@virtual
async def test_a_handler_that_never_ends_is_cancelled_and_a_long_one_is_not() -> None:
    app, numbers, seen = declare()
    letters = collect(numbers.dead_letters)

    @numbers.subscribe(group="g", timeout_s=10, retry=TWICE)
    async def handle(number: int) -> None:
        seen.append(number)
        await asyncio.sleep(number)

    async with FaultyCluster(app, nodes=2):
        await numbers.publish_many([10**6, 9, 0])  # The lease is 1 s.
        await until(lambda: letters)
    assert seen == [10**6, 9, 0, 10**6]
    assert "did not end within 10 s" in letters[0].headers["error"]
    assert "await asyncio.sleep(number)" in letters[0].headers["trace"]


@virtual
async def test_a_handler_that_ignores_its_cancellation_cannot_keep_its_partition_or_commit() -> None:
    app, numbers, seen = declare()
    counts = app.map("counts", int)

    @numbers.subscribe(group="g")
    async def handle(number: int) -> None:
        seen.append(number)
        for _ in range(10 if len(seen) == 1 else 0):
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(2)
        await counts.update("all", lambda count: count + 1, default=0)

    async with FaultyCluster(app) as cluster:
        await numbers.publish(1)
        await until(lambda: seen)
        await cluster.add()
        await cluster.nodes[0].drain(2)
        await until(lambda: counts.get("all"), 1)
        await asyncio.sleep(25)
        assert await counts.get("all") == 1


@pytest.mark.parametrize("error", [Fenced("my own lock"), asyncio.CancelledError(), ValueError("\udc80")])
@virtual
async def test_any_error_of_a_handler_counts_as_an_attempt(error: BaseException) -> None:
    app, numbers, seen = declare()
    failed = Topic(app, "failed", int, partitions=2)
    letters = collect(failed)

    @numbers.subscribe(group="g", retry=TWICE, dead_letter=failed)
    async def handle(number: int, txn: Transaction) -> None:
        seen.append(number)
        raise error

    async with FaultyCluster(app):
        await numbers.publish(7)
        await until(lambda: letters)
    assert (seen, values(letters), letters[0].headers["attempts"]) == ([7, 7], [7], "2")


@virtual
async def test_an_event_that_cannot_be_decoded_is_kept_and_its_batch_is_handled() -> None:
    app, numbers, seen = declare(lambda _: "one")

    @numbers.subscribe_many(group="g")
    async def handle(batch: Sequence[int]) -> None:
        seen.extend(batch)

    async with FaultyCluster(app) as cluster:
        records = [Record(value, "one") for value in (b"\x01", b"\xc1", b"\x02")]  # In MessagePack.
        await cluster.log.append("post.numbers", 0, records)
        await asyncio.sleep(2)
        (letter,) = (await cluster.log.read("post.numbers-dead", 0, 0)).records
    assert (seen, letter.record.value, dict(letter.record.headers)["attempts"]) == ([1, 2], b"\xc1", "1")


@virtual
async def test_a_batch_has_many_events_of_one_key_and_waits_only_until_it_is_full() -> None:
    app, numbers, sizes = declare(lambda _: "one")

    @numbers.subscribe_many(group="g", most=10, within_s=5)
    async def handle(batch: Sequence[int]) -> None:
        sizes.append(len(batch))

    async with FaultyCluster(app):
        await numbers.publish_many(range(25))
        await until(lambda: sizes == [10, 10], 1)
        await until(lambda: sizes == [10, 10, 5])


@virtual
async def test_retention_overtakes_a_running_consumer(caplog: pytest.LogCaptureFixture) -> None:
    app, numbers, seen = declare(retention_s=5, wait_for_groups=False)
    go = asyncio.Event()

    @numbers.subscribe(group="g")
    async def handle(number: int) -> None:
        await go.wait()
        seen.append(number)

    async with FaultyCluster(app):
        await numbers.publish_many(range(3000))
        await asyncio.sleep(15)
        go.set()
        await numbers.publish(-1)
        await until(lambda: -1 in seen)
    assert f"retention deleted up to {3001 - len(seen)} events of partition 0" in caplog.text


@virtual
async def test_a_new_group_starts_at_an_offset_and_latest_is_decided_once() -> None:
    app, numbers, _ = declare()
    async with FaultyCluster(app) as cluster:
        await numbers.publish_many(range(5))
        cluster.app, newer, _ = declare()
        groups = [collect(newer, f"g{n}", start=start) for n, start in enumerate((3, {0: 4}, "latest", 99))]
        await cluster.add()  # Two versions run side by side, and only one has these groups.
        await asyncio.sleep(3)
        await cluster.kill(1)
        await numbers.publish(5)
        await cluster.add()
        await until(lambda: list(map(values, groups)) == [[3, 4, 5], [4, 5], [5], [5]])


@pytest.mark.parametrize("drain_s", [None, 6])
@virtual
async def test_a_shutdown_redelivers_nothing_that_was_done(drain_s: float | None) -> None:
    app, numbers, seen = declare()

    @numbers.subscribe(group="g")
    async def handle(number: int) -> None:
        await asyncio.sleep(number / 10 if current().node == "post-1" else 0)
        seen.append((number, current().node))

    async with FaultyCluster(app) as cluster:
        await asyncio.sleep(2)
        await cluster.add()
        await numbers.publish_many([1000, *range(40)])
        await asyncio.sleep(0.55)
        if drain_s:
            await cluster.nodes[0].drain(drain_s)
        await cluster.nodes[0].close()
        await asyncio.sleep(3)
    assert sorted(number for number, _ in seen) == [*range(40), 1000]
    assert sum(node == "post-1" for _, node in seen) == (40 if drain_s else 6)


@pytest.mark.nightly
@virtual
async def test_a_rebalance_of_sixteen_stops_only_the_partitions_that_move() -> None:
    app, numbers, _ = declare(None, partitions=32)
    handled: dict[int, list[tuple[float, str, int]]] = {partition: [] for partition in range(32)}

    @numbers.subscribe_events(group="g", concurrency=1)
    async def handle(event: Event[int]) -> None:
        await asyncio.sleep(0.1)
        handled[event.partition].append((asyncio.get_running_loop().time(), current().node, event.offset))

    async with FaultyCluster(app, nodes=15) as cluster:
        await asyncio.sleep(2)
        await numbers.publish_many(range(32 * 25))
        await asyncio.sleep(0.5)
        await cluster.add()
        await asyncio.sleep(2.5)
    assert set(Counter(each[-1][1] for each in handled.values()).values()) == {2}
    assert sum(each[0][1] != each[-1][1] for each in handled.values()) == 2
    for each in handled.values():
        assert [offset for *_, offset in each] == list(range(25))
        assert all(after[0] - before[0] < 0.101 for before, after in pairwise(each) if before[1] == after[1])


@pytest.mark.parametrize(("keys", "partitions", "commits"), [(1, 1, 10), (1000, 1, 70), (1, 4, 60)])
@virtual
async def test_publishers_share_appends_and_handlers_share_commits(
    keys: int, partitions: int, commits: int
) -> None:
    app, numbers, _ = declare(
        lambda number: str(number % keys) if partitions == 1 else "", partitions=partitions
    )
    counts = app.map("counts", int)

    @numbers.subscribe(group="g")
    async def handle(number: int, txn: Transaction) -> None:
        txn.put(counts, str(number % keys), await txn.get(counts, str(number % keys), 0) + 1)

    async with FaultyCluster(app) as cluster:
        await asyncio.sleep(1)
        at_rest = len(await entries(cluster.store, app))
        await asyncio.gather(*map(numbers.publish, range(2000)))
        await asyncio.sleep(5)
        assert sum([item.value async for item in counts.scan()]) == 2000
        assert cluster.writes.count("append post.numbers") <= 4
        assert sum("counts" in write for write in cluster.writes) <= commits
        assert len(await entries(cluster.store, app)) <= at_rest + keys, "nothing is kept for each commit"


@virtual
async def test_slow_handlers_use_their_concurrency_between_shared_commits() -> None:
    app, numbers, seen = declare()

    @numbers.subscribe(group="g", concurrency=50)
    async def handle(number: int, txn: Transaction) -> None:
        await asyncio.sleep(0.01 + number % 21 / 1000)  # 20 ms on average; a commit takes 2 ms.
        seen.append(number)

    async with FaultyCluster(app):
        await asyncio.sleep(1)
        await numbers.publish_many(range(1500))
        await asyncio.sleep(0.5)
        assert 1050 < len(seen) <= 1250


@virtual
async def test_a_handler_that_scans_sees_earlier_events_and_stale_reads_cost_no_attempt() -> None:
    app, numbers, _ = declare(lambda _: "one")
    rows = app.map("rows", int)

    @numbers.subscribe(group="g", retry=Retry(attempts=1))
    async def handle(number: int, txn: Transaction) -> None:
        assert await txn.get(rows, "limit", 4) >= number
        txn.put(rows, f"row/{number}", len(await txn.scan(rows, "row/", limit=9)) if number == 2 else number)

    async with FaultyCluster(app):
        await numbers.publish_many(range(5))
        await until(lambda: rows.get("row/4"))
        await rows.put("limit", 5)
        await numbers.publish(5)
        await until(lambda: rows.get("row/5"))
        assert [item.value async for item in rows.scan("row/")] == list(range(6))


@virtual
async def test_consumer_memory_is_bounded_in_bytes() -> None:
    app = App("post")
    blobs, blob = Topic(app, "blobs", bytes, partitions=1), bytes(500_000)

    @blobs.subscribe(group="g", ordered=False)
    async def handle(_blob: bytes) -> None:
        raise Unavailable("not now")

    async with FaultyCluster(app) as cluster:
        results = await asyncio.gather(*(blobs.publish(blob) for _ in range(80)), return_exceptions=True)
        assert {type(each) for each in results} == {type(None), Overloaded}
        await asyncio.sleep(2)
        assert 1 <= memory_used(cluster) < 2


@virtual
async def test_a_full_outbox_refuses_events_until_the_log_is_back(monkeypatch: pytest.MonkeyPatch) -> None:
    app, numbers, accepted = declare(lambda _: "one")
    events = collect(numbers)

    @app.transactional
    async def publish(txn: Transaction) -> list[int]:
        more = list(range(len(accepted), len(accepted) + 50))
        for number in more:
            txn.add(numbers.event(number))
        return more

    async with FaultyCluster(app) as cluster:
        cluster.once("append", ("slow", 10))
        monkeypatch.setattr("coterie.events.publishing.outbox._MAX_EVENTS", 1200)  # More than a scan's page.
        with pytest.raises(Overloaded, match="outbox"):  # noqa: PT012
            while len(accepted) < 1500:
                accepted += await publish()
        await asyncio.sleep(15)
        accepted += await publish()
        await until(lambda: values(events) == accepted)


@virtual
async def test_parked_events_that_were_handled_stay_so_when_two_owners_die() -> None:
    app, numbers, _ = declare(lambda _: "one")
    counts, mended = app.map("counts", int), asyncio.Event()

    @numbers.subscribe(group="g")
    async def handle(number: int, txn: Transaction) -> None:
        await mended.wait()
        txn.put(counts, "all", await txn.get(counts, "all", 0) + 1)

    async with FaultyCluster(app) as cluster:
        await numbers.publish_many(range(2100))
        await asyncio.sleep(5)
        # The first owner handles them, and can commit nothing else.
        cluster.fault = lambda write: None if "counts" in write else ("slow", 100)
        mended.set()
        await asyncio.sleep(5)
        cluster.fault = lambda _: None
        read = cluster.log.read  # The second may look at single events, but does not get to read them all.
        cluster.log.read = lambda *at, limit: read(*at, limit=1) if limit == 1 else asyncio.Event().wait()
        await cluster.replace()
        await asyncio.sleep(5)
        del cluster.log.read
        await cluster.replace()
        await asyncio.sleep(5)
        assert (await counts.get("all"), await handle.lag()) == (2100, 0)


async def publish_between_two_pages() -> None:
    """While the node reads a backlog of the outbox, callers with wrong clocks add an event each."""
    app, numbers, _ = declare(lambda _: "one")
    events = collect(numbers)

    @app.transactional
    async def publish(txn: Transaction, first: int, count: int) -> None:
        for number in range(first, first + count):
            txn.add(numbers.event(number))

    async def publish_with_wrong_clocks() -> None:
        for number, ahead_s in ((2000, -DAY_S), (2001, DAY_S)):
            async with cluster.caller(store=cluster.store, clock=WrongClock(ahead_s)):
                await publish(number, 1)

    class Interrupted(WrappedStore):
        async def scan(self, prefix: str, **options: Any) -> Page:
            page = await self.inner.scan(prefix, **options)
            if page.more and len(page.entries) > 500 and pending:
                await pending.pop()()
            return page

    class InterruptedCluster(FaultyCluster):
        def _store_of(self, name: str, store: Store) -> Any:
            return Interrupted(super()._store_of(name, store))

    pending = [publish_with_wrong_clocks]
    async with InterruptedCluster(app) as cluster:
        await asyncio.sleep(1)
        cluster.once("append", ("slow", 10))
        async with cluster.caller(store=cluster.store):
            for first in range(0, 2000, 50):
                await publish(first, 50)
        await until(lambda: len(events) >= 2000)
        if pending:
            await publish_with_wrong_clocks()
        await until(lambda: len(events) == 2002)
    assert values(events) == list(range(2002))


@virtual
async def test_events_keep_their_order_if_they_are_committed_between_two_pages_of_a_scan() -> None:
    await publish_between_two_pages()


@virtual
async def test_a_bad_key_fails_only_its_own_publisher() -> None:
    app, numbers, _ = declare(chr)
    async with FaultyCluster(app):
        results = await asyncio.gather(*map(numbers.publish, (65, 0, 0xDC80)), return_exceptions=True)
    assert [type(each) for each in results] == [type(None), InvalidArgument, InvalidArgument]


@virtual
async def test_idle_partitions_cost_nothing() -> None:
    app, numbers, _ = declare(partitions=64)
    collect(numbers)
    async with FaultyCluster(app) as cluster:
        await asyncio.sleep(3)
        cluster.calls.clear()
        cluster.writes.clear()
        await asyncio.sleep(30)
        assert not cluster.writes
        assert cluster.calls["scan"] <= 12


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"start": -1}, "an offset"),
        ({"start": "first"}, "earliest"),
        ({"start": {1: 0}}, "between 0 and 0"),
        ({"timeout_s": 0}, "timeout_s"),
        ({"dead_letter": "failed"}, "cannot go to"),
        ({"dead_letter": Topic(App("post"), "words", str)}, "cannot go to"),
    ],
)
def test_options_that_make_no_sense_are_refused(options: dict[str, Any], message: str) -> None:
    with pytest.raises(InvalidConfiguration, match=message):
        collect(declare()[1], **options)
