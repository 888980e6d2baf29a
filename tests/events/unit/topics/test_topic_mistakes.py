"""Mistakes of new users, and events that nobody expects."""

import asyncio
from contextlib import aclosing
from dataclasses import dataclass
from functools import partial
from typing import Any
from unittest.mock import AsyncMock

import pytest
from events.simulation.topics.numbers_topic import WrongClock, collect, declare
from msgspec import msgpack
from virtual import FaultyCluster, virtual

from coterie import App, Transaction
from coterie._core.engines.memory.engine import MemoryEngine
from coterie._core.ports.log import Record
from coterie.errors import InvalidArgument, InvalidConfiguration
from coterie.events import Event, Json, Topic, View
from coterie.testing import Cluster


async def plain(number: int, region: str = "eu", **options: int) -> None: ...
async def optional(number: int, txn: Transaction | None = None) -> None: ...
async def three(number: int, first: Any, second: Any) -> None: ...


MISTAKES: dict[str, Any] = {
    "key= of the topic": lambda app, _: Topic(app, "a", int, key="sku"),
    "at least 1 second": lambda app, _: Topic(app, "a", int, retention_s="1d"),
    "format must be": lambda app, _: Topic(app, "a", int, format=Json),
    "dead-letter topic": lambda app, _: Topic(app, "orders-dead", int),
    "retry must be": lambda _, orders: orders.subscribe(group="a", retry=3)(plain),
    "'second'": lambda _, orders: orders.subscribe(group="a")(three),
    "fold=": lambda app, orders: View(app, orders, into=app.map("a", int), fold=plain, initial=0),
    "key= of the view": lambda app, orders: View(
        app, orders, into=app.map("a", int), fold=max, initial=0, key="a"
    ),
}


@pytest.mark.parametrize("message", MISTAKES)
def test_a_programming_error_is_refused_before_it_fails_an_event(message: str) -> None:
    app = App("shop")
    orders = Topic(app, "orders", int, key=str)
    with pytest.raises(InvalidConfiguration, match=message):
        MISTAKES[message](app, orders)


@pytest.mark.parametrize(
    ("handler", "takes"),
    [
        (plain, False),
        (partial(three, first=1, second=2), False),
        (partial(three, second=2), True),
        (optional, True),
    ],
)
def test_a_default_is_not_replaced_by_a_transaction(handler: Any, takes: bool) -> None:
    assert bool(Topic(App("shop"), "a", int).subscribe(group="a")(handler)._transaction) == takes


@pytest.mark.parametrize("options", [{"id": 0}, {"id": 7}, {"after_s": "1d"}])
@virtual
async def test_publish_checks_its_options(options: Any) -> None:
    app = App("shop")
    longest = Topic(app, "a" * 64, int, partitions=1)
    async with Cluster(app, nodes=1):
        with pytest.raises(InvalidArgument):
            await longest.publish(1, **options)


@virtual
async def test_forwarded_headers_do_not_give_two_events_one_id() -> None:
    app, seen = App("shop"), asyncio.Queue[Event[int]]()
    orders, lines = (Topic(app, name, int, partitions=1) for name in ("orders", "lines"))
    lines.subscribe_events(group="note")(seen.put)

    @orders.subscribe_events(group="split")
    async def split(event: Event[int], txn: Transaction) -> None:
        for line in range(2):
            txn.add(lines.event(line, headers=event.headers))

    async with Cluster(app, nodes=1):
        await orders.publish(1, id="order-1")
        assert (await seen.get()).id != (await seen.get()).id


@pytest.mark.parametrize(("ahead_s", "year"), [(1.8e15, 9999), (-1e15, 1970)])
@virtual
async def test_any_timestamp_of_a_producer_can_be_read(ahead_s: float, year: int) -> None:
    app, numbers, _ = declare()
    log = MemoryEngine(clock=WrongClock(ahead_s)).log
    async with FaultyCluster(app) as cluster, cluster.caller(log=log):
        await numbers.publish(1)
        async with aclosing(numbers.read(start="earliest")) as events:
            assert (await anext(events)).time.year == year


@dataclass
class Note:
    text: str

    def __post_init__(self) -> None:
        assert self.text


@virtual
async def test_one_odd_event_neither_stops_nor_slows_the_readers() -> None:
    app = App("shop")
    notes = Topic(app, "notes", Note, partitions=1)
    async with FaultyCluster(app) as cluster:
        await cluster.log.append("shop.notes", 0, [Record(msgpack.encode({"text": ""}))])
        await notes.publish_many([Note("x" * 500_000), *[Note("x")] * 1000, Note("last")])
        cluster.log.read = reading = AsyncMock(wraps=cluster.log.read)
        async with aclosing(notes.read(start="earliest")) as events:
            while (await anext(events)).value.text != "last":
                pass
        assert reading.await_count < 30


@virtual
async def test_a_script_wakes_the_relay_before_it_exits() -> None:
    app, numbers, _ = declare()
    events = collect(numbers)
    async with FaultyCluster(app) as cluster:
        await asyncio.sleep(1)
        for number in range(3):
            async with cluster.caller():
                await numbers.publish(number, id=str(number))
            await asyncio.sleep(0.1)  # The node would find it by itself only after seconds.
            assert events[-1].value == number
