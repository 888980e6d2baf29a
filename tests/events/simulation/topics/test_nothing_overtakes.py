"""No event is skipped or overtaken: on whichever way it comes, and while its topic grows or is replaced."""

import asyncio
import random
from collections import defaultdict
from collections.abc import Sequence
from contextlib import aclosing
from functools import partial
from typing import Any

import pytest
from numbers_topic import collect, declare, values
from payload_codecs import Encrypting
from virtual import FaultyCluster, deploy, simulate, until, virtual

from coterie import App, Retry, StrongMap, Transaction
from coterie._core.ports.log import Record
from coterie._core.ports.store import Commit, Put
from coterie._ops.doctor.doctor import doctor
from coterie.errors import InvalidArgument, KeyReused, Unavailable
from coterie.events import Event, Topic, View
from coterie.events.storage.dead_letters import DeadLetters
from coterie.events.storage.keys import TopicKeys

pytestmark = pytest.mark.ci

KEYS = 12
WAYS = ("plain", "many", "id", "transaction")


def key_of(number: int) -> str:
    return f"key {number % KEYS}"


async def publish(app: App, topic: Topic[int], number: int, way: str) -> None:
    @app.transactional
    async def commit(txn: Transaction) -> None:
        txn.add(topic.event(number))

    if way in {"plain", "id"}:
        await topic.publish(number, id=str(number) * (way == "id"))
    else:
        await (commit() if way == "transaction" else topic.publish_many([number]))


def assert_in_order(numbers: Sequence[int], count: int) -> None:
    by_key = defaultdict(list)
    for number in numbers:
        by_key[number % KEYS].append(number)
    assert by_key == {key: [*range(key, count, KEYS)] for key in range(KEYS)}


async def mix_the_ways(*, nodes_run: bool) -> None:
    """Each event comes from another process than the one before, which keeps its copy of the layout."""
    app, numbers, _ = declare(key_of, partitions=2)
    events = collect(numbers)
    async with FaultyCluster(app) as cluster:
        ports, callers = cluster.nodes[0].runtime.ports, []
        await asyncio.sleep(1)
        if not nodes_run:
            cluster.fault = lambda write: ("slow", 60) if "relay/" in write else None

        async def caller(queue: asyncio.Queue[int]) -> None:
            async with cluster.caller(store=ports.store):
                while True:
                    number = await queue.get()
                    await publish(app, numbers, number, random.choice(WAYS) if number > KEYS else "plain")
                    queue.task_done()

        queues = [asyncio.Queue[int]() for _ in range(5)]
        callers = [asyncio.create_task(caller(queue)) for queue in queues]
        for number in range(120):
            queues[number % 5].put_nowait(number)
            await queues[number % 5].join()
        cluster.fault = lambda _: None
        await until(lambda: len(events) == 120, 200)
        for each in callers:
            each.cancel()
    assert_in_order(values(events), 120)


@pytest.mark.nightly
@pytest.mark.parametrize("nodes_run", [False, True])
def test_a_publish_that_has_returned_comes_before_a_later_one(nodes_run: bool) -> None:
    for seed in range(3):
        simulate(partial(mix_the_ways, nodes_run=nodes_run), seed)


def growing(partitions: int, handled: list[Event[int]]) -> tuple[App, Topic[int]]:
    """Return a version of a program that is slower than its publishers, and that counts in a view."""
    app, numbers, _ = declare(key_of, partitions=partitions)
    seen = app.map("seen", list[int])
    View(app, numbers, into=app.map("lists", list[int]), fold=lambda old, new: [*old, new], initial=[])

    @numbers.subscribe_events(group="slow", concurrency=1)
    async def note(event: Event[int], txn: Transaction) -> None:
        await asyncio.sleep(0.3)
        handled.append(event)
        txn.put(seen, event.key, [*await txn.get(seen, event.key, []), event.value])

    return app, numbers


