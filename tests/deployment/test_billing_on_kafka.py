"""The Django project of examples/kafka bills each event once, on a company's Kafka with minimal rights.

While the shop keeps sending, nodes behind PgBouncer take over the group of a plain client. They go through a
rolling release, a kill and a restart of the broker, and hand the group back. In the end the broker goes away
for good, and the doctor must say so.

The guide promises the plain client only at-least-once delivery if it runs together with the nodes, or gets
the group back with a lag. So they never run together, and the shop pauses while the nodes stop.
"""

import asyncio
import json
import os
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, asynccontextmanager, closing
from functools import partial
from pathlib import Path
from typing import Any

import lab
import psycopg
import pytest
from confluent_kafka import OFFSET_BEGINNING, Consumer, Producer, TopicPartition
from containers import until
from engines.integration.kafka.secured import PASSWORD, SecuredKafka, secured_kafka
from lab.servers.pooler import Pooler
from long_waits import wait_for_finding

pytestmark = [pytest.mark.nightly, pytest.mark.servers("kafka", "postgres", "pgbouncer")]

MANAGE = Path(__file__).parents[2] / "examples" / "kafka" / "django_billing" / "manage.py"
GROUP = "acme.billing.v1"
PARTITIONS = 4

LAST_INVOICE = """
from billing.tasks import Invoiced, db, invoices
from django.db import transaction

with transaction.atomic():
    db.add(invoices.event(Invoiced(0, "last", 900)))
"""


@asynccontextmanager
async def repeating(action: Callable[[], None], *, every_s: float = 0) -> AsyncIterator[None]:
    """Repeat an action on a thread. The last call finishes before the block ends."""
    ended = threading.Event()

    def repeat() -> None:
        while not ended.wait(every_s):
            action()

    async with asyncio.TaskGroup() as group:
        group.create_task(asyncio.to_thread(repeat))
        try:
            yield
        finally:
            ended.set()


class Shop:
    """Owns the topic `orders`. It cancels every third order, and ships the others, which billing skips."""

    def __init__(self, kafka: SecuredKafka) -> None:
        self.orders = 0
        self.expected: list[tuple[str, int]] = []
        self._producer = Producer(kafka.admin_options | {"enable.idempotence": True})

    def sell(self) -> None:
        self.orders += 1
        order_id = str(self.orders)
        self._send("order.placed", order_id, cents=900)
        self.expected.append((order_id, 900))
        if self.orders % 3 == 0:
            self._send("order.cancelled", order_id, refund_cents=700)
            self.expected.append((order_id, -700))
        else:
            self._send("order.shipped", order_id, cents=50)  # Its fields would fit `Placed`.

    def _send(self, kind: str, order_id: str, **fields: int) -> None:
        value = json.dumps({"order_id": order_id, **fields})
        headers = {"ce_specversion": "1.0", "ce_source": "/shop", "ce_type": kind, "ce_id": kind + order_id}
        self._producer.produce("orders", value, order_id, headers=headers)


class PlainClient:
    """The billing service without Coterie. It commits its offset after each event."""

    def __init__(self, kafka: SecuredKafka, database: psycopg.Connection[Any]) -> None:
        settings = {"group.id": GROUP, "auto.offset.reset": "earliest", "enable.auto.commit": False}
        self._database = database
        self._producer = Producer(kafka.options("billing"))
        self._consumer = Consumer(kafka.options("billing") | settings)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        self._consumer.subscribe(["orders"])
        with closing(self._consumer):
            async with repeating(self._consume):
                yield

    def _consume(self) -> None:
        message = self._consumer.poll(0.1)
        if message is None:
            return
        assert message.error() is None
        event = json.loads(message.value())
        kind = dict(message.headers())["ce_type"]
        if kind == b"order.placed":
            self._bill(event["order_id"], event["cents"])
        elif kind == b"order.cancelled":
            self._bill(event["order_id"], -event["refund_cents"])
        self._consumer.commit(message, asynchronous=False)

    def _bill(self, order_id: str, cents: int) -> None:
        insert = "INSERT INTO billing_invoice (order_id, cents) VALUES (%s, %s) RETURNING id"
        [(number,)] = self._database.execute(insert, (order_id, cents))
        self._producer.produce(
            "invoices", json.dumps({"number": number, "order_id": order_id, "cents": cents})
        )
        self._producer.flush()


