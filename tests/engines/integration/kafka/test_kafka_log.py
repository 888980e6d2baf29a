"""The log on a real broker: what an append becomes there, and what it refuses."""

import asyncio
import struct
from contextlib import suppress
from pathlib import Path

import pytest
from confluent_kafka import Consumer, TopicPartition
from confluent_kafka import admin as acl
from confluent_kafka.admin import AdminClient, NewTopic
from lab import servers as lab
from lab.conformance.log.fixture import append, everything, values

from coterie._core.ports import Durability
from coterie._core.ports.log import Record
from coterie._core.system import SystemClock, SystemEntropy
from coterie.engines.api import SharedClients
from coterie.engines.kafka import prefetch
from coterie.engines.kafka.clients import KafkaAppender
from coterie.engines.kafka.config import KafkaConfig
from coterie.engines.kafka.engine import KafkaEngine, open_engine
from coterie.engines.kafka.external import open_topic
from coterie.errors import InvalidConfiguration, NotFound, Outcome, PermissionDenied, TooLarge, Unavailable

pytestmark = [pytest.mark.nightly, pytest.mark.servers("kafka")]

WRITERS, ROUNDS, TOGETHER = 4, 15, 400


async def opened(url: str) -> KafkaEngine:
    return await open_engine(url, clock=SystemClock(), entropy=SystemEntropy())


def batches(cluster: lab.Cluster, topic: str) -> list[int]:
    """Return how many records each batch of a partition has, as the broker has stored them."""
    (file,) = (cluster.members[0].data / f"coterie.{topic}-0").glob("*.log")
    return list(_batches(file))


def _batches(file: Path) -> list[int]:
    data, place, found = file.read_bytes(), 0, []
    while place < len(data):
        (length,) = struct.unpack_from(">i", data, place + 8)
        (count,) = struct.unpack_from(">i", data, place + 57)
        found.append(count)
        place += 12 + length
    return found


async def write(cluster: lab.Cluster, topic: str) -> None:
    """Append from several clients at once, more than one packet each time."""
    engines = [await opened(cluster.engine_url) for _ in range(WRITERS)]
    await engines[0].log.create(topic, 1)

    async def append(engine: KafkaEngine) -> None:
        for _ in range(ROUNDS):
            with suppress(Unavailable):  # The client notices some torn appends. The files show all.
                await engine.log.append(topic, 0, [Record(b"x" * 300)] * TOGETHER)

    await asyncio.gather(*map(append, engines))
    for engine in engines:
        await engine.close()


@pytest.mark.asyncio(loop_scope="module")
async def test_kafka_stores_each_append_as_one_batch(cluster: lab.Cluster) -> None:
    await write(cluster, "whole")
    assert batches(cluster, "whole") == [TOGETHER] * (WRITERS * ROUNDS)


