"""The other candidates of the `topics` benchmark: frameworks, and plain clients used by hand.

All of them wait until an event is synced to disk, and acknowledge it only after its handler has returned.
The exception is huey, which removes a task before it runs it. Where a setting decides the speed, the peer
gets the fast one, even if it gives up the order by key that Coterie keeps.

`make bench` installs the frameworks.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Awaitable, Callable, Mapping
from importlib import import_module
from pathlib import Path
from typing import Any

import msgspec

from ._sqlite import RawWriter, connect_raw
from ._topic_load import PARTITIONS, Load, Order, Publish

__all__ = ["PEERS"]

FETCH = 500
"""How many events a consumer asks for at once."""
WORKERS = 64
CONNECTIONS = 256

encode = msgspec.msgpack.Encoder().encode
decode = msgspec.msgpack.Decoder(Order).decode


async def _faststream(load: Load, broker: Any, *names: str, **options: Any) -> None:
    """Start a broker of FastStream with one subscriber."""

    async def handle(event: Order) -> None:
        load.handled(event)

    policy = import_module("faststream").AckPolicy.NACK_ON_ERROR
    broker.subscriber(*names, ack_policy=policy, no_reply=True, **options)(handle)
    await broker.start()


def _kafka_topic(url: str, name: str) -> str:
    """Create a topic that is replicated and synced like those of Coterie; return the brokers' addresses."""
    from confluent_kafka.admin import AdminClient, NewTopic

    servers = url.removeprefix("kafka://")
    replicas = servers.count(",") + 1
    config = {"min.insync.replicas": str(replicas // 2 + 1), "flush.messages": "1"}
    admin = AdminClient({"bootstrap.servers": servers, "log_level": 0})
    admin.create_topics([NewTopic(name, PARTITIONS, replicas, config=config)])[name].result()
    return servers


def _kafka_consumer(load: Load, common: dict[str, Any]) -> None:
    """Start a consumer in a thread. It commits the offsets of handled events once a second."""
    from confluent_kafka import Consumer

    offsets = {"enable.auto.offset.store": False, "auto.commit.interval.ms": 1000}
    consumer = Consumer({**common, **offsets, "group.id": "plain", "auto.offset.reset": "earliest"})
    consumer.subscribe(["plain"])
    loop = asyncio.get_running_loop()

    def report(events: list[Order]) -> None:
        for event in events:
            load.handled(event)

    def consume() -> None:
        while True:
            fetched = consumer.consume(1, 1) + consumer.consume(FETCH, 0)
            messages = [each for each in fetched if not each.error()]
            loop.call_soon_threadsafe(report, [decode(each.value()) for each in messages])
            for last in {each.partition(): each for each in messages}.values():
                consumer.store_offsets(last)

    threading.Thread(target=consume, daemon=True).start()


async def _confluent_kafka(load: Load) -> Publish:
    """An idempotent producer. A thread hands its delivery reports to the event loop in batches."""
    from confluent_kafka import KafkaException, Producer

    common = {"bootstrap.servers": _kafka_topic(load.url, "plain"), "log_level": 0}
    producer = Producer({**common, "enable.idempotence": True, "linger.ms": 1})
    loop = asyncio.get_running_loop()
    reports: list[tuple[asyncio.Future[None], Any]] = []

    def resolve(batch: list[tuple[asyncio.Future[None], Any]]) -> None:
        for future, error in batch:
            if error:
                future.set_exception(KafkaException(error))
            else:
                future.set_result(None)

    def report() -> None:
        while True:
            producer.poll(1)
            loop.call_soon_threadsafe(resolve, reports.copy())
            reports.clear()

    def publish(event: Order) -> asyncio.Future[None]:
        done: asyncio.Future[None] = loop.create_future()
        producer.produce(
            "plain", encode(event), event.key, on_delivery=lambda error, _: reports.append((done, error))
        )
        return done

    threading.Thread(target=report, daemon=True).start()
    _kafka_consumer(load, common)
    return publish


async def _faststream_kafka(load: Load) -> Publish:
    """Commits once a second. Its own policy for at least once commits each event, which floods the broker."""
    commit_at = 0.0

    async def handle(event: Order) -> None:
        nonlocal commit_at
        load.handled(event)
        if time.monotonic() >= commit_at:
            commit_at = time.monotonic() + 1
            await broker.context.get_local("message").ack()

    broker = import_module("faststream.confluent").KafkaBroker(
        _kafka_topic(load.url, "fast"), acks="all", enable_idempotence=True, linger_ms=1, logger=None
    )
    options = {"ack_policy": import_module("faststream").AckPolicy.MANUAL, "no_reply": True}
    broker.subscriber("fast", group_id="fast", auto_offset_reset="earliest", **options)(handle)
    await broker.start()
    return lambda event: broker.publish(event, "fast", key=event.key.encode())


def _pooled(publish: Publish) -> Publish:
    """Limit concurrent calls: redis-py opens a connection for each, and is slower with hundreds of them."""
    free = asyncio.Semaphore(WORKERS)

    async def limited(event: Order) -> None:
        async with free:
            await publish(event)

    return limited


async def _redis_py(load: Load) -> Publish:
    """A stream and a consumer group, with one acknowledgement for each batch."""
    client = import_module("redis.asyncio").from_url(load.url, max_connections=CONNECTIONS, protocol=2)
    await client.xgroup_create("plain", "bench", mkstream=True)

    async def consume() -> None:
        while True:
            for _, entries in await client.xreadgroup("bench", "one", {"plain": ">"}, FETCH, block=1000):
                for _, fields in entries:
                    load.handled(decode(fields[b"value"]))
                await client.xack("plain", "bench", *(id_ for id_, _ in entries))

    await load.background(consume())
    return _pooled(lambda event: client.xadd("plain", {"value": encode(event)}))


async def _faststream_redis(load: Load) -> Publish:
    module = import_module("faststream.redis")
    broker = module.RedisBroker(load.url, max_connections=CONNECTIONS, logger=None)
    stream = module.StreamSub("fast", group="bench", consumer="one", max_records=FETCH)
    await _faststream(load, broker, stream=stream, max_workers=WORKERS)
    return _pooled(lambda event: broker.publish(event, stream="fast"))


async def _taskiq(load: Load) -> Publish:
    async def handle(event: Order) -> None:
        load.handled(event)

    broker = import_module("taskiq_redis").RedisStreamBroker(
        load.url, xread_count=FETCH, max_connection_pool_size=CONNECTIONS
    )
    publish: Publish = broker.task("handle")(handle).kiq
    await broker.startup()
    await load.background(import_module("taskiq.api").run_receiver_task(broker))
    return _pooled(publish)


async def _celery(load: Load) -> Publish:
    """The `solo` pool, which is the fastest for tasks that do nothing."""

    def handle(fields: dict[str, Any]) -> None:
        load.handled_in_thread(Order(**fields))

    app = import_module("celery").Celery(broker=load.url)
    app.conf.update(task_acks_late=True, task_ignore_result=True, worker_prefetch_multiplier=FETCH)
    task = app.task(name="handle")(handle)
    quiet = {"without_heartbeat": True, "without_mingle": True, "without_gossip": True}
    threading.Thread(target=app.WorkController(pool="solo", **quiet).start, daemon=True).start()
    return lambda event: asyncio.to_thread(task.delay, vars(event))


async def _table(load: Load, insert: Publish, consume: Callable[[], Awaitable[int]]) -> Publish:
    """Run a queue in a table. The publisher wakes the consumer directly, as no other process could."""
    inserted = asyncio.Event()

    async def publish(event: Order) -> None:
        await insert(event)
        inserted.set()

    async def follow() -> None:
        while await inserted.wait():
            inserted.clear()
            while await consume() == FETCH:
                pass

    await load.background(follow())
    return publish


async def _skip_locked(load: Load) -> Publish:
    """The method of pgmq: hide a batch of rows for a visibility timeout, then delete them."""
    import asyncpg

    pool = await asyncpg.create_pool(load.url, min_size=16, max_size=16, reset=lambda _: asyncio.sleep(0))
    reader = await asyncpg.connect(load.url)
    await reader.execute(
        "CREATE TABLE queue (id bigserial PRIMARY KEY, visible timestamptz DEFAULT now(), value bytea);"
        "SET enable_seqscan = off"
    )

    async def consume() -> int:
        rows = await reader.fetch(
            "UPDATE queue SET visible = now() + interval '30 s' WHERE id = ANY(ARRAY("
            f" SELECT id FROM queue WHERE visible <= now() ORDER BY id LIMIT {FETCH} FOR UPDATE SKIP LOCKED"
            ")) RETURNING id, value"
        )
        for _, value in rows:
            load.handled(decode(value))
        if rows:
            await reader.execute("DELETE FROM queue WHERE id = ANY($1)", [id_ for id_, _ in rows])
        return len(rows)

    insert = "INSERT INTO queue (value) VALUES ($1)"
    return await _table(load, lambda event: pool.execute(insert, encode(event)), consume)


async def _raw_sqlite(load: Load) -> Publish:
    """The limit: group commit by hand, and a reader that keeps its offset only in memory."""
    path = Path(load.url.removeprefix("sqlite:///"))
    reader, writer, offset = connect_raw(path), RawWriter(path), 0
    load.stack.callback(writer.close)
    reader.execute("CREATE TABLE log (id INTEGER PRIMARY KEY, value BLOB)")

    async def consume() -> int:
        nonlocal offset
        rows = reader.execute("SELECT * FROM log WHERE id > ? LIMIT ?", (offset, FETCH)).fetchall()
        for _, value in rows:
            load.handled(decode(value))
        offset += len(rows)
        return len(rows)

    insert = "INSERT INTO log (value) VALUES (?)"
    return await _table(load, lambda event: writer.write((insert, (encode(event),))), consume)


async def _huey(load: Load) -> Publish:
    """One worker thread, which polls after 1 ms instead of the default 100 ms."""

    def handle(event: Order) -> None:
        load.handled_in_thread(event)

    path = load.url.removeprefix("sqlite:///")
    huey = import_module("huey").SqliteHuey(filename=path, fsync=True, results=False, timeout=60)
    task = huey.task()(handle)
    huey.create_consumer(periodic=False, initial_delay=0.001, max_delay=0.02).start()
    return lambda event: asyncio.to_thread(task, event)


PEERS: Mapping[str, Mapping[str, Callable[[Load], Awaitable[Publish]]]] = {
    "sqlite": {"raw": _raw_sqlite, "huey": _huey},
    "postgres": {"SQL by hand": _skip_locked},
    "redis": {"redis-py": _redis_py, "FastStream": _faststream_redis, "taskiq": _taskiq, "Celery": _celery},
    "kafka": {"confluent-kafka": _confluent_kafka, "FastStream": _faststream_kafka},
}
"""By engine. The first of each is the plain client."""
