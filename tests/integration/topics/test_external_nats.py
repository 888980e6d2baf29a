"""A topic that belongs to others: a subject of NATS, written and read by programs without Coterie."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from dataclasses import dataclass
from typing import Any

import nats
import pytest
from nats.js.api import ConsumerConfig

from coterie import App, Transaction
from coterie.engines.nats.config import NatsConfig
from coterie.engines.nats.external import open_topic
from coterie.engines.nats.external_subject import NatsSubject
from coterie.errors import InvalidConfiguration, NotFound, Unavailable
from coterie.events import CloudEvents, Raw
from coterie.ports.log import Record
from coterie.ports.queue import Message
from coterie.ports.system import SystemEntropy
from coterie.testing import Cluster, lab

pytestmark = [pytest.mark.exhaustive, pytest.mark.servers("nats")]


@dataclass(frozen=True)
class Click:
    page: str
    count: int = 1


@pytest.fixture
async def server() -> AsyncIterator[str]:
    async with lab.start("nats") as cluster:
        yield cluster.url.partition("?")[0]


async def test_a_subject_of_others_is_read_and_written(server: str) -> None:
    client = await nats.connect(server)
    jetstream = client.jetstream()
    await jetstream.add_stream(name="site", subjects=["site.*"])
    await jetstream.publish("site.other", b"not ours")
    await jetstream.publish(
        "site.clicks", b'{"page": "/", "browser": "lynx"}', headers={"Key": "a", "X": "1"}
    )

    app = App("reader")
    clicks = app.topic("clicks", Click, at=f"{server}/site.clicks")
    told = app.topic("told", Click, at=f"{server}/site.told", format=CloudEvents("/reader", "click"))
    raw = app.topic("raw", bytes, at=f"{server}/site.raw", format=Raw())
    counts = app.map("counts", int)

    @clicks.subscribe(group="counters")
    async def count(click: Click, txn: Transaction) -> None:
        txn.put(counts, click.page, await txn.get(counts, click.page, 0) + click.count)
        txn.publish(told, click)

    async with Cluster(app, nodes=2), asyncio.timeout(60):
        await clicks.publish(Click("/", 5))
        await jetstream.publish("site.clicks", b"no json")
        async for event in clicks.read(start="earliest"):
            assert (event.value, event.key, event.headers["X"]) == (Click("/"), "a", "1")
            break
        while await counts.get("/") != 6:
            await asyncio.sleep(0.01)
        consumer = await jetstream.pull_subscribe("site.told")
        messages: list[Any] = []
        while len(messages) < 2:
            messages += await consumer.fetch(2 - len(messages), timeout=10)
        assert {json.loads(message.data).get("count", 1) for message in messages} == {1, 5}
        assert messages[0].headers["ce-type"] == "click"
        await jetstream.publish("site.told", b'{"specversion": "1.0", "data": {"page": "/whole"}}')
        found = []
        async for event in told.read(start="earliest"):
            found.append(event.value.page)
            if len(found) == 3:
                break
        assert found == ["/", "/", "/whole"]
        async for letter in _letters(clicks):
            assert b"no json" in letter
            break
        await raw.publish(b"\x00\x01")
        async for bytes_event in raw.read(start="earliest"):
            assert bytes_event.value == b"\x00\x01"
            break
    await client.close()


async def _letters(topic: Any) -> AsyncIterator[bytes]:
    dead = topic.dead_letters.binding()
    while True:
        for stored in (await dead.log.read(dead.name, 0, 0)).records:
            yield stored.record.value
        await asyncio.sleep(0.05)


async def test_a_durable_consumer_is_shared(server: str) -> None:
    client = await nats.connect(server)
    jetstream = client.jetstream()
    await jetstream.add_stream(name="jobs", subjects=["jobs"], retention="workqueue")
    app = App("worker")
    jobs, counts = app.topic("jobs", int, at=f"{server}/jobs?consumer=workers"), app.map("counts", int)

    @jobs.subscribe(group="workers")
    async def work(job: int, txn: Transaction) -> None:
        txn.put(counts, str(job), await txn.get(counts, str(job), 0) + 1)

    with pytest.raises(InvalidConfiguration, match="has no consumer 'workers'"):
        async with Cluster(app, nodes=1):
            pass
    other = await jetstream.pull_subscribe("jobs", "workers", config=ConsumerConfig(ack_wait=600))
    for job in range(20):
        await jetstream.publish("jobs", b"%d" % job)
    done, abandoned = await other.fetch(2, timeout=60)
    await done.ack_sync(60)
    async with Cluster(app, nodes=1, lease_s=60):
        await abandoned.nak()
        await jobs.publish(20)
        while None in (found := [await counts.get(str(job)) for job in range(21)])[1:]:
            await asyncio.sleep(0.05)
        assert found == [None] + [1] * 20
        while (await jetstream.stream_info("jobs")).state.messages:  # Until all are acknowledged.
            await asyncio.sleep(0.05)
    await client.close()


async def test_a_redelivered_message_keeps_its_id(server: str) -> None:
    client = await nats.connect(server)
    await client.jetstream().add_stream(name="jobs", subjects=["jobs"], retention="workqueue")
    await client.jetstream().add_consumer("jobs", durable_name="workers")
    await client.close()
    async with AsyncExitStack() as stack:
        queue, subject = (
            open_topic(f"{server}/jobs{each}", entropy=SystemEntropy()) for each in ("?consumer=workers", "")
        )
        stack.push_async_callback(queue.close)
        stack.push_async_callback(subject.close)
        receiving = asyncio.create_task(queue.receive(10))
        assert not (await asyncio.wait([receiving], timeout=0.7))[0]  # An empty pull is no error.
        await queue.send([Message(Record(b"job", "key"), "sent twice")] * 2)
        (first,) = await receiving
        await queue.release()
        assert await queue.receive(10) == [first] == [Message(Record(b"job", "key"), first.id)]
        with pytest.raises(InvalidConfiguration, match="deletes acknowledged messages"):
            await subject.read(0, 0, limit=1)


async def test_what_is_missing_is_reported(server: str) -> None:
    app = App("lost")
    app.topic("clicks", Click, at=f"{server}/nobody.keeps")
    with pytest.raises(NotFound, match="keeps the subject 'nobody"):
        async with Cluster(app, nodes=1):
            pass
    for url, error in ((server, InvalidConfiguration), (f"{server}/a.*", InvalidConfiguration)):
        app = App("wrong")
        app.topic("clicks", Click, at=url)
        with pytest.raises(error, match="names no subject"):
            async with Cluster(app, nodes=1):
                pass
    app = App("many")
    app.topic("clicks", Click, at=f"{server}/x", partitions=2)
    client = await nats.connect(server)
    await client.jetstream().add_stream(name="x", subjects=["x"])
    with pytest.raises(InvalidConfiguration, match="2 partitions"):
        async with Cluster(app, nodes=1):
            pass
    await client.close()


async def test_copied_and_forged_headers_make_no_group_skip_an_event(server: str) -> None:
    app, seen = App("reader"), list[int]()
    numbers = app.topic("numbers", int, at=f"{server}/numbers")

    @numbers.subscribe(group="audit", concurrency=1)
    async def note(number: int) -> None:
        seen.append(number)

    async with await nats.connect(server) as client:
        jetstream = client.jetstream()
        await jetstream.add_stream(name="site", subjects=["numbers"])
        theirs = await jetstream.subscribe("numbers")
        async with Cluster(app, nodes=1, lease_s=60):
            await numbers.publish(0, id="ours")
            headers = (await theirs.next_msg(timeout=None)).headers or {}
            ((name, text),) = (each for each in headers.items() if each[0].endswith("number"))
            await jetstream.publish("numbers", b"0", headers={name: text})  # As a second relay would.
            forged = [{name: text}, {name.replace("number", "only"): "others"}, {name: "9" + text}]
            for number, each in enumerate(forged, 1):
                await jetstream.publish("numbers", b"%d" % number, headers=each)
            await numbers.publish(4, id="last")
            while 4 not in seen:
                await asyncio.sleep(0.01)
    assert seen == [0, 1, 2, 3, 4]


async def test_a_huge_id_of_a_queued_message_is_hashed(server: str) -> None:
    app, seen = App("reader"), asyncio.Queue[int]()
    numbers = app.topic("numbers", int, at=f"{server}/numbers?consumer=c", format=CloudEvents("/a", "b"))
    numbers.subscribe(group="audit")(seen.put)
    async with await nats.connect(server) as client:
        jetstream = client.jetstream()
        await jetstream.add_stream(name="site", subjects=["numbers"])
        await jetstream.add_consumer("site", ConsumerConfig(durable_name="c"))
        await jetstream.publish("numbers", b'{"specversion": "1.0", "data": 7}', headers={"id": "x" * 30_000})
    async with Cluster(app, nodes=1, lease_s=60):
        assert await seen.get() == 7
        async for event in numbers.read(start="earliest"):
            assert len(event.id) == 64
            break


async def test_a_subject_is_found_again_in_another_stream(server: str) -> None:
    async with AsyncExitStack() as stack:
        client = await nats.connect(server)
        stack.push_async_callback(client.close)
        jetstream = client.jetstream()
        await jetstream.add_stream(name="old", subjects=["site.*"])
        topic = NatsSubject(NatsConfig.from_url(server), "site.clicks", SystemEntropy())
        stack.push_async_callback(topic.close)
        await topic.bounds(0)
        await jetstream.delete_stream("old")
        with pytest.raises(Unavailable):
            await topic.bounds(0)
        await jetstream.add_stream(name="new", subjects=["site.*"])
        await jetstream.publish("site.clicks", b"1")
        assert [each.record.value for each in (await topic.read(0, 0, limit=5)).records] == [b"1"]
