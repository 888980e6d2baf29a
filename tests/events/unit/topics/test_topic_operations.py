"""What operators do to running groups: upgrades, replays, dead letters and metrics."""

import asyncio
import json
from dataclasses import dataclass
from functools import partial
from typing import Any, Literal

import pytest
from virtual import FaultyCluster, entries, until, virtual

from coterie import App, Retry, Transaction
from coterie._core.node import Node
from coterie.errors import Unavailable
from coterie.events import Event, Topic
from coterie.events.ops.admin import DeadLetterSummary, dead_letters, replay_dead_letters, topics
from coterie.events.ops.rewinding import plan_rewind, rewind
from coterie.testing import Cluster


async def letters_of(node: Node, topic: str) -> list[DeadLetterSummary]:
    """Return the open dead letters of a topic, once the relay has had time for them."""
    await asyncio.sleep(5)
    return (await dead_letters(node.runtime, topic)).dead_letters


@dataclass
class Old:
    kind: Literal["book"]


@dataclass
class New:
    kind: Literal["book", "record"]
    price: int = 0


def version(tp: type, seen: list[Any]) -> App:
    app = App("shop")

    @Topic(app, "sales", tp, key=lambda _: "all", partitions=1).subscribe(group="books")
    async def handle(sale: Any) -> None:
        seen.append(sale)

    return app


@pytest.mark.parametrize("ending", ["upgrade", "rollback"])
@virtual
async def test_an_old_consumer_loses_no_newer_event(ending: str) -> None:
    seen: list[Any] = []
    old, new = version(Old, seen), version(New, seen)
    async with Cluster(old, nodes=1) as cluster:
        await old.declared(Topic)["sales"].publish(Old("book"))
        await until(lambda: seen)
        cluster.app = new
        old_node, new_node = cluster.nodes[0], await cluster.add()
        with cluster.on(new_node):
            await new.declared(Topic)["sales"].publish_many(
                [New("book", 1), New("record", 2), New("book", 3)]
            )
        assert not await letters_of(old_node, "sales")
        if ending == "upgrade":
            await cluster.stop(0)
            await until(lambda: len(seen) > 3)
            assert seen == [Old("book"), Old("book"), New("record", 2), New("book", 3)]
        else:
            await cluster.stop(1)
            await asyncio.sleep(10)
            (letter,) = await letters_of(await cluster.add(), "sales")
            assert json.loads(letter.value) == {"kind": "record", "price": 2}


@virtual
async def test_a_running_group_repeats_exactly_the_replayed_events() -> None:
    app = App("shop")
    numbers, seen = Topic(app, "numbers", int, key=lambda _: "k", partitions=1), app.map("seen", list[int])

    @numbers.subscribe(group="audit")
    async def audit(number: int, txn: Transaction) -> None:
        txn.put(seen, "all", [*await txn.get(seen, "all", []), number])

    async def publish(number: int) -> list[int]:
        await numbers.publish(number, id=str(number))
        while number not in (found := await seen.get("all", [])):
            await asyncio.sleep(0.01)
        return found

    async with Cluster(app, nodes=1) as cluster:
        for number in range(4):
            await publish(number)
        await rewind(cluster.nodes[0].runtime, audit, await plan_rewind(audit, 0, 2))
        assert await publish(4) == [0, 1, 2, 3, 2, 3, 4]
        await cluster.stop(0)  # It saves its progress.
        await rewind((await cluster.add()).runtime, audit, await plan_rewind(audit, 0, 4))
        assert (await publish(5))[-3:] == [4, 4, 5]


@pytest.mark.parametrize(("start", "expected"), [("earliest", [0, 1, 2, 10, 11, 12]), ("latest", [1, 2])])
@virtual
async def test_a_replay_for_a_group_that_has_not_begun_only_adds_events(
    start: Literal["earliest", "latest"], expected: list[int]
) -> None:
    app, seen = App("shop"), list[int]()
    numbers = Topic(app, "numbers", int, key=lambda number: "da"[number // 10], partitions=2)
    audit = numbers.subscribe(group="audit", start=start)(seen.append)
    async with FaultyCluster(App("shop")) as cluster:
        cluster.app = app
        async with cluster.caller(store=cluster.store) as caller:
            await cluster.stop(0)
            await numbers.publish_many([0, 1, 2, 10, 11, 12])
            await rewind(caller.runtime, audit, await plan_rewind(audit, 0, 1))
        await cluster.add()
        await asyncio.sleep(10)
        assert sorted(seen) == expected


@pytest.mark.parametrize("id_", ["", "order-7"])
@virtual
async def test_a_dead_letter_is_replayed_once_with_its_id_and_headers(id_: str) -> None:
    app, seen = App("shop"), list[Event[int]]()
    orders, refunds, failed = (
        Topic(app, name, int, partitions=1) for name in ("orders", "refunds", "failed")
    )

    async def handle(event: Event[int]) -> None:
        seen.append(event)
        assert len(seen) > 1

    for topic in (orders, refunds):
        topic.subscribe_events(group="mail", retry=Retry(attempts=1), dead_letter=failed)(handle)
    async with FaultyCluster(app) as cluster:
        (node,) = cluster.nodes
        await orders.publish(7, id=id_, headers={"tenant": "ada"})
        assert (len(await letters_of(node, "orders")), await letters_of(node, "refunds")) == (1, [])
        replay = partial(replay_dead_letters, node.runtime, "orders", all_=True)
        assert sorted(await asyncio.gather(replay(), replay())) == [0, 1]
        assert not await letters_of(node, "orders")
        assert len(seen) == 2
        assert (seen[1].id, seen[1].headers["tenant"]) == (seen[0].id, "ada")
        assert "error" not in seen[1].headers

        kept = len(await entries(cluster.store, app))
        assert await replay() == 0
        await cluster.log.trim("shop.failed", 0, 1)
        assert await replay() == 0
        assert len(await entries(cluster.store, app)) == kept - 1, "it is resolved for as long as it is kept"


@virtual
async def test_a_stuck_event_shows_in_lag_age_rates_and_metrics() -> None:
    app = App("shop")
    numbers = Topic(app, "numbers", int, key=str, partitions=1)

    @numbers.subscribe(group="audit")
    async def audit(number: int) -> None:
        if number == 2:
            raise Unavailable("stuck")

    async with Cluster(app, nodes=1) as cluster:
        node = cluster.nodes[0]
        await asyncio.sleep(1)
        measuring = asyncio.create_task(topics(node.runtime, interval=5))
        await asyncio.sleep(1)
        await numbers.publish_many(range(10))
        (facts,) = await measuring
        assert (facts.published_per_s, facts.groups[0].handled_per_s) == pytest.approx((2, 1.8), rel=0.01)
        (partition,) = facts.groups[0].partitions
        assert (partition.offset, partition.end, partition.lag, partition.node) == (2, 10, 1, node.name)

        def samples(unit: str) -> Any:
            return next(
                each.samples for each in node._metrics.collect() if each.name == f"coterie_group_lag_{unit}"
            )

        await until(lambda: samples("events"))
        assert [(each.labels, each.value) for each in samples("events")] == [(("audit", "numbers", "0"), 1)]
        assert samples("seconds")[0].value > 0
