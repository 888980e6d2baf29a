"""No wait is endless when a server goes silent without closing its connections."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager, suppress
from pathlib import Path

import aiormq
import pytest
from engines.integration.kafka.owner import Owner
from lab import servers as lab

from coterie import App
from coterie._core.node import Node, NodeConfig
from coterie.errors import Unavailable
from coterie.events import Topic

pytestmark = [pytest.mark.nightly, pytest.mark.servers()]


@asynccontextmanager
async def serving(server: str, address: lab.MovingAddress) -> AsyncIterator[lab.Address]:
    """Run a server behind `address`, and yield its own address. A broker has the topic or queue `numbers`."""
    settings = {}
    if server == "kafka":  # A client connects to the address that the broker advertises.
        settings["advertised.listeners"] = f"CLIENT://{address.address},PEER://{address.address}"
    async with lab.start(server, settings=settings) as cluster:
        address.target = cluster.addresses[0]
        if server == "kafka":
            owner = Owner(cluster)
            owner.name = "numbers"
            await owner.create(1)
        if server == "rabbitmq":
            async with await aiormq.connect(cluster.url) as connection:
                channel = await connection.channel()
                await channel.queue_declare("numbers", durable=True)
        yield cluster.addresses[0]


class Shop:
    """An app in which each event starts a task, which writes to a map. `role` says what uses `url`."""

    def __init__(self, role: str, url: str, folder: Path) -> None:
        self.app = App("shop")
        self.config = NodeConfig(
            engine=url if role == "engine" else f"sqlite:///{folder}/engine.db",
            store=url if role == "store" else "",
            events=url if role == "log" else "",
            http="off",
        )
        self.numbers = Topic(self.app, "numbers", int, at=url if role == "broker" else "")
        self.done = self.app.map("done", int)

        @self.app.task
        async def note(number: int) -> None:
            await self.done.put(str(number), number)

        @self.numbers.subscribe(group="notes")
        async def start(number: int) -> None:
            await note.start(number)

    async def publish(self, number: int) -> None:
        """Use both the Store and the topic, since either may be on the server."""
        await self.done.get(str(number))
        await self.numbers.publish(number)

    async def publish_after_silence(self, number: int) -> None:
        """Publish `number`. Only the first two calls may still meet a silent connection."""
        for _ in range(2):
            with suppress(Unavailable):
                return await self.publish(number)
        return await self.publish(number)


@pytest.mark.parametrize("acknowledges", [False, True], ids=["dropped", "swallowed"])
@pytest.mark.parametrize(
    ("server", "role", "url"),
    [
        pytest.param("redis", "engine", "redis://{}", id="redis"),
        pytest.param("etcd", "store", "etcd://{}", id="etcd"),
        pytest.param("kafka", "log", "kafka://{}?replicas=1", id="kafka-log"),
        pytest.param("kafka", "broker", "kafka://{}/numbers", id="kafka-broker"),
        pytest.param("rabbitmq", "broker", "amqp://{}/numbers", id="rabbitmq"),
    ],
)
async def test_work_continues_after_silence(
    server: str, role: str, url: str, acknowledges: bool, tmp_path: Path
) -> None:
    with (
        lab.MovingAddress(None, acknowledges=acknowledges) as address,
        lab.MovingAddress(None, acknowledges=acknowledges) as silent,
    ):
        silent.vanish()
        shop = Shop(role, url.format(address.address), tmp_path)
        # Two hosts are silent, because a client may skip the first. A URL of Redis has only one host.
        hosts = [address] if server == "redis" else [silent, silent, address]
        newcomer = Shop(role, url.format(",".join(str(each.address) for each in hosts)), tmp_path)
        node = Node(shop.app, shop.config)
        async with (
            serving(server, address) as target,
            shop.app.connect(config=shop.config),
            aclosing(shop.done.watch()) as changes,
        ):

            async def until_done(number: int) -> None:
                while (await anext(changes)).value != number:
                    pass

            await asyncio.create_task(node.start())  # In a task, so that it is not the current node.
            await shop.publish(1)
            await until_done(1)

            address.move(target)
            async with newcomer.app.connect(config=newcomer.config):
                await newcomer.publish(2)
            await until_done(2)  # The subscriber and the watch have only listened.

            address.vanish()
            with pytest.raises(Unavailable):
                await shop.publish(3)
            address.move(target)
            await shop.publish_after_silence(4)
            await until_done(4)

            address.vanish()
            await node.drain()
            await node.close()