class Project(ExitStack):
    """Runs the example's manage.py. Nothing here names an engine or tunes a timeout."""

    def __init__(self, folder: Path, kafka: SecuredKafka, pooler: Pooler) -> None:
        super().__init__()
        self.logs: dict[subprocess.Popen[bytes], Path] = {}
        self._folder = folder
        self._environment = {
            "PATH": os.environ["PATH"],
            "HOME": str(folder),
            "PGHOST": "127.0.0.1",
            "PGPORT": pooler.address.rpartition(":")[2],
            "PGUSER": "postgres",
            "PGDATABASE": "coterie",
            "ORDERS_URL": kafka.url("billing", "orders"),
            "INVOICES_URL": kafka.url("billing", "invoices"),
        }

    async def manage(self, *arguments: str) -> str:
        """Run a management command, and return its output."""
        return await self._wait(self._start(*arguments))

    async def start_node(self) -> subprocess.Popen[bytes]:
        node = self._start("coterie", "run", "--http=127.0.0.1:0")
        await until(lambda: " is ready" in self.logs[node].read_text() or node.poll() is not None)
        assert node.poll() is None, self.logs[node].read_text()
        return node

    async def stop(self, node: subprocess.Popen[bytes]) -> None:
        node.terminate()
        await self._wait(node)

    async def _wait(self, process: subprocess.Popen[bytes]) -> str:
        await until(lambda: process.poll() is not None)
        output = self.logs[process].read_text()
        assert process.returncode == 0, output
        return output

    def _start(self, *arguments: str) -> subprocess.Popen[bytes]:
        command = [sys.executable, str(MANAGE), *arguments]
        path = self._folder / f"process-{len(self.logs)}.log"
        with path.open("w") as log:
            process = subprocess.Popen(
                command, cwd=self._folder, env=self._environment, stdout=log, stderr=log
            )
        self.logs[process] = path
        self.callback(self._end, process)
        return process

    def _end(self, process: subprocess.Popen[bytes]) -> None:
        process.kill()
        process.wait()
        print(f"--- {process.args}\n{self.logs[process].read_text()[-3000:]}")


class Oracle:
    """Reads the table and the broker, without Coterie."""

    def __init__(self, kafka: SecuredKafka, database: psycopg.Connection[Any], shop: Shop) -> None:
        self._kafka = kafka
        self._database = database
        self._shop = shop

    def billed(self) -> list[tuple[str, int]]:
        return self._database.execute("SELECT order_id, cents FROM billing_invoice").fetchall()

    def stored_invoices(self) -> set[tuple[int, str, int]]:
        return set(self._database.execute("SELECT id, order_id, cents FROM billing_invoice"))

    def published_invoices(self) -> set[tuple[int, str, int]]:
        """Return a set, because a crash may publish an invoice twice."""
        settings = {"group.id": "oracle", "enable.partition.eof": True}
        found = set()
        with closing(Consumer(self._kafka.admin_options | settings)) as consumer:
            consumer.assign([TopicPartition("invoices", 0, OFFSET_BEGINNING)])
            while not (message := consumer.poll()).error():
                invoice = json.loads(message.value())
                found.add((invoice["number"], invoice["order_id"], invoice["cents"]))
        return found

    async def wait_until_billed(self, *, more_orders: int = 20) -> None:
        """Wait until the shop has sent more orders, and everything up to them is in the table."""
        goal = self._shop.orders + more_orders
        await until(lambda: self._shop.orders >= goal)
        sent = set(self._shop.expected)
        await until(lambda: sent <= set(self.billed()))

    async def wait_for_members(self, count: int) -> None:
        """Wait until that many members of Kafka's group have partitions, and new orders are billed."""
        await until(lambda: self._busy_members() == count, every_s=0.5)
        await self.wait_until_billed()

    async def wait_for_no_lag(self) -> None:
        """Wait until all orders are billed, and Kafka's group has committed the end of each partition."""
        await self.wait_until_billed(more_orders=0)
        partitions = [TopicPartition("orders", number) for number in range(PARTITIONS)]
        with closing(Consumer(self._kafka.admin_options | {"group.id": GROUP})) as consumer:
            ends = [consumer.get_watermark_offsets(each)[1] for each in partitions]

            def has_committed() -> bool:
                return all(each.offset >= ends[each.partition] for each in consumer.committed(partitions))

            await until(has_committed, every_s=0.5)

    def _busy_members(self) -> int:
        group = self._kafka.admin.describe_consumer_groups([GROUP])[GROUP].result()
        return sum(1 for member in group.members if member.assignment.topic_partitions)


