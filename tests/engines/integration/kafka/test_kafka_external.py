"""Topics and consumer groups that are shared with programs that use plain confluent-kafka."""

import asyncio
import json
import secrets
from collections import Counter
from contextlib import AsyncExitStack
from dataclasses import dataclass

import pytest
from cloudevents.core.bindings import kafka as sdk
from cloudevents.core.v1.event import CloudEvent
from confluent_kafka import Producer
from confluent_kafka.admin import NewPartitions, NewTopic
from engines.integration.kafka.owner import Owner, collect, until
from lab import servers as lab

from coterie import App, Transaction
from coterie.errors import NotFound
from coterie.events import CloudEvents, Subscription, Topic
from coterie.testing import Cluster

pytestmark = [pytest.mark.nightly, pytest.mark.servers("kafka"), pytest.mark.asyncio(loop_scope="module")]


@dataclass(frozen=True)
class Click:
    page: str


async def test_keys_headers_and_tombstones_survive_both_ways(cluster: lab.Cluster) -> None:
    owner, app = await Owner(cluster).create(7), App("site")
    clicks = Topic(app, "clicks", Click | None, at=owner.url)
    events = collect(clicks)
    # Coterie itself uses the names `number` and `only`.
    headers = [("hop", b"a"), ("hop", b"\xff\0"), ("number", b"1"), ("only", b"others")]
    keys = [b"\0\0\0\x2a", b"\xfe", "thé".encode(), *(b"user-%d" % each for each in range(9))]
    values = {b'{"page":"/"}': Click("/"), None: None}
    await owner.write(*({"key": key, "value": value, "headers": headers} for key in keys for value in values))
    async with Cluster(app, nodes=1, lease_s=60, brokers=True):
        await until(lambda: len(events) == 24)
        assert {(each.raw_key, each.value) for each in events} == {
            (k, v) for k in keys for v in values.values()
        }
        assert {each.raw_headers for each in events} == {tuple(headers)}
        for each in events[:24]:
            await clicks.publish(each.value, key=each.raw_key, headers=each.raw_headers)
    found = await owner.read(48, partitions=7)
    assert set(Counter((each.key(), each.value(), each.partition()) for each in found).values()) == {2}
    assert all(each.headers()[-4:] == headers for each in found)


async def test_copied_and_forged_headers_make_no_group_skip_an_event(cluster: lab.Cluster) -> None:
    owner, app, seen = await Owner(cluster).create(1), App("reader"), list[int]()
    numbers = Topic(app, "numbers", int, at=owner.url)

    @numbers.subscribe(group="audit", concurrency=1)
    async def note(number: int) -> None:
        seen.append(number)

    async with Cluster(app, nodes=1, lease_s=60, brokers=True):
        await numbers.publish(0, id="ours")
        (ours,) = await owner.read(1)
        ((name, text),) = (each for each in ours.headers() if each[0].endswith("number"))
        await owner.write({"value": b"0", "headers": {name: text}})  # As a second relay would.
        forged = [{name: text}, {name.replace("number", "only"): b"others"}, {name: b"9" + text}]
        await owner.write(*({"value": b"%d" % n, "headers": each} for n, each in enumerate(forged, 1)))
        await numbers.publish(4, id="last")
        await until(lambda: 4 in seen)
    assert seen == [0, 1, 2, 3, 4]


