"""Topics on a cluster: each group gets each event, in the order of its key, and effects happen once."""

import asyncio
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from virtual import on_cluster, until

from coterie import App, Retry, Transaction
from coterie.errors import InvalidArgument, InvalidConfiguration, Unavailable
from coterie.events import Event, Topic
from coterie.testing import Cluster


@dataclass(frozen=True)
class Order:
    sku: str
    number: int


app = App("shop")
fast = Retry(attempts=3, base_s=0.001, longest_s=0.002)
orders = Topic(app, "orders", Order, key=lambda order: order.sku, partitions=4)
alerts = Topic(app, "alerts", str, partitions=1)
sold = app.map("sold", list[int])
told = app.map("told", int)
seen: list[Any] = []
bad: set[int] = set()
away: list[bool] = []


@orders.subscribe(group="shipping", retry=fast)
async def ship(order: Order, txn: Transaction) -> None:
    if order.number in bad:
        raise ValueError(f"bad order {order.number}")
    txn.put(sold, order.sku, [*(await txn.get(sold, order.sku) or []), order.number])
    if order.number % 5 == 4:
        txn.add(alerts.event(f"{order.sku} {order.number}"))


@orders.subscribe(group="mail", retry=fast)
async def mail(order: Order) -> None:
    if away:
        raise Unavailable("the mail server is away")
    await told.update(order.sku, lambda n: n + 1, default=0)
    seen.append(("mail", order.sku, order.number))


@orders.subscribe_many(group="load", most=10, within_s=0.01)
async def load(batch: Sequence[Order]) -> None:
    seen.append(("load", len(batch)))


@alerts.subscribe_events(group="alarm")
async def alarm(event: Event[str]) -> None:
    seen.append(("alarm", event.value, event.id))


@pytest.fixture(autouse=True)
def _forget() -> None:
    for each in (seen, bad, away):
        each.clear()


def of(kind: str) -> list[Any]:
    return [each for each in seen if each[0] == kind]


@on_cluster(app, nodes=3)
async def test_each_group_gets_each_event_in_the_order_of_its_key() -> None:
    skus = [f"sku-{number}" for number in range(5)]
    await orders.publish_many(Order(sku, number) for number in range(10) for sku in skus)
    for sku in skus:
        await orders.publish(Order(sku, 10))

    async def met() -> bool:
        shipped = [await sold.get(sku) or [] for sku in skus]
        loaded = sum(count for _, count in of("load"))
        return all(len(each) == 11 for each in shipped) and (len(of("mail")), len(of("alarm")), loaded) == (
            55,
            10,
            55,
        )

    await until(met)
    assert [await sold.get(sku) for sku in skus] == [list(range(11))] * 5
    for sku in skus:
        assert [number for _, each, number in of("mail") if each == sku] == list(range(11))
        assert await told.get(sku) == 11
    assert Counter(word for _, word, _ in of("alarm")) == Counter(
        f"{sku} {number}" for sku in skus for number in (4, 9)
    )

    async def lag() -> bool:
        return await ship.lag() == await mail.lag() == 0

    await until(lag)


@pytest.mark.nightly
@on_cluster(app, nodes=3, needs_virtual_time=True)
async def test_partitions_move_when_nodes_come_and_go(cluster: Cluster) -> None:
    async def publish(first: int) -> None:
        for number in range(first, first + 20):
            await orders.publish_many(Order(sku, number) for sku in "abcd")
            await asyncio.sleep(0.005)

    await publish(0)
    await cluster.add()
    await publish(20)
    await cluster.kill(0)
    await publish(40)
    await cluster.stop(-1)
    await publish(60)

    async def met() -> bool:
        return all([len(await sold.get(sku) or []) >= 80 for sku in "abcd"])

    await until(met)
    assert [await sold.get(sku) for sku in "abcd"] == [list(range(80))] * 4


