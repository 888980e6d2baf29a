"""A group gets the events that it has skipped once a release lists their type, and no others again."""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import make_dataclass
from random import Random
from typing import Any, Union

import pytest
from seeds import nightly
from virtual import Fault, FaultyCluster, deploy, entries, increment, until, virtual

from coterie import App, Retry, Transaction
from coterie.events import CloudEvents, Event, Topic, View
from coterie.events.consuming import progress
from coterie.events.ops.admin import dead_letters, replay_dead_letters
from coterie.events.ops.rewinding import plan_rewind, rewind
from coterie.testing import Cluster

KAFKA = "kafka://broker.invalid/orders"
RABBITMQ = "amqp://broker.invalid/orders"
TYPES = {name: make_dataclass(name.title(), [("number", int)]) for name in ("placed", "shipped", "paid")}


class Release:
    """A version of a program whose topic lists some of the `TYPES`."""

    def __init__(self, *names: str, at: str = KAFKA, **options: Any) -> None:
        self.app = App("shop")
        types = {name: TYPES[name] for name in names}
        union = Union[*types.values()]
        format_ = CloudEvents("/shop", types)
        self.orders = Topic(self.app, "orders", union, at=at, partitions=1, format=format_, **options)
        self.counts = self.app.map("counts", int)

    def calling(self, handle: Callable[[Event[Any]], Awaitable[None]], **options: Any) -> Release:
        self.subscription = self.orders.subscribe_events(group="billing", **options)(handle)
        return self

    def noting(self, handled: list[int]) -> Release:
        async def note(event: Event[Any]) -> None:
            handled.append(event.value.number)

        return self.calling(note)

    def counting(self) -> Release:
        @self.orders.subscribe(group="billing")
        async def count(event: Any, txn: Transaction) -> None:
            key = str(event.number)
            txn.put(self.counts, key, await txn.get(self.counts, key, 0) + 1)

        return self

    async def feed(self, cluster: Cluster, *names: str, first: int = 0, key: str | None = "a") -> None:
        """Add an event of each of these types as another program, with numbers that count from `first`."""
        for number, name in enumerate(names, first):
            body = f'{{"specversion": "1.0", "type": "{name}", "data": {{"number": {number}}}}}'
            await cluster.feed(self.orders, body.encode(), key=key)

    async def run(self, cluster: Cluster, *names: str, first: int = 0) -> None:
        """Replace the cluster's program, and handle what is there and the events of these types."""
        await deploy(cluster, self.app)
        await self.feed(cluster, *names, first=first)
        await cluster.run_until_idle(300)


@pytest.mark.parametrize("at", [KAFKA, RABBITMQ])
@virtual
async def test_a_release_that_lists_a_type_gets_only_its_skipped_events_and_gets_them_first(at: str) -> None:
    handled: list[int] = []
    async with Cluster(App("shop"), nodes=1) as cluster:
        await Release("placed", at=at).noting(handled).run(cluster, "placed", "shipped", "paid", "placed")
        assert handled == [0, 3]
        await Release("placed", "shipped", at=at).noting(handled).run(cluster, "shipped", "paid", first=4)
        assert handled == [0, 3, 1, 4]
        await Release("placed", at=at).noting(handled).run(cluster, "shipped", "placed", first=6)
        assert handled == [0, 3, 1, 4, 7]
        for _ in range(2):
            await Release(*TYPES, at=at).noting(handled).run(cluster)
            assert handled == [0, 3, 1, 4, 7, 2, 5, 6]


@virtual
async def test_an_event_that_a_newer_release_has_published_waits_for_that_release() -> None:
    seen: list[Event[Any]] = []

    async def note(event: Event[Any]) -> None:
        seen.append(event)

    publisher = Release("placed", "shipped")
    async with Cluster(publisher.app, nodes=1) as cluster:
        await publisher.orders.publish(TYPES["placed"](0))
        await publisher.orders.publish(TYPES["shipped"](1), key="a", id="parcel", headers={"by": "van"})
        await cluster.run_until_idle()
        await Release("placed").calling(note).run(cluster)
        await Release("placed", "shipped").calling(note).run(cluster)
        await deploy(cluster, publisher.app)
        async for event in publisher.orders.read(start="earliest"):
            if event.offset == seen[-1].offset:
                break
    assert [each.value.number for each in seen] == [0, 1]
    assert seen[-1] == event


@virtual
async def test_skipping_costs_no_write_for_each_event_and_no_room_for_each_type_or_release() -> None:
    handled: list[int] = []
    old = Release("placed").noting(handled)
    async with FaultyCluster(Release("placed").app) as cluster:
        feeder = Release("placed")
        await feeder.run(cluster, *(f"order.{number}" for number in range(400)), "x" * 5000, "shipped")
        cluster.writes.clear()
        await old.run(cluster)
        assert len([write for write in cluster.writes if "/billing/" in write]) < 20
        for turn in range(4):
            await Release("placed", "shipped").noting(handled).run(cluster, "other", first=1000)
            await old.run(cluster, "shipped", "other", first=500 + turn)
        [skips] = [each for each in await entries(cluster.store, old.app) if "/skipped/" in each.key]
        assert len(skips.value) < 2000
    assert handled == [401, 500, 501, 502]