async def prepare(kafka: SecuredKafka) -> None:
    await kafka.add_topic("orders", partitions=PARTITIONS)
    await kafka.add_topic("invoices")
    await kafka.add_user("billing")
    await kafka.allow("billing", "Read", topic="orders")
    await kafka.allow("billing", "Read", group=GROUP)
    await kafka.allow("billing", "Write", topic="invoices")


async def check_the_commands(project: Project) -> None:
    assert GROUP in await project.manage("coterie", "topics")
    report = json.loads(await project.manage("coterie", "topics", "--json"))
    assert [topic["dead_letters"] for topic in report["topics"]] == [0, 0]
    assert "No problems found. 2 nodes answered." in await project.manage("coterie", "doctor")


async def run_nodes_through_faults(
    project: Project, kafka: SecuredKafka, oracle: Oracle
) -> list[subprocess.Popen[bytes]]:
    """Return the nodes that are running in the end."""
    old_nodes = [await project.start_node(), await project.start_node()]
    await oracle.wait_for_members(2)
    await check_the_commands(project)

    nodes = []
    for old in old_nodes:  # A rolling release.
        nodes.append(await project.start_node())
        await project.stop(old)
        await oracle.wait_for_members(2)

    nodes[0].kill()
    nodes[0] = await project.start_node()
    await oracle.wait_for_members(2)

    await kafka.cluster.restart(0)
    await oracle.wait_until_billed()
    return nodes


async def lose_the_broker_for_good(project: Project, kafka: SecuredKafka) -> None:
    await project.start_node()
    await kafka.cluster.kill(0)
    await project.manage("shell", "--command", LAST_INVOICE)
    coterie = partial(project.manage, "coterie")
    critical = ("--ignore=broker", "--ignore=publishes_failing")
    finding = await wait_for_finding(coterie, "the broker of the topic invoices", *critical)
    assert "The last error: Kafka at " in finding["summary"]
    finding = await wait_for_finding(coterie, "the broker of the topic orders", *critical)
    assert "the subscription " in finding["summary"]


async def test_nodes_take_over_a_group_survive_faults_and_hand_it_back(tmp_path: Path) -> None:
    async with (
        secured_kafka() as kafka,
        lab.start("postgres") as server,
        Pooler(server.addresses[0], size=20) as pooler,
    ):
        with (
            psycopg.connect(server.url, autocommit=True) as database,
            Project(tmp_path, kafka, pooler) as project,
        ):
            await prepare(kafka)
            await project.manage("migrate")
            shop = Shop(kafka)
            oracle = Oracle(kafka, database, shop)

            async with repeating(shop.sell, every_s=0.1):
                async with PlainClient(kafka, database).running():
                    await oracle.wait_until_billed()
                nodes = await run_nodes_through_faults(project, kafka, oracle)

            await oracle.wait_for_no_lag()
            for node in nodes:
                await project.stop(node)
            async with repeating(shop.sell, every_s=0.1), PlainClient(kafka, database).running():
                await oracle.wait_until_billed()

            # This node bills the last orders, and sends any invoices that the others left in the outbox.
            shop.sell()
            node = await project.start_node()
            await oracle.wait_until_billed(more_orders=0)
            await until(lambda: oracle.published_invoices() >= oracle.stored_invoices(), every_s=0.5)
            await project.stop(node)

            assert Counter(oracle.billed()) == Counter(shop.expected)
            assert oracle.published_invoices() == oracle.stored_invoices()
            assert kafka.denials() == []

            await lose_the_broker_for_good(project, kafka)
            assert not [log for log in project.logs.values() if PASSWORD in log.read_text()]
