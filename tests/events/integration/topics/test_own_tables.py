"""`db.add(session, topic.event(...))` publishes an event if a transaction on the program's tables commits."""

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import aclosing
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import MetaData, create_engine, text
from sqlalchemy.orm import Session

from coterie import App, Retry
from coterie.errors import InvalidArgument, Unavailable
from coterie.events import Event, Json, Topic
from coterie.events.ops.admin import dead_letters
from coterie.testing import Cluster

pytestmark = pytest.mark.ci


class Shop:
    def __init__(self, folder: Path) -> None:
        self.app = App("shop")
        self.engine, metadata = create_engine(f"sqlite:///{folder}/own.db"), MetaData()
        self.db = self.app.sqlalchemy(self.engine, metadata)
        self.orders = Topic(self.app, "orders", str, key=lambda order: order[0], partitions=1)
        metadata.create_all(self.engine)

    def add(self, order: Any, *, commit: bool = True, **options: Any) -> None:
        with Session(self.engine) as session:
            self.db.add(session, self.orders.event(order, **options))
            if commit:
                session.commit()


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Shop]:
    yield (shop := Shop(tmp_path))
    shop.engine.dispose()


async def test_an_event_that_is_added_without_a_node_keeps_its_key_headers_and_delay(shop: Shop) -> None:
    await asyncio.to_thread(shop.add, "tea, later", after_s=1)
    await asyncio.to_thread(shop.add, "tea, rolled back", commit=False)
    await asyncio.to_thread(shop.add, "tea", headers={"till": "3", "raw": b"\xff"})
    await asyncio.to_thread(shop.add, "jam", key=b"t")
    async with Cluster(shop.app, nodes=1), aclosing(shop.orders.read(start="earliest")) as reader:  # type: ignore[type-var]
        events = [await anext(reader) for _ in range(3)]
    assert [(each.value, each.key) for each in events] == [("tea", "t"), ("jam", "t"), ("tea, later", "t")]
    assert {("till", b"3"), ("raw", b"\xff")} <= set(events[0].raw_headers)


@pytest.mark.parametrize(
    ("order", "options", "message"),
    [
        (7, {}, "an event of the topic 'orders'"),
        ("tea", {"after_s": 1e9}, "up to 10 years"),
        ("tea", {"key": "k" * 201}, "up to 200 characters"),
        ("tea", {"headers": {"till": 3}}, "a header must have a str name"),
        ("tea", {"headers": {"till": "3" * 40_000}}, "the limit is 32000"),
    ],
)
def test_an_event_that_no_node_could_publish_is_refused_at_once(
    shop: Shop, order: object, options: dict[str, Any], message: str
) -> None:
    with pytest.raises(InvalidArgument, match=message):
        shop.add(order, **options)


def test_the_topic_of_another_app_is_refused(shop: Shop) -> None:
    shop.orders = Topic(App("other"), "orders", str)
    with pytest.raises(InvalidArgument, match="not declared by the app 'shop'"):
        shop.add("tea")


async def test_an_event_that_cannot_be_encoded_for_now_holds_up_no_other_row(shop: Shop) -> None:
    class NeedsItsServer(Json):
        def encode(self, codec: Any, event: Any) -> Any:
            raise Unavailable("the registry is down")

    uploads = Topic(shop.app, "uploads", str, partitions=1, format=NeedsItsServer())

    def add_both() -> None:
        with Session(shop.engine) as session, session.begin():
            shop.db.add(session, uploads.event("a.png"))
        shop.add("tea")

    await asyncio.to_thread(add_both)
    async with Cluster(shop.app, nodes=1) as cluster:
        assert await cluster.published(shop.orders) == ["tea"]


async def test_a_batch_that_rolls_back_loses_only_its_bad_event(shop: Shop) -> None:
    with shop.engine.begin() as connection:
        connection.execute(text("CREATE TABLE sold (item TEXT CHECK (item <> 'tar'))"))

    @shop.orders.subscribe_many_events(
        group="books", most=3, within_s=60, retry=Retry(attempts=2, base_s=0.01)
    )
    @shop.db.transaction
    def insert(session: Session, events: Sequence[Event[str]]) -> None:
        session.execute(text("INSERT INTO sold VALUES (:item)"), [{"item": each.value} for each in events])

    async with Cluster(shop.app, nodes=1, lease_s=30) as cluster:
        await shop.orders.publish_many(["tea", "tar", "jam"])
        await cluster.run_until_idle()
        [letter] = (await dead_letters(cluster.nodes[0].runtime, "orders")).dead_letters
    assert (letter.attempts, letter.error.partition(":")[0]) == (2, "IntegrityError")
    with shop.engine.connect() as connection:
        assert sorted(connection.scalars(text("SELECT item FROM sold"))) == ["jam", "tea"]
