"""The other team: a program that owns a topic, and uses plain confluent-kafka."""

import asyncio
import json
import uuid
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing, suppress
from typing import Any

from confluent_kafka import Consumer, ConsumerGroupTopicPartitions, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic
from lab import servers as lab

from coterie.events import Event, Topic

LARGE = {"message.max.bytes": 5_000_000, "compression.type": "lz4"}


class Owner:
    """The program that owns a topic."""

    def __init__(self, cluster: lab.Cluster) -> None:
        self.name = f"site.{uuid.uuid4().hex}"
        self.url = f"{cluster.url}/{self.name}"
        self.group = f"acme.{uuid.uuid4().hex}.v1"
        self.options = {
            "bootstrap.servers": str(cluster.addresses[0]),
            "allow.auto.create.topics": False,
            "log_level": 2,
        }
        self.admin = AdminClient(self.options)

    async def create(self, partitions: int) -> Owner:
        await asyncio.wrap_future(self.admin.create_topics([NewTopic(self.name, partitions, 1)])[self.name])
        while self.name not in (await asyncio.to_thread(self.admin.list_topics)).topics:
            await asyncio.sleep(0.02)
        return self

    async def recreate(self) -> None:
        await asyncio.wrap_future(self.admin.delete_topics([self.name])[self.name])
        await self.create(1)

    async def send(self, *values: object) -> None:
        """Write JSON values with one key."""
        await self.write(*({"key": "key", "value": json.dumps(each)} for each in values))

    async def offset(self) -> int:
        """Return the offset of `group` in partition 0, as Kafka's tools show it."""
        while True:  # A new broker has no coordinator yet.
            consumer = Consumer({**self.options, "group.id": self.group})
            with closing(consumer), suppress(KafkaException):
                [found] = await asyncio.to_thread(consumer.committed, [TopicPartition(self.name, 0)])
                return int(found.offset)

    async def until_offset(self, offset: int) -> None:
        while await self.offset() != offset:
            await asyncio.sleep(0.05)

    async def reset(self, offset: int) -> None:
        """Do what `kafka-consumer-groups --reset-offsets` does, once `group` has no members."""
        await self.offset()  # This waits for the coordinator, without which the admin client may crash.
        asked = ConsumerGroupTopicPartitions(self.group, [TopicPartition(self.name, 0, offset)])
        while True:
            answer = await asyncio.wrap_future(self.admin.alter_consumer_group_offsets([asked])[self.group])
            if answer.topic_partitions[0].error is None:
                return
            await asyncio.sleep(0.1)

    async def write(self, *messages: dict[str, Any]) -> None:
        producer = Producer(
            {**self.options, "partitioner": "murmur2_random", "enable.idempotence": True, **LARGE}
        )
        for message in messages:
            producer.produce(self.name, **message)
        await asyncio.to_thread(producer.flush)

    async def read(self, count: int, partitions: int = 1) -> list[Any]:
        with closing(
            Consumer({**self.options, "group.id": "owner", "enable.auto.commit": False})
        ) as consumer:
            consumer.assign([TopicPartition(self.name, each, 0) for each in range(partitions)])
            return await asyncio.to_thread(consumer.consume, count, 300)

    @asynccontextmanager
    async def member(self, options: dict[str, str], handled: list[int]) -> AsyncIterator[None]:
        """Take part in the group `pricing`. The client commits when it gives a partition up."""
        group = {"group.id": "pricing", "auto.offset.reset": "earliest", **options}
        running = True

        def consume() -> None:
            with closing(Consumer(self.options | group)) as consumer:
                consumer.subscribe([self.name])
                while running:
                    if (message := consumer.poll(0.05)) is not None:
                        handled.append(int(message.value()))

        consuming = asyncio.create_task(asyncio.to_thread(consume))
        try:
            yield
        finally:
            running = False
            await consuming


async def until(condition: Callable[[], object]) -> None:
    while not condition():
        await asyncio.sleep(0.02)


def collect(topic: Topic[Any], group: str = "collectors") -> list[Event[Any]]:
    """Subscribe to `topic`, and return the list that gets its events."""
    events: list[Event[Any]] = []

    @topic.subscribe_events(group=group)
    async def keep(event: Event[Any]) -> None:
        events.append(event)

    return events
