"""Quorum queues of a program that knows nothing of Coterie, on a real broker."""

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass
from itertools import count
from typing import Any

import aiormq
import pytest
import pytest_asyncio
from lab import servers as lab

from coterie import App, Retry, Transaction
from coterie.engines.api import SharedClients
from coterie.engines.rabbitmq.queue import open_topic
from coterie.errors import InvalidArgument, InvalidConfiguration, Overloaded, Unavailable
from coterie.events import CloudEvents, Event, Topic
from coterie.events.external import queues
from coterie.events.ops.admin import replay_dead_letters
from coterie.events.storage import bodies
from coterie.testing import Cluster

pytestmark = [pytest.mark.nightly, pytest.mark.servers("rabbitmq"), pytest.mark.asyncio(loop_scope="module")]

_names = count()


@dataclass(frozen=True)
class Job:
    number: int
    customer: str = "ada"


class Owner:
    """The program that owns a queue."""

    def __init__(self, server: str) -> None:
        self.server = server
        self.queue = f"jobs-{next(_names)}"
        self.url = f"{server}/{self.queue}"

    async def connect(self) -> None:
        self.connection = await aiormq.connect(self.server)
        self.channel = await self.connection.channel()
        await self.channel.queue_declare(self.queue, durable=True, arguments={"x-queue-type": "quorum"})

    async def send(self, body: bytes, **properties: Any) -> None:
        given = aiormq.spec.Basic.Properties(**properties)
        await self.channel.basic_publish(body, routing_key=self.queue, properties=given)

    async def send_jobs(self, numbers: Sequence[int]) -> None:
        await asyncio.gather(
            *(self.send(b'{"number": %d}' % each, message_id=f"job-{each}") for each in numbers)
        )

    async def take(self) -> Any:
        while not (message := await self.channel.basic_get(self.queue, no_ack=True)).body:
            await asyncio.sleep(0.01)
        return message

    async def state(self) -> Any:
        return await self.channel.queue_declare(self.queue, passive=True)


@pytest_asyncio.fixture(loop_scope="module")
async def owner(broker: lab.Cluster) -> AsyncIterator[Owner]:
    program = Owner(broker.url)
    await program.connect()
    yield program
    await program.connection.close()


def ledger(url: str) -> tuple[App, Callable[[int], Awaitable[list[int]]]]:
    """Return an app that notes each job in a transaction, and a function that waits for a job."""
    app = App("worker")
    jobs = Topic(app, "jobs", Job, at=url, key=lambda job: job.customer, partitions=2)
    done = app.map("done", list[int])

    @jobs.subscribe(group="ledger")
    async def note(job: Job, txn: Transaction) -> None:
        txn.put(done, job.customer, [*await txn.get(done, job.customer, []), job.number])

    async def up_to(number: int) -> list[int]:
        while number not in (found := await done.get("ada") or []):
            await asyncio.sleep(0.02)
        return found

    return app, up_to


async def test_keys_headers_and_properties_arrive(owner: Owner) -> None:
    app, seen = App("worker"), asyncio.Queue[Event[Job]]()
    Topic(app, "jobs", Job, at=owner.url).subscribe_events(group="all")(seen.put)
    headers = {"key": "k", "tries": 3, "path": ["a"], "raw": bytearray(b"\xff"), "only": "them"}
    await owner.send(b'{"number": 1}', message_id="m-1", correlation_id="c-1", headers=headers)
    async with Cluster(app, nodes=1, brokers=True):
        event = await seen.get()
    assert (event.value, event.key, event.id) == (Job(1), "k", "m-1")
    wanted = {"tries": "3", "path": '["a"]', "only": "them", "amqp-correlation-id": "c-1"}
    assert wanted.items() <= event.headers.items()
    assert ("raw", b"\xff") in event.raw_headers
    assert (await owner.state()).message_count == 0


