"""A view and a join count each event once, through a release that rebuilds the view, and a kill.

The nodes share only PostgreSQL, behind PgBouncer, and have the default settings. Orders keep arriving.
"""

import asyncio
import os
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

import lab
import pytest
import spending
from lab.servers.pooler import Pooler
from spending import Order, Total
from virtual import until

pytestmark = [pytest.mark.ci, pytest.mark.servers("postgres", "pgbouncer")]

CUSTOMERS = 12
PATIENCE_S = 400


class Nodes(ExitStack):
    def __init__(self, folder: Path, engine: str) -> None:
        super().__init__()
        self._folder = folder
        self._engine = engine
        self._started = 0

    async def start(self, release: int) -> subprocess.Popen[bytes]:
        self._started += 1
        log = self._folder / f"node-{self._started}.log"
        command = [sys.executable, "-m", "coterie", "run", spending.__file__, "--http=off"]
        environment = {"PATH": os.environ["PATH"], "COTERIE_ENGINE": self._engine, "RELEASE": str(release)}
        with log.open("w") as output:
            node = subprocess.Popen(command, cwd=self._folder, env=environment, stdout=output, stderr=output)
        self.callback(self._end, node, log)
        await until(lambda: " is ready" in log.read_text() or node.poll() is not None, PATIENCE_S)
        assert node.poll() is None
        return node

    async def stop(self, node: subprocess.Popen[bytes]) -> None:
        node.terminate()
        assert await asyncio.to_thread(node.wait) == 0

    def _end(self, node: subprocess.Popen[bytes], log: Path) -> None:
        node.kill()
        node.wait()
        print(f"--- {log.name}\n{log.read_text()[-3000:]}")


class Shop:
    """Publishes orders and their payments, reads the totals meanwhile, and knows what they must become."""

    def __init__(self) -> None:
        self.orders: list[Order] = []
        self.is_open = True
        self._seen_cents = Counter[str]()

    async def sell(self) -> None:
        while self.is_open:
            number = len(self.orders)
            order = Order(f"order-{number}", f"customer-{number % CUSTOMERS}", euros=1 + number % 5)
            self.orders.append(order)
            await spending.orders.publish(order)
            await spending.payments.publish(order.id)
            await self._check_total(order.customer)
            await asyncio.sleep(0.05)

    async def _check_total(self, customer: str) -> None:
        """A half-rebuilt total would be less than one that a reader has seen."""
        total = await spending.spent.get(customer) or Total()
        cents = total.amount * (100 if total.unit == "euros" else 1)
        assert self._seen_cents[customer] <= cents <= self.cents()[customer]
        self._seen_cents[customer] = cents

    def cents(self) -> Counter[str]:
        totals = Counter[str]()
        for order in self.orders:
            totals[order.customer] += 100 * order.euros
        return totals

    async def wait_until_counted(self, *, more_orders: int) -> None:
        """Wait until the shop has sold more, and the view and the join have handled that many orders."""
        goal = len(self.orders) + more_orders

        async def has_counted() -> bool:
            return sum((await notices()).values()) >= goal and len(await receipts()) >= goal

        await until(has_counted, PATIENCE_S, every_s=0.5)


async def totals() -> dict[str, Total]:
    return {entry.key: entry.value async for entry in spending.spent.scan()}


async def notices() -> dict[str, int]:
    return {entry.key: entry.value async for entry in spending.notices.scan()}


async def receipts() -> dict[str, int]:
    return {entry.key: entry.value async for entry in spending.receipts.scan()}


async def is_rebuilt() -> bool:
    return {total.unit for total in (await totals()).values()} == {"cents"}


async def release_with_a_kill(nodes: Nodes, shop: Shop) -> None:
    first, second = await nodes.start(release=1), await nodes.start(release=1)
    await shop.wait_until_counted(more_orders=100)
    assert {total.unit for total in (await totals()).values()} == {"euros"}

    new = await nodes.start(release=2)
    new.kill()  # It has begun to rebuild the view.
    await nodes.start(release=2)
    await nodes.stop(first)
    await nodes.start(release=2)
    second.kill()  # It owns partitions of the join, and of the view's live version.
    await until(is_rebuilt, PATIENCE_S, every_s=0.5)
    await shop.wait_until_counted(more_orders=20)


async def test_each_event_counts_once_through_a_release_and_a_kill(tmp_path: Path) -> None:
    async with lab.start("postgres") as server, Pooler(server.addresses[0], size=20) as pooler:
        engine = f"postgresql://postgres@{pooler.address}/coterie"
        shop = Shop()
        with Nodes(tmp_path, engine) as nodes:
            async with spending.app.connect(engine=engine):
                async with asyncio.TaskGroup() as group:
                    group.create_task(shop.sell())
                    await release_with_a_kill(nodes, shop)
                    shop.is_open = False
                await shop.wait_until_counted(more_orders=0)

                assert await totals() == {key: Total(cents, "cents") for key, cents in shop.cents().items()}
                assert await notices() == Counter(order.customer for order in shop.orders)
                assert await receipts() == {order.id: 1 for order in shop.orders}