async def test_bad_events_become_dead_letters_and_aborted_ones_are_skipped(cluster: lab.Cluster) -> None:
    owner, app = await Owner(cluster).create(1), App("site")
    clicks = Topic(app, "clicks", Click, at=owner.url)
    events = collect(clicks)

    def transactions() -> None:
        producer = Producer({**owner.options, "transactional.id": "owner"})
        producer.init_transactions()
        for page, end in (("aborted", producer.abort_transaction), ("kept", producer.commit_transaction)):
            producer.begin_transaction()
            producer.produce(owner.name, json.dumps({"page": page}))
            producer.flush()
            end()

    await owner.write({"key": b"\0", "value": b"no json"}, {"key": b"\0", "value": None})
    await owner.write({"key": b"\0", "value": b"x" * 2_000_000})
    async with Cluster(app, nodes=1, lease_s=60, brokers=True):
        await asyncio.to_thread(transactions)
        while (
            not events or await app.declared(Subscription)["collectors/clicks"].lag()
        ):  # A marker is no lag.
            await asyncio.sleep(0.1)
        assert [each.value for each in events] == [Click("kept")]
        dead = clicks.dead_letters._binding()
        while len(letters := [each.record for each in (await dead.log.read(dead.name, 0, 0)).records]) < 3:
            await asyncio.sleep(0.1)
        assert letters[0].value == b"no json"
        assert "tombstone" in dict(letters[1].headers)["error"]
        assert (letters[2].value, dict(letters[2].headers)["offset"]) == (
            b"",
            "2",
        )  # It is too large to copy.


async def test_outboxes_of_two_installations_do_not_hide_each_other(cluster: lab.Cluster) -> None:
    owner = await Owner(cluster).create(1)
    for count in (1, 2):  # Each has its own Store, and gives its event the number 1.
        app = App("site")
        numbers = Topic(app, "numbers", int, at=owner.url)
        events = collect(numbers, f"installation-{count}")
        async with Cluster(app, nodes=1, lease_s=60, brokers=True):
            await numbers.publish(count, id="through the outbox")
            await until(lambda: len(events) == count)  # noqa: B023


async def test_cloudevents_agree_with_the_sdk(cluster: lab.Cluster) -> None:
    owner, app = await Owner(cluster).create(1), App("site")
    clicks = Topic(app, "clicks", Click, at=owner.url, format=CloudEvents("/site", "click"))
    events = collect(clicks)
    attributes = {"id": "theirs", "source": "/", "type": "click", "specversion": "1.0"}
    theirs = CloudEvent({**attributes, "datacontenttype": "application/json"}, {"page": "/"})
    async with Cluster(app, nodes=1, lease_s=60, brokers=True):
        await clicks.publish_many([Click("/a"), Click("/b")])
        await clicks.publish(Click("/c"), id="ours")
        found = await owner.read(3)
        ours = [sdk.from_kafka_event(sdk.KafkaMessage(dict(m.headers()), None, m.value())) for m in found]
        assert [each.get_data()["page"] for each in ours] == ["/a", "/b", "/c"]
        assert (ours[2].get_id(), ours[2].get_source(), ours[2].get_type()) == ("ours", "/site", "click")
        assert len({dict(each.headers())["ce_id"] for each in found}) == 3
        modes = sdk.to_binary_event(theirs), sdk.to_structured_event(theirs)
        await owner.write(*({"value": each.value, "headers": each.headers} for each in modes))
        await until(lambda: len(events) == 5)
        assert [each.value for each in events if each.id == "theirs"] == [Click("/")] * 2


async def test_a_missing_topic_is_not_created(cluster: lab.Cluster) -> None:
    owner, app = Owner(cluster), App("site")
    Topic(app, "clicks", Click, at=owner.url)
    with pytest.raises(NotFound, match=f"has no topic '{owner.name}'"):
        async with Cluster(app, nodes=1, brokers=True):
            pass
    assert owner.name not in (await asyncio.to_thread(owner.admin.list_topics)).topics


