"""Mistakes of new users, and events that nobody expects."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from coterie import App, Event, InvalidArgument, Transaction
from coterie.errors import InvalidConfiguration
from coterie.events import Json
from coterie.events.events import encode, event_of
from coterie.events.progress import Cursor, Progress
from coterie.node import Node, NodeConfig, connect
from coterie.node.moved_log import original
from coterie.ports.log import Record, Stored
from coterie.testing import Cluster


async def plain(number: int, region: str = "eu", **options: int) -> None: ...
async def optional(number: int, txn: Transaction | None = None) -> None: ...
async def three(number: int, first: Any, second: Any) -> None: ...


MISTAKES: dict[str, Any] = {
    "key= of the topic": lambda app, _: app.topic("a", int, key="sku"),
    "at least 1 second": lambda app, _: app.topic("a", int, retention_s=timedelta(days=1)),
    "format=": lambda app, _: app.topic("a", int, format=Json),
    "dead letters": lambda app, _: app.topic("orders-dead", int),
    "retry=": lambda _, orders: orders.subscribe(group="a", retry=3)(plain),
    "'second'": lambda _, orders: orders.subscribe(group="a")(three),
    "fold=": lambda app, orders: app.view(orders, into=app.map("a", int), fold=plain, initial=0),
    "key= of the view": lambda app, orders: app.view(
        orders, into=app.map("a", int), fold=max, initial=0, key="a"
    ),
}


@pytest.mark.parametrize("message", MISTAKES)
def test_a_mistake_is_refused_before_it_fails_an_event(message: str) -> None:
    app = App("shop")
    orders = app.topic("orders", int, key=str)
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
    assert bool(App("shop").topic("a", int).subscribe(group="a")(handler).transaction) == takes


@pytest.mark.parametrize("options", [{"id": 0}, {"id": 7}, {"after_s": timedelta(1)}])
async def test_publish_checks_its_options(options: Any) -> None:
    app = App("shop")
    longest = app.topic("a" * 64, int, partitions=1)
    async with Cluster(app, nodes=1):
        with pytest.raises(InvalidArgument):
            await longest.publish(1, **options)


async def test_forwarded_headers_do_not_give_two_events_one_id() -> None:
    app, seen = App("shop"), asyncio.Queue[Event[int]]()
    orders, lines = (app.topic(name, int, partitions=1) for name in ("orders", "lines"))
    lines.subscribe_events(group="note")(seen.put)

    @orders.subscribe_events(group="split")
    async def split(event: Event[int], txn: Transaction) -> None:
        for line in range(2):
            txn.publish(lines, line, headers=event.headers)

    async with Cluster(app, nodes=1, lease_s=60):
        await orders.publish(1, id="order-1")
        assert (await seen.get()).id != (await seen.get()).id


def test_a_header_cannot_pass_for_that_of_an_import() -> None:
    stored = Stored(5, App("shop").topic("a", int).outgoing(1, headers={"coterie-moved": "yes"}), 0)
    assert event_of(1, "a", 0, original(stored, 0)).headers == {"coterie-moved": "yes"}


@pytest.mark.parametrize(("time", "year"), [(1.8e15, 9999), (-1e15, 1970)])
def test_any_timestamp_of_a_producer_can_be_read(time: float, year: int) -> None:
    assert event_of(1, "a", 0, Stored(0, Record(b""), time)).time.year == year


@dataclass
class Note:
    text: str

    def __post_init__(self) -> None:
        assert self.text


async def test_one_odd_event_neither_stops_nor_slows_the_readers() -> None:
    app = App("shop")
    notes = app.topic("notes", Note, partitions=1)
    async with Cluster(app, nodes=1, lease_s=60):
        publisher = notes.binding()
        await publisher.log.append(publisher.name, 0, [Record(encode({"text": ""}))])
        await notes.publish_many([Note("x" * 500_000), *[Note("x")] * 1000, Note("last")])
        async for event in notes.read(start="earliest"):
            if event.value.text == "last":
                break
        assert publisher.tail._page_size > 100


def test_headers_count_towards_the_memory_of_a_consumer() -> None:
    progress = Progress(Cursor(0))
    for offset in range(10):
        progress.add(Stored(offset, Record(b"", "", (("padding", "x" * 900_000),)), 0))
    assert progress.load > 1


async def test_a_script_wakes_the_relay_before_it_exits(tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.setattr("coterie.events.relay._SWEEP_S", 3600)
    monkeypatch.setattr("coterie.events.relay._TRIM_S", 3600)
    monkeypatch.setattr("coterie.events.outbox._WAKE_S", 60)
    app, seen, url = App("shop"), asyncio.Queue[int](), f"sqlite:///{tmp_path}/shop.db"
    orders = app.topic("orders", int, partitions=1)
    orders.subscribe(group="note")(seen.put)
    node = Node(app, NodeConfig(engine=url, http="off", lease_s=60))
    await node.start()
    try:
        for number in range(3):
            async with connect(app, engine=url):
                await orders.publish(number, id=str(number))
            assert await asyncio.wait_for(seen.get(), 60) == number
    finally:
        await node.close()