@on_cluster(app, nodes=3)
async def test_a_bad_event_delays_only_its_key_and_goes_to_the_dead_letters() -> None:
    bad.add(1)
    await orders.publish_many(Order("tea", number) for number in range(4))
    await orders.publish(Order("cup", 0))

    async def met() -> bool:
        return await sold.get("tea") == [0, 2, 3] and await sold.get("cup") == [0]

    await until(met)
    async for letter in orders.dead_letters.read(start="earliest"):
        assert letter.value == Order("tea", 1)
        assert letter.headers["group"] == "shipping"
        assert letter.headers["attempts"] == "3"
        assert "bad order 1" in letter.headers["error"]
        break


@on_cluster(app, nodes=3)
async def test_each_dead_letter_is_read() -> None:
    """Whatever number the event had in its own partition."""
    bad.update((2, 3))
    skus: list[str] = []
    for number, sku in enumerate(("tea", "tea", "tea", "cup")):
        await orders.publish(Order(sku, number), id=str(number))
        if number in bad:
            async for letter in orders.dead_letters.read(start="earliest"):
                skus.append(letter.value.sku)
                if letter.value.number == number:
                    break
    assert skus == ["tea", "tea", "cup"]


@on_cluster(app, nodes=3, needs_virtual_time=True)
async def test_an_outage_does_not_count_as_an_attempt() -> None:
    away.append(True)
    await orders.publish(Order("tea", 0))
    await asyncio.sleep(60)
    away.clear()

    async def met() -> bool:
        return of("mail") == [("mail", "tea", 0)]

    await until(met)


@on_cluster(app, nodes=3, needs_virtual_time=True)
async def test_publish_deduplicates_by_id_and_can_delay_an_event() -> None:
    began = datetime.now(UTC)
    await asyncio.gather(*(alerts.publish("once", id="1") for _ in range(5)))
    await alerts.publish("later", after_s=30)

    async def met() -> bool:
        return len(of("alarm")) == 2

    await until(met)
    assert of("alarm")[0] == ("alarm", "once", "1")
    assert of("alarm")[1][1] == "later"
    assert datetime.now(UTC) - began >= timedelta(seconds=30)
    with pytest.raises(InvalidArgument, match="up to 10 years"):
        await alerts.publish("never", after_s=1e9)


@on_cluster(app)
async def test_a_delay_that_lies_in_the_past_counts_as_zero() -> None:
    await alerts.publish("overdue", id="1", after_s=-5)

    async def met() -> bool:
        return of("alarm") == [("alarm", "overdue", "1")]

    await until(met)


@on_cluster(app, nodes=3, needs_virtual_time=True)
async def test_a_reader_can_start_at_the_earliest_the_latest_or_a_given_time() -> None:
    await orders.publish_many(Order("tea", number) for number in range(5))
    moment = datetime.now(UTC)
    await asyncio.sleep(0.01)
    await orders.publish(Order("tea", 5))

    async def read(start: Any) -> int:
        async for event in orders.read(start=start):
            return event.value.number
        raise AssertionError

    assert await read("earliest") == 0
    assert await read(moment) == 5
    latest = asyncio.create_task(read("latest"))
    await asyncio.sleep(0.1)
    await orders.publish(Order("tea", 6))
    assert await latest == 6


@on_cluster(app, nodes=3)
async def test_what_makes_no_sense_is_refused() -> None:
    with pytest.raises(InvalidArgument, match="not a valid str"):
        await alerts.publish(3)  # type: ignore[arg-type]
    other = App("other")  # Nothing can be declared on an app that runs.
    warnings = Topic(other, "warnings", str)
    warnings.subscribe(group="alarm")(asyncio.Queue[str]().put)
    with pytest.raises(InvalidConfiguration, match="twice"):
        warnings.subscribe(group="alarm")(asyncio.Queue[str]().put)
    with pytest.raises(InvalidConfiguration, match=r"partitions of the topic .* between 1 and 1024"):
        Topic(other, "none", str, partitions=-1)