async def test_an_app_without_a_subscriber_only_sends(owner: Owner) -> None:
    app = App("sender")
    jobs = Topic(
        app, "jobs", Job, at=owner.url, key=lambda job: job.customer, format=CloudEvents("/a", "job")
    )

    @app.transactional
    async def order(txn: Transaction) -> None:
        txn.add(jobs.event(Job(2)))

    async with Cluster(app, nodes=1, brokers=True):
        await jobs.publish(Job(1), id="first", headers={"amqp-reply-to": "me", "raw": b"\xff"})
        sent = (await owner.take()).header.properties
        assert (sent.message_id, sent.reply_to, sent.delivery_mode) == ("first", "me", 2)
        assert sent.content_type == "application/json"
        assert {"key": "ada", "raw": b"\xff", "cloudEvents_id": "first"}.items() <= sent.headers.items()
        await order()
        assert json.loads((await owner.take()).body)["number"] == 2
        await jobs.publish_many(map(Job, range(120)))
        assert [json.loads((await owner.take()).body)["number"] for _ in range(120)] == list(range(120))
        assert (await owner.state()).consumer_count == 0


async def test_an_exchange_routes_by_key(owner: Owner) -> None:
    await owner.channel.queue_bind(owner.queue, "amq.topic", "eu.*")
    app, seen = App("worker"), asyncio.Queue[Event[Job]]()
    jobs = Topic(app, "jobs", Job, at=f"{owner.url}?exchange=amq.topic&key_header=")
    jobs.subscribe_events(group="all")(seen.put)
    async with Cluster(app, nodes=1, brokers=True):
        with pytest.raises(InvalidArgument, match="no binding"):
            await jobs.publish(Job(1), key="us.ny")
        await jobs.publish(Job(2), key="eu.fr")
        assert (await seen.get()).key == "eu.fr"


async def test_an_unroutable_message_holds_up_only_itself(owner: Owner) -> None:
    await owner.channel.queue_bind(owner.queue, "amq.direct", "bound")
    app = App("sender")
    numbers = Topic(app, "numbers", int, at=f"{owner.server}/?exchange=amq.direct&key_header=")
    keys = ["bound", "unbound", "bound"]

    @app.transactional
    async def publish_together(txn: Transaction) -> None:
        for number, key in enumerate(keys, 3):
            txn.add(numbers.event(number, key=key))

    async with Cluster(app, nodes=1, brokers=True) as cluster:
        publishing = [numbers.publish(number, key=key) for number, key in enumerate(keys)]
        errors = await asyncio.gather(*publishing, return_exceptions=True)
        assert [error is None for error in errors] == [True, False, True]
        await publish_together()
        assert await cluster.published(numbers.dead_letters) == [4]
    assert [(await owner.take()).body for _ in range(4)] == [b"0", b"2", b"3", b"5"]
    assert (await owner.state()).message_count == 0
    numbers.subscribe(group="all")(asyncio.Queue[int]().put)
    with pytest.raises(InvalidConfiguration, match="a subscription needs a queue"):
        async with Cluster(app, nodes=1, brokers=True):
            pass


async def test_a_missing_queue_and_a_full_one_are_reported(owner: Owner) -> None:
    app = App("sender")
    jobs = Topic(app, "jobs", Job, at=f"{owner.server}/small")
    with pytest.raises(InvalidConfiguration, match="its owner must declare it"):
        async with Cluster(app, nodes=1, brokers=True):
            pass
    await owner.channel.queue_declare(
        "small", durable=True, arguments={"x-max-length": 1, "x-overflow": "reject-publish"}
    )
    async with Cluster(app, nodes=1, brokers=True):
        await jobs.publish(Job(1))
        with pytest.raises(Overloaded, match="may be full"):
            await jobs.publish(Job(2))


async def test_an_outbox_drains_into_a_queue_that_is_shorter_than_its_batch(owner: Owner) -> None:
    owner.queue = "short"
    limits = {"x-max-length": 2, "x-overflow": "reject-publish"}
    await owner.channel.queue_declare("short", durable=True, arguments=limits)
    app = App("sender")
    jobs = Topic(app, "jobs", Job, at=f"{owner.server}/short")

    @app.transactional
    async def order(txn: Transaction) -> None:
        for number in range(8):
            txn.add(jobs.event(Job(number)))

    async with Cluster(app, nodes=1, brokers=True):
        await order()
        assert {json.loads((await owner.take()).body)["number"] for _ in range(8)} == set(range(8))