@pytest.mark.asyncio(loop_scope="module")
async def test_a_producer_without_batching_tears_appends(
    cluster: lab.Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(KafkaAppender.SETTINGS, "linger.ms", 0)
    for attempt in range(20):  # The producer's thread has to wake up in the middle of an append.
        await write(cluster, topic := f"torn-{attempt}")
        if min(batches(cluster, topic)) < TOGETHER:
            return
    pytest.fail("no append was torn")


@pytest.mark.asyncio(loop_scope="module")
async def test_other_programs_read_the_records(cluster: lab.Cluster) -> None:
    engine = await opened(cluster.engine_url)
    await engine.log.create("shop.orders", 2)
    await engine.log.append("shop.orders", 1, [Record(b"{}", "tea", (("trace", "1"),)), Record(b"")])
    await engine.close()
    servers = {"bootstrap.servers": str(cluster.addresses[0]), "group.id": "others"}
    consumer = Consumer(servers)
    consumer.assign([TopicPartition("coterie.shop.orders", 1, 0)])
    first, second = await asyncio.to_thread(consumer.consume, 2, 60)
    consumer.close()
    assert (first.key(), first.value(), first.headers()) == (b"tea", b"{}", [("trace", b"1")])
    assert (second.key(), second.value(), second.headers()) == (None, b"", None)


@pytest.mark.asyncio(loop_scope="module")
async def test_a_topic_with_weaker_durability_settings_is_refused(cluster: lab.Cluster) -> None:
    admin = AdminClient({"bootstrap.servers": str(cluster.addresses[0])})
    for future in admin.create_topics([NewTopic("coterie.weak", 1, 1)]).values():
        await asyncio.wrap_future(future)
    engine = await opened(cluster.engine_url)
    with pytest.raises(
        InvalidConfiguration, match=r"coterie\.weak in Kafka has retention\.ms=604800000, not -1"
    ):
        await engine.log.create("weak", 1)
    with pytest.raises(TooLarge, match="an append must have at most"):
        await engine.log.append("weak", 0, [Record(b"x" * 1_000_000)] * 9)
    await engine.close()


@pytest.mark.asyncio(loop_scope="module")
async def test_too_few_brokers_are_refused(cluster: lab.Cluster) -> None:
    single, one_of_two = await opened(cluster.url), await opened(f"{cluster.url},127.0.0.1:1")
    with pytest.raises(InvalidConfiguration, match="replication factor of 3"):
        await one_of_two.log.create("lonely", 1)
    await single.log.create("lonely", 1)
    with pytest.raises(InvalidConfiguration, match=r"1 replicas, not 3; min\.insync\.replicas=1, not 2"):
        await one_of_two.log.create("lonely", 1)
    await asyncio.gather(single.close(), one_of_two.close())


@pytest.mark.asyncio(loop_scope="module")
async def test_an_append_does_not_bring_a_deleted_topic_back(cluster: lab.Cluster) -> None:
    writer, other = await opened(cluster.url), await opened(cluster.url)
    await writer.log.create("deleted", 1)
    await other.log.delete("deleted")
    with pytest.raises(NotFound):
        await writer.log.append("deleted", 0, [Record(b"late")])
    assert "deleted" not in await other.log.topics()
    await asyncio.gather(writer.close(), other.close())


@pytest.mark.asyncio(loop_scope="module")
async def test_readers_far_apart_get_all_records(
    cluster: lab.Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """There are more readers than consumers, and their windows fill up many times."""
    monkeypatch.setattr(prefetch, "_WINDOW_BYTES", 100_000)
    engine, texts = await opened(cluster.url), [b"%1000d" % index for index in range(6000)]
    await engine.log.create("long", 1)
    for first in range(0, len(texts), 100):
        await append(engine.log, *texts[first : first + 100], topic="long")
    starts = range(0, len(texts), 900)
    found = await asyncio.gather(
        *(everything(engine.log, topic="long", offset=at, limit=70) for at in starts)
    )
    assert [values(each) for each in found] == [texts[at:] for at in starts]
    await engine.close()


@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.parametrize("broken", [False, True])
async def test_prefetched_records_end_with_their_trim_or_topic(
    cluster: lab.Cluster, monkeypatch: pytest.MonkeyPatch, broken: bool
) -> None:
    if broken:  # A trim that does not wait for the leases of other clients.
        monkeypatch.setattr("coterie.engines.kafka.log._LEASE_S", 600)
        monkeypatch.setattr("coterie.engines.kafka.log._ANSWER_S", 60)
        monkeypatch.setattr("coterie.engines.kafka.log.KafkaLog._outlast_leases", lambda _: asyncio.sleep(0))
    reader, other, topic = await opened(cluster.url), await opened(cluster.url), f"cached-{broken}"
    await other.log.create(topic, 1)
    await append(other.log, *[b"old"] * 10, topic=topic)
    await reader.log.read(topic, 0, 0, limit=2)
    await other.log.trim(topic, 0, 5)
    assert (await reader.log.read(topic, 0, 2)).records[0].offset == (2 if broken else 5)
    if not broken:
        await other.log.delete(topic)
        await other.log.create(topic, 1)
        await append(other.log, *[b"new"] * 20, topic=topic)
        assert values(await everything(reader.log, topic=topic)) == [b"new"] * 20
    await asyncio.gather(reader.close(), other.close())


SECURED = {
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "super.users": "User:ANONYMOUS;User:ann",
    "sasl.enabled.mechanisms": "PLAIN,SCRAM-SHA-512",
    "listener.name.client.scram-sha-512.sasl.jaas.config": (
        "org.apache.kafka.common.security.scram.ScramLoginModule required;"
    ),
}


async def add_reader(url: str, topic: str) -> None:
    """Add the user `bob`, who may read one topic and nothing else."""
    client = AdminClient(KafkaConfig.from_url(url).options())
    rule = acl.AclBinding("TOPIC", topic, "LITERAL", "User:bob", "*", "READ", "ALLOW")
    await asyncio.wrap_future(client.create_acls([rule])[rule])
    scram = acl.ScramCredentialInfo(acl.ScramMechanism.SCRAM_SHA_512, 4096)
    login = acl.UserScramCredentialUpsertion("bob", scram, b"word")
    await asyncio.wrap_future(client.alter_user_scram_credentials([login])["bob"])


async def test_kafka_works_with_tls_logins_and_acls() -> None:
    async with lab.start("kafka", settings=SECURED, user="ann", password="se cret/1", tls=True) as cluster:
        made = cluster.certificates
        assert made is not None
        files = f"?ca_file={made.ca}&cert_file={made.certificate}&key_file={made.key}"
        engine = await opened(cluster.url + files)
        await engine.log.create("topic", 1)
        await append(engine.log, b"private")
        assert values(await everything(engine.log)) == [b"private"]
        await engine.close()
        await add_reader(cluster.url + files, "coterie.topic")
        url = f"kafkas://bob:word@{cluster.addresses[0]}/coterie.topic{files}&mechanism=SCRAM-SHA-512"
        clients = SharedClients()
        topic = open_topic(url, settings={}, clients=clients)
        assert (await topic.describe()).partitions == 1
        assert values((await topic.read(0, 0, limit=9)).records) == [b"private"]
        with pytest.raises(PermissionDenied, match="authorization failed"):
            await topic.append(0, [Record(b"refused")])
        with pytest.raises(PermissionDenied, match="Read permission on the group"):
            await topic.group("pricing").join([topic.name], lambda _: asyncio.sleep(0))
        await clients.close()
        with pytest.raises(PermissionDenied, match="Authentication failed"):
            await opened(cluster.url.replace("cret", "") + files)
        with pytest.raises(Unavailable, match="certificate verify failed"):
            await opened(cluster.url)


async def test_a_broker_that_dies_and_comes_back_has_what_it_acknowledged() -> None:
    async with lab.start("kafka") as cluster:
        engine = await opened(cluster.engine_url)
        assert engine.log.guarantees.durability is Durability.POWER_LOSS
        await engine.log.create("topic", 1)
        offset = await engine.log.append("topic", 0, [Record(b"kept")])
        await cluster.kill(0)
        with pytest.raises(Unavailable) as failed:
            await engine.log.read("topic", 0, 0)
        assert failed.value.outcome is Outcome.NOT_APPLIED
        await cluster.restart(0)
        assert await engine.log.append("topic", 0, [Record(b"new")]) > offset
        found = (await engine.log.read("topic", 0, 0)).records
        assert [stored.record.value for stored in found] == [b"kept", b"new"]
        await engine.close()


async def test_clients_carry_on_without_a_broker_that_stays_dead() -> None:
    async with lab.start("kafka", members=3) as cluster:
        engines = [await opened(cluster.url) for _ in range(4)]
        await asyncio.gather(*(each.log.create("topic", 1) for each in engines))
        log = engines[0].log
        await append(log, b"kept")
        # The broker to which this client sends its questions about topics.
        await cluster.kill((await asyncio.to_thread(log._topics._admin.list_topics)).controller_id)
        found = []
        for _ in range(10):  # Fewer than it takes the library to refresh its metadata by itself.
            with suppress(Unavailable):
                found = found or values(await everything(log))
        assert found == [b"kept"]
        await asyncio.gather(*(each.close() for each in engines))
