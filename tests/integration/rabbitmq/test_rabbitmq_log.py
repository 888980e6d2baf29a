"""The log on a real broker: what conformance does not cover, and what it refuses."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from itertools import count

import aiormq
import pytest
import pytest_asyncio

from coterie import App
from coterie.engines.rabbitmq import connection
from coterie.engines.rabbitmq import log as log_module
from coterie.engines.rabbitmq.config import RabbitConfig
from coterie.engines.rabbitmq.log import RabbitLog
from coterie.engines.rabbitmq.queue import open_topic
from coterie.errors import InvalidConfiguration, Outcome, PermissionDenied, TooLarge, Unavailable, Unsupported
from coterie.node import Node, NodeConfig, open_engine
from coterie.ports.system import SystemClock, SystemEntropy
from coterie.testing import lab
from coterie.testing.conformance.log.fixture import TOPIC, append, everything, values

pytestmark = [pytest.mark.slow("src/coterie/engines/rabbitmq"), pytest.mark.asyncio(loop_scope="module")]

_prefixes = count()


@pytest_asyncio.fixture(loop_scope="module")
async def log(broker: lab.Cluster) -> AsyncIterator[RabbitLog]:
    opened = RabbitLog(RabbitConfig.from_url(f"{broker.url}?prefix=t{next(_prefixes)}"), SystemEntropy())
    yield opened
    await opened.close()


async def log_in(url: str) -> None:
    await (await open_engine(url, clock=SystemClock(), entropy=SystemEntropy())).close()


async def test_a_killed_broker_keeps_every_acknowledged_append_whole(
    crash: Callable[[str], Awaitable[None]], log: RabbitLog
) -> None:
    await log.create(TOPIC, 1)
    acknowledged: dict[int, bytes] = {}
    refused: set[bytes] = set()

    async def write(name: int) -> None:
        for number in count():
            value = b"%d-%d" % (name, number)
            try:
                acknowledged[await append(log, *[value] * 7)] = value
            except Unavailable as error:
                if error.outcome is Outcome.NOT_APPLIED:
                    refused.add(value)
            if len(acknowledged) >= wanted:
                return

    wanted = float("inf")
    writers = asyncio.gather(*map(write, range(3)))
    await log.wait(TOPIC, 0, 1000)
    await crash("rabbit_stream_coordinator")
    wanted = len(acknowledged) + 100
    await writers
    found = await everything(log, limit=50)
    firsts = values(found)[::7]
    assert values(found) == [value for value in dict.fromkeys(firsts) for _ in range(7)]
    assert acknowledged.items() <= {each.offset: each.record.value for each in found[6::7]}.items()
    assert not refused & set(firsts)


async def test_old_records_are_read_from_any_offset(log: RabbitLog) -> None:
    await log.create(TOPIC, 1)
    written: list[bytes] = []
    for size in [*[1, 5, 2] * 100, 1000]:  # More chunks than the client keeps in memory.
        written += [b"%d" % (len(written) + index) for index in range(size)]
        await append(log, *written[-size:])
    first = (await log.bounds(TOPIC, 0)).first
    for start, limit in [(0, 10), (10, 10), (75, 10), (3, 1), (4, 500), (0, 10_000), (900, 5)]:
        segment = await log.read(TOPIC, 0, first + start, limit=limit)
        assert values(segment.records) == written[start : start + limit]


async def test_the_broker_deletes_expired_segments(log: RabbitLog, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_module, "_SEGMENT_BYTES", 500_000)
    await log.create(TOPIC, 1, 1)
    await log.create("forever", 1)
    first = await append(log, b"old")
    while (await log.bounds(TOPIC, 0)).first == first:
        for topic in ("forever", TOPIC):
            await append(log, bytes(300_000), topic=topic)
        await asyncio.sleep(0.1)
    assert b"old" not in values(await everything(log))
    assert (await log.bounds("forever", 0)).first == first


async def test_a_node_refuses_a_longer_retention_than_its_streams_have(broker: lab.Cluster) -> None:
    async def start(retention_s: int) -> None:
        app = App("shop")
        app.topic("orders", str, partitions=1, retention_s=retention_s)
        node = Node(app, NodeConfig(store="memory:", log=broker.url, http="off"))
        await node.start()
        await node.close()

    await start(3600)
    await start(60)
    with pytest.raises(Unsupported, match="7200 s, but RabbitMQ deletes them after 3600 s"):
        await start(7200)


async def test_an_append_must_fit_into_a_frame(log: RabbitLog) -> None:
    await log.create(TOPIC, 1)
    large = bytes(600_000)
    with pytest.raises(TooLarge):
        await append(log, large, large)
    await asyncio.gather(append(log, large), append(log, large))
    assert values(await everything(log)) == [large, large]


async def test_a_stray_message_does_not_block_its_partition(broker: lab.Cluster, log: RabbitLog) -> None:
    await log.create(TOPIC, 1)
    await append(log, b"before")
    async with aiormq.connect(await broker.driver.amqp_url()) as other:
        channel = await other.channel()
        await channel.basic_publish(b"stray", routing_key=log._catalog.known[TOPIC].stream(0))
    await append(log, b"after")
    before, stray, after = values(await everything(log))
    assert (before, stray[-5:], after) == (b"before", b"stray", b"after")


async def test_an_idle_connection_is_closed_and_opened_again(
    log: RabbitLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    await log.create(TOPIC, 1)
    stream = await log.brokers.stream(log._catalog.known[TOPIC].stream(0))
    with monkeypatch.context() as patch:
        patch.setattr(connection, "_IDLE_S", 0.0)
        stream._close_when_idle()
    assert stream.closed
    await append(log, b"again")


async def test_the_port_of_amqp_is_explained(broker: lab.Cluster) -> None:
    url = await broker.driver.amqp_url()
    with pytest.raises(InvalidConfiguration, match="rabbitmq://host:5552"):
        await log_in(url)
    with pytest.raises(Unavailable, match="enable rabbitmq_stream"):
        await log_in(url.replace("amqp", "rabbitmq"))


async def test_passwords_and_certificates() -> None:
    async def check_queue(url: str) -> None:
        queue = open_topic(url, entropy=SystemEntropy())
        try:
            await queue.check()
        finally:
            await queue.close()

    async with lab.start("rabbitmq", user="ada", password="s3cr/et", tls=True) as cluster:
        made, amqp = cluster.certificates, await cluster.driver.amqp_url()
        files = f"?ca_file={made.ca}&cert_file={made.certificate}&key_file={made.key}"
        log = RabbitLog(RabbitConfig.from_url(cluster.url + files), SystemEntropy())
        await log.create(TOPIC, 1)
        await append(log, b"secret")
        await log.close()
        await check_queue(f"{amqp}/coterie.topics{files}")
        for connect, url, path in [(log_in, cluster.url, ""), (check_queue, amqp, "/coterie.topics")]:
            with pytest.raises(PermissionDenied) as refused:
                await connect(url.replace("s3cr", "wr0ng") + path + files)
            assert "wr0ng" not in str(refused.value)
            with pytest.raises(PermissionDenied, match="virtual host"):
                await connect(f"{url}/nowhere{path}{files}")
            with pytest.raises(Unavailable, match="certificate"):
                await connect(url + path)