async def test_added_partitions_are_consumed(cluster: lab.Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coterie.events.external.brokers._REFRESH_S", 0.2)
    owner, app = await Owner(cluster).create(1), App("site")
    numbers = Topic(app, "numbers", int, at=f"{owner.url}?topic.metadata.refresh.interval.ms=500")
    events = collect(numbers)
    async with (
        Cluster(app, nodes=2, lease_s=60, brokers=True),
        numbers._binding().tail.reader("latest") as reader,
    ):
        await asyncio.wrap_future(owner.admin.create_partitions([NewPartitions(owner.name, 3)])[owner.name])
        await until(lambda: numbers.partitions == 3)
        for number in range(12):
            await numbers.publish(number, key=str(number), id=str(number))
        await until(lambda: len(events) == 12)
        assert {each.partition for each in events} == {0, 1, 2}
        assert {(await reader.next()).value for _ in events} == set(range(12))


async def share_a_group(cluster: lab.Cluster, assignor: str) -> Counter[int]:
    """Pass a group from the plain client to Coterie and back. Return how often each event was handled."""
    owner, app = await Owner(cluster).create(4), App("site")
    classic = {"partition.assignment.strategy": assignor, "heartbeat.interval.ms": "300"}
    options = {"group.protocol": "consumer"} if assignor == "broker" else classic
    numbers = Topic(app, "numbers", int, at=owner.url, settings=options)
    ours, theirs, sent = list[int](), list[int](), list[int]()

    @numbers.subscribe(group="pricing")
    async def price(number: int) -> None:
        ours.append(number)

    async def write() -> set[int]:
        """Write an event to each partition, and wait until all are handled."""
        sent.extend(new := range(len(sent), len(sent) + 4))
        await owner.write(*({"value": str(each), "partition": each % 4} for each in new))
        await until(lambda: {*ours, *theirs} == set(sent))
        return set(new)

    async with AsyncExitStack() as stack:
        async with owner.member(options, theirs):
            await write()
            await stack.enter_async_context(Cluster(app, nodes=1, lease_s=60, brokers=True))
            while len((await write()).intersection(ours)) != 2:
                await asyncio.sleep(0.2)
        await write()
        async with owner.member(options, theirs):
            while len((await write()).intersection(theirs)) != 2:
                await asyncio.sleep(0.2)
            await stack.aclose()
            await write()
    return Counter(ours + theirs)


@pytest.mark.parametrize("assignor", ["range", "cooperative-sticky", "broker"])
async def test_a_shared_group_handles_each_event_once(cluster: lab.Cluster, assignor: str) -> None:
    assert set((await share_a_group(cluster, assignor)).values()) == {1}


async def test_a_shared_group_has_effects_once_when_a_node_dies(cluster: lab.Cluster) -> None:
    owner, app = await Owner(cluster).create(4), App("site")
    numbers, counts = Topic(app, "numbers", int, at=owner.url), app.map("counts", int)
    begun: list[int] = []

    @numbers.subscribe(group="counters", concurrency=1)
    async def count(number: int, txn: Transaction) -> None:
        begun.append(number)
        await asyncio.sleep(0.02)
        txn.put(counts, str(number), await txn.get(counts, str(number), 0) + 1)

    await owner.write(*({"value": str(each), "partition": each % 4} for each in range(200)))
    async with Cluster(app, nodes=1, lease_s=3, brokers=True) as nodes:
        await until(lambda: len(begun) > 20)
        await nodes.add()
        await nodes.kill(0)
        while await count.lag():
            await asyncio.sleep(0.1)
        assert [await counts.get(str(each)) for each in range(200)] == [1] * 200


async def test_an_event_that_the_broker_refuses_fails_only_its_own_publish(cluster: lab.Cluster) -> None:
    owner = Owner(cluster)
    settings = {"max.message.bytes": "30000", "cleanup.policy": "compact"}
    await asyncio.wrap_future(
        owner.admin.create_topics([NewTopic(owner.name, 1, 1, config=settings)])[owner.name]
    )
    app = App("site")
    texts = Topic(app, "texts", str, at=owner.url)
    keys = ["" if number == 7 else f"key{number}" for number in range(40)]
    async with Cluster(app, nodes=1, lease_s=60, brokers=True):
        publishes = (texts.publish(secrets.token_hex(2000), key=key) for key in keys)
        errors = await asyncio.gather(*publishes, return_exceptions=True)
    assert [number for number, error in enumerate(errors) if error] == [7]