@virtual
async def test_a_view_counts_each_skipped_event_once() -> None:
    async with Cluster(App("shop"), nodes=1) as cluster:
        for release, count in ((Release("placed"), 2), (Release(*TYPES), 8)):
            View(release.app, release.orders, into=release.counts, fold=lambda total, _: total + 1, initial=0)
            await release.run(cluster, "placed", "shipped", "paid", "placed")
            assert await release.counts.get("a") == count


@virtual
async def test_a_rewound_group_gets_a_skipped_event_once() -> None:
    handled: list[int] = []
    old = Release("placed").noting(handled)
    async with FaultyCluster(old.app) as cluster:
        await old.run(cluster, "shipped", "placed", "shipped", "placed")
        async with cluster.caller() as caller:
            await cluster.stop(0)
            await rewind(caller.runtime, old.subscription, await plan_rewind(old.subscription, 0, 2))
        await Release("placed", "shipped").noting(handled).run(cluster)
    assert handled == [1, 3, 0, 2, 3]


@pytest.mark.parametrize("at", [KAFKA, RABBITMQ])
@virtual
async def test_a_skipped_event_can_fail_and_be_replayed_without_repeating_its_effects(at: str) -> None:
    new = Release("placed", "shipped", at=at)
    seen: list[Event[Any]] = []

    async def ship(event: Event[Any]) -> None:
        seen.append(event)
        await increment(new.counts, event.id)
        if len(seen) == 1:
            raise ValueError("no van")

    new.calling(ship, retry=Retry(attempts=1))
    async with Cluster(App("shop"), nodes=1) as cluster:
        await Release("placed", at=at).noting([]).run(cluster, "placed", "shipped")
        await new.run(cluster)
        await replay_dead_letters(cluster.nodes[0].runtime, "orders", all_=True)
        await cluster.run_until_idle()
        first, second = seen
        assert (second.id, second.offset) == (first.id, first.offset)
        assert await new.counts.get(first.id) == 1


@virtual
async def test_an_unfinished_event_becomes_a_dead_letter_if_a_rollback_removes_its_type() -> None:
    began = asyncio.Event()

    async def hang(_event: Event[Any]) -> None:
        began.set()
        await asyncio.Event().wait()

    new = Release("placed", "shipped").calling(hang, handover_s=0)
    handled: list[int] = []
    async with Cluster(new.app, nodes=1) as cluster:
        await new.feed(cluster, "shipped")
        await began.wait()
        await Release("placed").noting(handled).run(cluster)
        assert len((await dead_letters(cluster.nodes[0].runtime, "orders")).dead_letters) == 1
        await Release("placed", "shipped").noting(handled).run(cluster)
        await replay_dead_letters(cluster.nodes[0].runtime, "orders", all_=True)
        await cluster.run_until_idle()
    assert handled == [0]


@virtual
async def test_the_skipped_events_of_a_stuck_key_arrive_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(progress, "MAX_EVENTS", 4)
    handled: list[int] = []

    async def fail_for_a(event: Event[Any]) -> None:
        if event.key == "a":
            raise ConnectionError
        handled.append(event.value.number)

    old = Release("placed").calling(fail_for_a, retry=Retry(attempts=1000))
    async with Cluster(old.app, nodes=1) as cluster:
        await old.feed(cluster, *["placed", "shipped", "paid"] * 10)
        await old.feed(cluster, "placed", first=30, key="b")
        await until(lambda: handled)
        await Release("placed", "shipped").noting(handled).run(cluster)
        assert not (await dead_letters(cluster.nodes[0].runtime, "orders")).dead_letters
    assert sorted(handled) == [number for number in range(31) if number % 3 != 2]


@virtual
async def test_a_skipped_message_of_a_queue_gets_the_key_of_its_topic() -> None:
    keys: list[str] = []

    async def note(event: Event[Any]) -> None:
        keys.append(event.key)

    old = Release("placed", at=RABBITMQ).calling(note)
    new = Release("placed", "shipped", at=RABBITMQ, key=lambda event: f"order {event.number}").calling(note)
    async with Cluster(old.app, nodes=1) as cluster:
        await old.feed(cluster, "shipped", key=None)
        await cluster.run_until_idle()
        await new.run(cluster)
    assert keys == ["order 0"]


@pytest.mark.parametrize("seed", [0, 1, *map(nightly, range(2, 40))])
@virtual
async def test_each_event_commits_once_whatever_is_deployed_and_however_nodes_end(seed: int) -> None:
    random = Random(seed)
    fed = 0

    def fault(write: str) -> Fault | None:
        is_faulty = "/billing/" in write and random.random() < 0.1
        return (random.choice(["lost", "late", "slow"]), 0.3) if is_faulty else None

    release = Release("placed").counting()
    async with FaultyCluster(release.app) as cluster:
        cluster.fault = fault
        for _ in range(8):
            for _ in range(3):
                names = random.choices(list(TYPES), k=random.randint(0, 5))
                await release.feed(cluster, *names, first=fed, key=random.choice("abc"))
                fed += len(names)
                await asyncio.sleep(random.choice([0, 0.01, 0.1, 1.5]))
            if random.random() < 0.5:
                await cluster.kill(0)
            release = Release(*random.sample(list(TYPES), random.randint(1, 3))).counting()
            await deploy(cluster, release.app)
        cluster.fault = lambda _: None
        release = Release(*TYPES).counting()
        await release.run(cluster)
        await replay_dead_letters(cluster.nodes[0].runtime, "orders", all_=True)
        await cluster.run_until_idle(300)
        counts = Counter({int(item.key): item.value async for item in release.counts.scan()})
    assert counts == Counter(range(fed))