async def test_bad_messages_do_not_hold_up_the_others(owner: Owner) -> None:
    app, seen = App("worker"), asyncio.Queue[Event[Job]]()
    jobs = Topic(app, "jobs", Job, at=owner.url)

    @jobs.subscribe_events(group="picky", retry=Retry(attempts=3, base_s=0.01))
    async def work(event: Event[Job]) -> None:
        if event.value.number == 0 or event.attempt == 1:
            raise ValueError("not now")
        await seen.put(event)

    await owner.send(bytes(2_000_000))
    await owner.send(b"no json")
    await owner.send_jobs([0, 1])
    async with Cluster(app, nodes=1, brokers=True):
        event = await seen.get()
        assert (event.value, event.attempt) == (Job(1), 2)
        dead = jobs.dead_letters._binding()
        while len(letters := (await dead.log.read(dead.name, 0, 0)).records) < 3:
            await asyncio.sleep(0.02)
        assert {each.record.value for each in letters} == {bytes(2_000_000), b"no json", b'{"number": 0}'}
    assert (await owner.state()).message_count == 0


async def test_a_large_message_is_handled_and_replayed_and_leaves_with_its_records(
    owner: Owner, monkeypatch: pytest.MonkeyPatch
) -> None:
    app, seen, is_fixed = App("archive"), asyncio.Queue[str](), []
    documents = Topic(app, "documents", str, at=owner.url)
    texts = [f"{number}{'x' * 5_000_000}" for number in range(4)]

    @documents.subscribe_events(group="storing", retry=Retry(attempts=1))
    async def store(event: Event[str]) -> None:
        assert not [name for name in event.headers if name.startswith("coterie")]
        assert is_fixed or event.value != texts[0]
        await seen.put(event.value)

    for text in texts:
        await owner.send(json.dumps(text).encode())
    async with Cluster(app, nodes=1, brokers=True) as cluster:
        runtime = cluster.nodes[0].runtime
        logs = [each._binding().log for each in (documents, documents.dead_letters)]
        assert [await seen.get() == text for text in texts[1:]] == [True] * 3
        await cluster.run_until_idle()
        monkeypatch.setattr(bodies, "_CLOCK_ERROR_S", 2)
        await logs[0].bodies.sweep(logs)
        is_fixed.append(True)
        assert await replay_dead_letters(runtime, "documents", all_=True) == 1
        assert await seen.get() == texts[0]
        await cluster.run_until_idle()
        for log, name in zip(logs, ("documents", documents.dead_letters.name), strict=True):
            for partition in range(log._topic.partitions):
                await log.trim(
                    f"archive.{name}", partition, (await log.bounds(f"archive.{name}", partition)).next
                )
        await cluster.advance(10)
        await logs[0].bodies.sweep(logs)
        assert not (await runtime.ports.store.scan("archive/topic/body")).entries


