"""Tests of a program with external topics need no broker, and each event's type is checked."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import pytest
from virtual import deploy, virtual

from coterie import App, Retry
from coterie.errors import InvalidArgument, InvalidConfiguration, NotFound
from coterie.events import CloudEvents, Event, Topic, TopicBlock, View
from coterie.events.ops.admin import dead_letters, replay_dead_letters
from coterie.testing import Cluster
from coterie.testing.review.extensions.events import SUPPORT

KAFKA = "kafka://broker.invalid/orders"


@dataclass(frozen=True)
class Placed:
    order: str


@dataclass(frozen=True)
class Cancelled:
    order: str


BOTH = {"order.placed": Placed, "order.cancelled": Cancelled}


def declare(tp: Any, types: Any, at: str = KAFKA) -> tuple[App, Topic[Any], list[object]]:
    app = App("shop")
    orders = Topic(app, "orders", tp, at=at, partitions=1, format=CloudEvents("/shop", types))
    handled: list[object] = []

    @orders.subscribe(group="billing", retry=Retry(attempts=1))
    async def handle(event: object) -> None:
        handled.append(event)

    return app, orders, handled


def structured(kind: str) -> bytes:
    return b'{"specversion": "1.0", "type": "order.%s", "data": {"order": "a"}}' % kind.encode()


async def errors(cluster: Cluster) -> list[str]:
    await cluster.run_until_idle()
    return [each.error for each in (await dead_letters(cluster.nodes[0].runtime, "orders")).dead_letters]


@pytest.mark.parametrize("url", [KAFKA, "amqp://broker.invalid/orders"])
@virtual
async def test_a_test_feeds_a_topic_and_sees_what_the_app_has_published(url: str) -> None:
    app = App("shop")
    prices = Topic(app, "prices", int | None, at=url)
    seen = []

    @prices.subscribe_many_events(group="acme.billing.v1")
    async def note(events: Sequence[Event[int | None]]) -> None:
        seen.extend((each.key, each.value, each.headers.get("till")) for each in events)

    async with Cluster(app, nodes=1) as cluster:
        await cluster.feed(prices, None, key="tea", headers={"till": "3"})
        await cluster.feed(prices, b"\0\0\0\0\x0712", key="jam")  # With the prefix of a schema registry.
        await prices.publish(5, id="through the outbox")
        assert await cluster.published(prices) == [5]
        await cluster.run_until_idle()
        with pytest.raises(InvalidArgument, match="requires a topic with at="):
            await cluster.feed(prices.dead_letters, 1)
    assert seen == [("tea", None, "3"), ("jam", 12, None), ("", 5, None)]


@virtual
async def test_another_type_than_the_declared_one_becomes_a_dead_letter() -> None:
    app, orders, handled = declare(Placed, "order.placed")
    async with Cluster(app, nodes=1) as cluster:
        await cluster.feed(orders, structured("cancelled"))
        await cluster.feed(orders, Placed("b"), headers={"ce_type": "order.cancelled"})
        await cluster.feed(orders, structured("placed"))
        assert ["got 'order.cancelled'" in each for each in await errors(cluster)] == [True, True]
        await deploy(cluster, declare(Placed, {"order.placed": Placed})[0])
        with pytest.raises(NotFound, match="does not list the type"):
            await replay_dead_letters(cluster.nodes[0].runtime, "orders", all_=True)
    assert handled == [Placed("a")]


@virtual
async def test_an_external_union_skips_and_counts_other_types() -> None:
    app, orders, handled = declare(Placed | Cancelled, BOTH)
    counts = app.map("counts", int)
    View(app, orders, into=counts, fold=lambda count, _: count + 1, initial=0)
    async with Cluster(app, nodes=1) as cluster:
        for event in (structured("placed"), structured("shipped"), Cancelled("a"), structured("shipped")):
            await cluster.feed(orders, event, key="a")
        assert await errors(cluster) == []
        assert await counts.get("a") == 2
        counted = next(iter(cluster.nodes[0].runtime.block(TopicBlock).collect()))
        assert [each.value for each in counted.samples if "skipped" in str(each.labels)] == [2, 2]
    assert handled == [Placed("a"), Cancelled("a")]


@virtual
async def test_an_internal_union_never_skips() -> None:
    app, orders, _ = declare(Placed | Cancelled, BOTH, at="")
    async with Cluster(app, nodes=1) as cluster:
        await orders.publish(Placed("a"), headers={"ce-type": "order.shipped"})
        assert len(await errors(cluster)) == 1


@virtual
async def test_a_replay_for_a_removed_group_is_refused() -> None:
    app, orders, _ = declare(Placed, "order.placed")
    without_the_group = App("shop")
    Topic(without_the_group, "orders", Placed, at=KAFKA)
    async with Cluster(app, nodes=1) as cluster:
        await cluster.feed(orders, b"no JSON")
        await cluster.run_until_idle()
        await deploy(cluster, without_the_group)
        with pytest.raises(NotFound, match="no longer has the group 'billing'"):
            await replay_dead_letters(cluster.nodes[0].runtime, "orders", all_=True)
        assert len(await errors(cluster)) == 1


def test_a_format_must_name_exactly_the_classes_of_the_topic() -> None:
    with pytest.raises(InvalidConfiguration, match=r"Placed \| Cancelled, got Placed"):
        declare(Placed, BOTH)


def test_the_review_warns_that_old_nodes_skip_an_added_type() -> None:
    old, _, _ = declare(Placed, {"order.placed": Placed})
    new, _, _ = declare(Placed | Cancelled, BOTH)
    [change] = SUPPORT.changes(old, new)
    assert "old nodes skip the added type 'order.cancelled'" in change.reason
    assert change.verdict == "compatible"