async def grow(sizes: Sequence[int]) -> None:
    """A caller of the first version publishes throughout, and nodes die."""
    handled, read = list[Event[int]](), list[int]()
    (app, numbers), count = growing(sizes[0], handled), 50 * len(sizes) + 100

    async def follow(found: list[int]) -> None:
        async with aclosing(numbers.read(start="earliest")) as events:
            while len(found) < count:
                found.append((await anext(events)).value)

    async def upgrade() -> None:
        for size in sizes[1:]:
            await asyncio.sleep(5)
            cluster.app = growing(size, handled)[0]
            await cluster.add()
            await asyncio.sleep(random.uniform(0, 4))
            await cluster.kill(0)

    async def everything(name: str) -> list[int]:
        return [number async for item in app.declared(StrongMap)[name].scan() for number in item.value]

    async def is_done() -> bool:
        return len(await everything("seen")) >= count

    async with FaultyCluster(app) as cluster, cluster.caller(store=cluster.store):
        others = asyncio.gather(upgrade(), follow(read))
        for number in range(count):
            await publish(app, numbers, number, random.choice(WAYS))
            await asyncio.sleep(0.1)
        await asyncio.wait_for(others, 100)
        await until(is_done, 300)
        await follow(later := [])
        for found in (await everything("seen"), await everything("lists"), read, later):
            assert_in_order(found, count)
    assert max(each.partition for each in handled) >= sizes[0]


@pytest.mark.nightly
@pytest.mark.parametrize("sizes", [(1, 2), (2, 3, 7), (1, 8, 2)], ids=str)
def test_the_partitions_can_grow_while_events_are_published(sizes: tuple[int, ...]) -> None:
    for seed in range(2):
        simulate(partial(grow, sizes), seed)


@virtual
async def test_a_group_that_began_at_the_latest_gets_all_of_an_added_partition() -> None:
    (app, numbers, _), (wider, more, _) = declare(), declare(partitions=4)
    collect(numbers, start="latest")
    events = collect(more, start="latest")
    async with FaultyCluster(app) as cluster:
        await deploy(cluster, wider)
        await more.publish_many(range(40))
        await until(lambda: sorted(values(events)) == [*range(40)])


async def restore(cluster: FaultyCluster, topic: Topic[int], kept: int, new: range) -> None:
    """Let the engine lose all but its first events and get others, without an error that would tell."""
    del cluster.log._partition("post.numbers", 0).records[kept:]
    await cluster.log.append("post.numbers", 0, [Record(topic._codec.encode(each)) for each in new])


async def replace_the_stream(*, running: bool, kept: int, new: int = 20) -> None:
    app, numbers, _ = declare(None)
    events = collect(numbers)
    async with FaultyCluster(app) as cluster:
        await numbers.publish_many(range(10))
        await asyncio.sleep(12)
        if not running:
            await cluster.stop(0)
        await restore(cluster, numbers, kept, range(10, 10 + new))
        if not running:
            await cluster.add()
        await asyncio.sleep(30)
    assert sorted(values(events)) == [*range(10 + new)]
    assert len({each.id for each in events}) == 10 + new


@pytest.mark.parametrize("running", [False, True])
@pytest.mark.parametrize("kept", [0, 4], ids=["recreated", "restored"])
def test_a_group_notices_that_its_stream_was_replaced_by_a_longer_one(running: bool, kept: int) -> None:
    simulate(partial(replace_the_stream, running=running, kept=kept))


def test_a_group_gets_the_new_events_of_a_restored_stream_that_is_still_shorter() -> None:
    simulate(partial(replace_the_stream, running=False, kept=4, new=3))


@virtual
async def test_a_running_group_handles_events_again_if_a_failover_has_lost_its_position() -> None:
    """The handlers' effects were lost with that position, so the node must not trust its memory."""
    app, numbers, _ = declare(None)
    events = collect(numbers)
    async with FaultyCluster(app) as cluster:
        await numbers.publish_many(range(3))
        await asyncio.sleep(12)
        replicated = (await cluster.store.scan(TopicKeys(app.name).cursors)).entries
        await numbers.publish_many(range(3, 6))
        await asyncio.sleep(12)
        await cluster.store.commit(Commit(tuple(Put(entry.key, entry.value) for entry in replicated)))
        await numbers.publish(6)
        await asyncio.sleep(30)
    assert sorted(each for each in values(events) if each < 6) == [0, 1, 2, 3, 3, 4, 4, 5, 5]
    assert 6 in values(events)


@virtual
async def test_a_new_event_does_not_inherit_the_journal_of_one_that_a_failover_has_lost() -> None:
    app, numbers, _ = declare(None)
    seen = app.map("seen", int)

    @numbers.subscribe(group="slow")
    async def note(number: int) -> None:
        await seen.put("last", number)
        if number == 3:
            await asyncio.sleep(3600)

    async with FaultyCluster(app) as cluster:
        await numbers.publish_many(range(3))
        await asyncio.sleep(12)
        replicated = (await cluster.store.scan(TopicKeys(app.name).cursors)).entries
        await numbers.publish(3)
        await asyncio.sleep(1)
        await cluster.kill(0)
        await cluster.store.commit(Commit(tuple(Put(entry.key, entry.value) for entry in replicated)))
        del cluster.log._partition("post.numbers", 0).records[3:]
        await cluster.add()
        await asyncio.sleep(12)
        await numbers.publish(4)
        await asyncio.sleep(12)
        assert await seen.get("last") == 4