async def test_unreadable_properties_stop_the_inbox(
    owner: Owner, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    marshal = aiormq.spec.Basic.Properties.marshal
    with monkeypatch.context() as patch:
        patch.setattr(
            aiormq.spec.Basic.Properties, "marshal", lambda self: marshal(self).replace(b"??", b"\xff\xff")
        )
        await owner.send(b"{}", message_id="??")
    async with Cluster(ledger(owner.url)[0], nodes=1, brokers=True):
        while "must be UTF-8" not in caplog.text:
            await asyncio.sleep(0.02)


async def test_a_backlog_stays_in_the_queue_for_other_consumers(
    owner: Owner, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(queues, "_STALL_S", 1.5)
    app, ours, go = App("worker"), asyncio.Queue[int](), asyncio.Event()

    @Topic(app, "jobs", Job, at=owner.url).subscribe(group="slow", concurrency=4)
    async def work(job: Job) -> None:
        await ours.put(job.number)
        await go.wait()

    await owner.send_jobs(range(100))
    async with Cluster(app, nodes=1, brokers=True):
        handled = [await ours.get()]
        while (await owner.state()).consumer_count:
            await asyncio.sleep(0.05)
        assert (await owner.state()).message_count >= 100 - 3 * 4
        handled += [json.loads((await owner.take()).body)["number"] for _ in range(80)]
        go.set()
        handled += [await ours.get() for _ in range(19)]
    assert sorted(handled) == list(range(100))


async def test_a_failing_key_does_not_stop_the_inbox(owner: Owner) -> None:
    app, reached = App("worker"), asyncio.Event()
    jobs = Topic(app, "jobs", Job, at=owner.url, key=lambda job: job.customer)

    @jobs.subscribe(group="patient", concurrency=2, retry=Retry(attempts=100, base_s=5, longest_s=60))
    async def work(job: Job) -> None:
        if job.customer == "ada":
            raise ValueError("not now")
        reached.set()

    await owner.send_jobs(range(20))
    await owner.send(b'{"number": 20, "customer": "bob"}')
    async with Cluster(app, nodes=1, brokers=True):
        await reached.wait()


def fail_once(patch: pytest.MonkeyPatch, point: str) -> asyncio.Event:
    """Interrupt the inbox the first time that it gets to `point`. Return an event that is set then."""
    commit, reached = queues.Inbox._commit, asyncio.Event()

    async def failing(self: queues.Inbox, pending: Any) -> None:
        if reached.is_set() or point != "before the commit":
            await commit(self, pending)
        if not reached.is_set():
            reached.set()
            raise Unavailable("no answer") if point == "lost answer" else RuntimeError("crash")

    patch.setattr(queues.Inbox, "_commit", failing)
    return reached


async def handled_despite(point: str, owner: Owner, patch: pytest.MonkeyPatch) -> list[int]:
    reached, (app, up_to) = fail_once(patch, point), ledger(owner.url)
    await owner.send_jobs(range(20))
    async with Cluster(app, nodes=1, brokers=True):
        await reached.wait()
        await owner.send_jobs([20])
        return await up_to(20)


@pytest.mark.parametrize("point", ["before the commit", "after the commit", "lost answer"])
async def test_effects_happen_once(point: str, owner: Owner, monkeypatch: pytest.MonkeyPatch) -> None:
    assert sorted(await handled_despite(point, owner, monkeypatch)) == list(range(21))


async def test_a_queue_that_is_declared_again_is_read_again(owner: Owner) -> None:
    app, up_to = ledger(owner.url)
    async with Cluster(app, nodes=1, brokers=True):
        await owner.send_jobs([0])
        await up_to(0)
        await owner.channel.queue_delete(owner.queue)
        await owner.connection.close()
        await owner.connect()
        await owner.send_jobs([1])
        assert await up_to(1) == [0, 1]


async def test_a_queue_is_replaced_while_its_consumer_is_busy(owner: Owner) -> None:
    queue = open_topic(owner.url, settings={}, clients=SharedClients())
    try:
        for number in range(3):
            await owner.send_jobs([number])
            assert [each.id for each in await queue.receive(1)] == [f"job-{number}"]
            await queue.acknowledge()
            await owner.channel.queue_delete(owner.queue)
            await owner.connection.close()
            await owner.connect()
    finally:
        await queue.close()


async def test_each_message_counts_once_while_nodes_and_the_broker_are_killed(
    crash: Callable[[str], Awaitable[None]], owner: Owner
) -> None:
    app, up_to = ledger(owner.url)
    await owner.send_jobs([number // 2 for number in range(1200)])  # The sender repeats each message.
    await owner.connection.close()
    async with Cluster(app, nodes=2, brokers=True) as cluster:
        await up_to(0)
        await crash(owner.queue)
        await owner.connect()
        await owner.send_jobs(range(600, 900))
        await up_to(600)
        for _ in range(2):
            await cluster.kill(0)
            await cluster.add()
        await app.declared(Topic)["jobs"].publish(Job(900), id="last")
        assert sorted(await up_to(900)) == list(range(901))


async def test_a_huge_id_of_a_queued_message_is_hashed(owner: Owner) -> None:
    app, seen = App("reader"), asyncio.Queue[int]()
    numbers = Topic(app, "numbers", int, at=owner.url, format=CloudEvents("/a", "b"), partitions=1)
    numbers.subscribe(group="audit")(seen.put)
    await owner.send(b'{"specversion": "1.0", "type": "b", "data": 7}', headers={"id": "x" * 30_000})
    async with Cluster(app, nodes=1, lease_s=60, brokers=True):
        assert await seen.get() == 7
        async for event in numbers.read(start="earliest"):
            assert len(event.id) == 64
            break


async def test_a_message_with_a_known_id_is_dropped_only_if_its_body_is_the_same(owner: Owner) -> None:
    app, seen = App("reader"), asyncio.Queue[int]()
    Topic(app, "numbers", int, at=owner.url).subscribe(group="audit")(seen.put)
    for body in (b"1", b"2", b"2"):
        await owner.send(body, message_id="reused")
    async with Cluster(app, nodes=1, lease_s=60, brokers=True), asyncio.timeout(30):
        assert [await seen.get() for _ in range(2)] == [1, 2]
        for body in (b"1", b"2", b"3"):
            await owner.send(body, message_id="reused")
        assert await seen.get() == 3
