"""One candidate of the `kafka` benchmark, in a process of its own.

    python -m benchmarks.events._kafka_consumers CANDIDATE count|insert BROKER DATABASE GROUP TOPIC...

It answers each input line with the number of events that it has counted.
"""

import asyncio
import sys
import threading
from collections.abc import Sequence
from dataclasses import dataclass
from importlib import import_module

import msgspec
import sqlalchemy as sa
from confluent_kafka import Consumer, KafkaException
from sqlalchemy.orm import Session, sessionmaker

from coterie import App, Node, NodeConfig
from coterie.events import Topic

from .._harness import loop_factory

PLAIN = "confluent-kafka"
AUTO_COMMIT = "FastStream, auto"
BATCHES = "coterie, batches"

metadata = sa.MetaData()
orders = sa.Table(
    "orders",
    metadata,
    sa.Column("number", sa.Integer),  # Not unique, so that the audit sees duplicates.
    sa.Column("key", sa.Text),
    sa.Column("note", sa.Text),
)


@dataclass(frozen=True)
class Order:
    """An event of about 100 bytes."""

    number: int
    key: str
    note: str


def insert(session: Session, event: Order) -> None:
    """Insert one row."""
    session.execute(orders.insert(), vars(event))


def insert_many(session: Session, events: Sequence[Order]) -> None:
    """Insert a row for each event."""
    session.execute(orders.insert(), [vars(event) for event in events])


class Program:
    """The same work, written for each library."""

    def __init__(self, name: str, work: str, broker: str, database: str, group: str, *topics: str) -> None:
        self.name = name
        self.inserts = work == "insert"
        self.broker = broker
        self.database = database
        self.group = group
        self.topics = topics
        self.counted = 0
        self.engine = sa.create_engine(sa.make_url(database).set(drivername="postgresql+psycopg"))
        self.sessions = sessionmaker(self.engine)

    async def count(self, event: Order) -> None:
        """Only count the event."""
        self.counted += 1

    def insert_and_commit(self, event: Order) -> None:
        """Insert one row in a transaction of its own."""
        with self.sessions.begin() as session:
            insert(session, event)

    def consume(self) -> None:
        """Be the plain loop. An offset is stored after its event, and committed in the background."""
        settings = {"auto.offset.reset": "earliest", "enable.auto.offset.store": False}
        consumer = Consumer({"bootstrap.servers": self.broker, "group.id": self.group, **settings})
        consumer.subscribe(list(self.topics))
        decoder = msgspec.json.Decoder(Order)
        while True:
            message = consumer.poll()
            if message.error():
                raise KafkaException(message.error())
            event = decoder.decode(message.value())
            if self.inserts:
                self.insert_and_commit(event)
            self.counted += 1
            consumer.store_offsets(message)

    async def start_faststream(self) -> None:
        """Start a subscriber for each topic, without the log lines for each event."""
        policies = import_module("faststream").AckPolicy
        policy = policies.ACK_FIRST if self.name == AUTO_COMMIT else policies.NACK_ON_ERROR
        options = {"group_id": self.group, "auto_offset_reset": "earliest", "ack_policy": policy}
        handler = self.insert_and_commit if self.inserts else self.count
        broker = import_module("faststream.confluent").KafkaBroker(self.broker, logger=None)
        for topic in self.topics:
            broker.subscriber(topic, no_reply=True, **options)(handler)
        await broker.start()

    async def start_coterie(self) -> None:
        """Start a node with the default settings, and a subscription for each topic."""
        app = App("bench")
        topics = [Topic(app, name, Order, at=f"kafka://{self.broker}/{name}") for name in self.topics]
        if self.inserts:
            [topic] = topics
            db = app.sqlalchemy(self.sessions, metadata)
            metadata.create_all(self.engine)
            if self.name == BATCHES:
                topic.subscribe_many(group=self.group)(db.transaction(insert_many))
            else:
                topic.subscribe(group=self.group)(db.transaction(insert))
        else:
            for topic in topics:
                topic.subscribe(group=self.group)(self.count)
        await Node(app, NodeConfig(engine=self.database, http="off")).start()

    async def serve(self) -> None:
        """Consume until the input ends."""
        metadata.create_all(self.engine)
        if self.name == PLAIN:
            threading.Thread(target=self.consume, daemon=True).start()
        elif self.name.startswith("FastStream"):
            await self.start_faststream()
        else:
            await self.start_coterie()
        print("ready", flush=True)
        await asyncio.to_thread(self._answer)

    def _answer(self) -> None:
        for _ in sys.stdin:
            print(self.counted, flush=True)


if __name__ == "__main__":
    with asyncio.Runner(loop_factory=loop_factory) as runner:
        runner.run(Program(*sys.argv[1:]).serve())