async def read_through_a_replacement(*, kept: int, new: int, start: Any, read: int) -> None:
    app, numbers, found = declare(None)

    async def follow() -> None:
        async for event in numbers.read(start=start):
            found.append(event.value)
            if len(found) == read:
                await asyncio.sleep(3)

    async with FaultyCluster(app) as cluster:
        await numbers.publish_many(range(500))
        reader = asyncio.create_task(follow())
        await asyncio.sleep(2)
        await restore(cluster, numbers, kept, range(500, 500 + new))
        await asyncio.sleep(30)
        reader.cancel()
    old = [each for each in found if each < 500]
    assert found == [*range(len(old)), *range(500, 500 + new)]
    assert start == "latest" or len(old) >= kept


@pytest.mark.parametrize("kept", [0, 100], ids=["recreated", "restored"])
@pytest.mark.parametrize("new", [150, 600], ids=["shorter", "longer"])
@pytest.mark.parametrize(
    ("start", "read"), [("earliest", 0), ("earliest", 7), ("latest", 0)], ids=["waiting", "behind", "latest"]
)
def test_a_reader_gets_each_new_event_of_a_replaced_stream_once(
    kept: int, new: int, start: str, read: int, caplog: pytest.LogCaptureFixture
) -> None:
    scenario = partial(read_through_a_replacement, kept=kept, new=new, start=start, read=read)
    simulate(scenario)
    assert caplog.text.count("no longer has this offset") == 1


@virtual
async def test_an_event_that_the_log_refuses_becomes_a_dead_letter_and_can_be_replayed() -> None:
    app, numbers, refused = declare()
    events = collect(numbers)
    refused.append(3)

    @app.transactional
    async def publish_all(txn: Transaction) -> None:
        for number in range(6):
            txn.add(numbers.event(number))

    async with FaultyCluster(app) as cluster:
        append = cluster.log.append

        async def choosy(topic: str, partition: int, records: Sequence[Record]) -> Any:
            if topic == "post.numbers" and any(int(each.key) in refused for each in records):
                raise InvalidArgument("the owner's rules forbid this")
            return await append(topic, partition, records)

        cluster.log.append = choosy
        await publish_all()
        await asyncio.sleep(10)
        assert values(events) == [0, 1, 2, 4, 5]
        refused.clear()
        letters = DeadLetters(cluster.nodes[0].runtime, numbers)
        assert [await letters.replay(each) async for each in letters.open()] == [True]
        await until(lambda: values(events) == [0, 1, 2, 4, 5, 3])


@virtual
async def test_retention_keeps_a_dead_letter_until_it_is_resolved() -> None:
    app, numbers, _ = declare(retention_s=5)

    @numbers.subscribe(group="g", retry=Retry(attempts=1))
    async def fail(_number: int) -> None:
        raise KeyError

    async with FaultyCluster(app) as cluster:
        await numbers.publish(1)
        await asyncio.sleep(100)
        letters = DeadLetters(cluster.nodes[0].runtime, numbers)
        assert [await letters.drop(each) async for each in letters.open()] == [True]
        await asyncio.sleep(20)
        assert not (await cluster.log.read("post.numbers-dead", 0, 0)).records


@pytest.mark.parametrize("waits", [False, True])
@virtual
async def test_retention_waits_for_a_group_or_says_that_it_does_not(
    waits: bool, caplog: pytest.LogCaptureFixture
) -> None:
    app, numbers, _ = declare(lambda _: "one", retention_s=5, **({} if waits else {"wait_for_groups": False}))
    mended = asyncio.Event()

    @numbers.subscribe(group="g")
    async def hang(_number: int) -> None:
        await mended.wait()

    async with FaultyCluster(app) as cluster:
        await numbers.publish_many(range(3))
        await asyncio.sleep(30)
        assert len((await cluster.log.read("post.numbers", 0, 0)).records) == 3 * waits
        assert ("g/numbers has not handled about 3 events" in caplog.text) is not waits
        mended.set()
        await asyncio.sleep(30)
        assert not (await cluster.log.read("post.numbers", 0, 0)).records


@virtual
async def test_a_key_that_is_stuck_in_the_parent_holds_up_no_other_of_an_added_partition() -> None:
    handled, down = list[int](), [True]

    def version(partitions: int) -> tuple[App, Topic[int]]:
        app, numbers, _ = declare(key_of, partitions=partitions)

        @numbers.subscribe(group="g")
        async def handle(number: int) -> None:
            if number < KEYS // 2 and down:
                raise Unavailable("their server is down")
            handled.append(number)

        return app, numbers

    (app, numbers), (wider, more) = version(1), version(4)
    async with FaultyCluster(app) as cluster:
        await numbers.publish_many(range(KEYS))
        await deploy(cluster, wider)
        await more.publish_many(range(KEYS, 2 * KEYS))
        await asyncio.sleep(20)
        await cluster.replace()
        await asyncio.sleep(20)
        assert sorted(handled) == [number for number in range(2 * KEYS) if number % KEYS >= KEYS // 2]
        down.clear()
        await asyncio.sleep(20)
    assert_in_order(handled, 2 * KEYS)


@virtual
async def test_only_keys_with_events_in_the_outbox_are_routed_through_the_outbox() -> None:
    app, numbers, _ = declare(key_of)
    async with FaultyCluster(app) as cluster, cluster.caller(store=cluster.store):
        await cluster.stop(0)
        await numbers.publish(0, id="first")
        await numbers.publish_many(range(1, 2 * KEYS))
        assert len((await cluster.log.read("post.numbers", 0, 0)).records) == 2 * KEYS - 2


@pytest.mark.parametrize("ordered", [True, False])
@virtual
async def test_one_partition_keeps_the_order_of_events_without_a_key(ordered: bool) -> None:
    app, numbers, seen = declare(None)

    @numbers.subscribe(group="g", **({} if ordered else {"ordered": False}))
    async def note(number: int) -> None:
        await asyncio.sleep(1 / (1 + number))
        seen.append(number)

    async with FaultyCluster(app):
        for number in range(20):
            await publish(app, numbers, number, WAYS[number % 3])
        await until(lambda: len(seen) == 20)
    assert (seen == [*range(20)]) is ordered


@virtual
async def test_a_stuck_event_without_a_key_holds_up_only_the_others_without_one() -> None:
    app, numbers, seen = declare(lambda number: "last" if number < 0 else "")
    mended = asyncio.Event()

    @numbers.subscribe(group="g")
    async def note(number: int) -> None:
        if number == 0 and not mended.is_set():
            raise Unavailable("not yet")
        seen.append(number)

    async with FaultyCluster(app):
        await numbers.publish_many([*range(2500), -1])
        await until(lambda: seen == [-1])
        mended.set()
        await until(lambda: seen == [-1, *range(2500)])


@virtual
async def test_the_doctor_names_the_group_that_holds_retention_back() -> None:
    app, numbers, _ = declare(retention_s=30)

    @numbers.subscribe(group="mail")
    async def send(_number: int) -> None:
        raise Unavailable("the mail server is down")

    async with FaultyCluster(app) as cluster:
        await numbers.publish(1)
        await asyncio.sleep(70)
        report = await doctor(cluster.nodes[0].runtime)
    [held] = [each for each in report.findings if each.area == "topics"]
    assert (held.check, held.subjects) == ("retention_held", ("numbers", "mail"))


@virtual
async def test_a_known_id_with_another_event_is_refused() -> None:
    app, numbers, _ = declare()
    events = collect(numbers)
    async with FaultyCluster(app) as cluster:
        await numbers.publish(1, id="a", headers={"try": "1"})
        await numbers.publish(1, id="a", headers={"try": "2"})
        for number, key in ((2, "1"), (1, "other")):
            with pytest.raises(KeyReused, match="the id 'a'"):
                await numbers.publish(number, id="a", key=key)
        without_digest = Put(TopicKeys(app.name).id("numbers", "older"), b"")
        await cluster.nodes[0].runtime.ports.store.commit(Commit((without_digest,)))
        await numbers.publish(3, id="older")
        await asyncio.sleep(5)
    assert values(events) == [1]


@virtual
async def test_a_duplicate_is_recognized_although_its_bytes_differ() -> None:
    app = App("shop", payload_codec=Encrypting())
    carts = Topic(app, "carts", dict[str, set[int]])
    async with FaultyCluster(app) as cluster:
        await carts.publish({"tea": {0, 8}, "jam": set()}, id="a")
        await carts.publish({"jam": set(), "tea": {8, 0}}, id="a")
        assert len(await cluster.published(carts)) == 1
