"""The books of examples/microservices balance after a kill, a stall, a rolling release and lost responses.

Each app has its own PostgreSQL database, and two replicas that cannot reach each other. All calls pass
HAProxy, which replaces every tenth response with a 503. The oracle reads the databases.

A fourth app has a wrong URL from the start, and its doctor must name the provider and the remedy.
"""

import asyncio
import itertools
import runpy
import shutil
import signal
from pathlib import Path
from typing import Any

import lab
import psycopg
import pytest
from containers import until
from lab.servers.pooler import Pooler
from long_waits import wait_for_finding
from requirements import require_network_namespaces
from shop_platform import EXAMPLE, PORTS, ShopPlatform
from sqlalchemy import NullPool, create_engine

pytestmark = [pytest.mark.ci, pytest.mark.servers("postgres", "pgbouncer")]

NEW_FIELDS = {
    "checkout": [("    quantity: int\n", "    quantity: int\n    is_gift: bool = False\n")],
    "inventory": [("    quantity: int\n", "    quantity: int\n    is_gift: bool = False\n")],
    "shipping": [
        ("    number: int\n", '    number: int\n    carrier: str = ""\n'),
        ("return Parcel(number)", 'return Parcel(number, "post")'),
    ],
}


def new_release(folder: Path) -> Path:
    """Return a copy of the example in which an argument and a result have a new field."""
    shutil.copytree(EXAMPLE, folder)
    for app, changes in NEW_FIELDS.items():
        source = (folder / app / "app.py").read_text()
        for old, new in changes:
            assert source.count(old) == 1
            source = source.replace(old, new)
        (folder / app / "app.py").write_text(source)
    return folder


class Customers:
    """Five items are too expensive for the card, and every seventh order lacks an address."""

    def __init__(self, platform: ShopPlatform) -> None:
        self.expected: dict[str, str] = {}
        self.has_closed = False
        self._platform = platform

    async def keep_ordering(self) -> None:
        async with asyncio.TaskGroup() as group:
            for number in itertools.takewhile(lambda _: not self.has_closed, itertools.count()):
                group.create_task(self._order(number))
                await asyncio.sleep(0.3)

    async def _order(self, number: int) -> None:
        quantity = number % 5 + 1
        address = "" if number % 7 == 6 else "Main Street 1"
        self.expected[str(number)] = "shipped" if address and quantity < 5 else "rejected"
        url = f"http://127.0.0.1:{PORTS['checkout']}/orders/{number}"
        body = {"item": {"sku": "tea", "quantity": quantity}, "address": address}
        while not await self._platform.request("PUT", url, body):
            await asyncio.sleep(0.2)


async def inject_faults(platform: ShopPlatform, release: Path) -> None:
    firsts = platform.replicas[::2]
    seconds = platform.replicas[1::2]
    await asyncio.sleep(5)
    # The first half of the release follows a kill. Both versions then serve until the second half.
    await asyncio.gather(*(platform.replace(each, release, signal.SIGKILL) for each in firsts))
    await asyncio.sleep(3)
    stalled = [each for each in seconds if each.app != "checkout"]
    for each in stalled:
        each.process.send_signal(signal.SIGSTOP)
    await asyncio.sleep(8)  # Longer than the timeout of a call.
    for each in stalled:
        each.process.send_signal(signal.SIGCONT)
    await asyncio.sleep(5)
    await asyncio.gather(*(platform.replace(each, release, signal.SIGTERM) for each in seconds))
    await asyncio.sleep(3)


def check_the_logs(platform: ShopPlatform) -> None:
    requests = {tuple(line.split()) for line in platform.log("haproxy").splitlines()}
    for replica in platform.replicas:
        served = [
            request for request in requests if request[0] == replica.name and "/orders/" not in request[1]
        ]
        assert {request[-1] for request in served} >= {"200"}, f"{replica.name} has served no other app"
        log = platform.log(replica.name)
        assert not [
            text for text in ("cannot reach", "cluster key", *platform.tokens.values()) if text in log
        ]
    assert any(request[1:] == ("/Stock/reserve", "503") for request in requests)


async def check_that_the_doctor_names_the_wrong_url(platform: ShopPlatform) -> None:
    finding = await wait_for_finding(platform.coterie_of_returns, "the app 'inventory'")
    assert "the run take_back/tea" in finding["summary"]
    assert "http://127.0.0.1:8020" in finding["summary"]
    assert "check that the app is running, and that its URL is correct" in finding["summary"]


async def test_the_books_balance(tmp_path: Path) -> None:
    require_network_namespaces()
    audit: Any = runpy.run_path(str(EXAMPLE / "audit.py"), run_name="__main__")
    async with lab.start("postgres") as server, Pooler(server.addresses[0], size=20) as pooler:
        with psycopg.connect(server.url, autocommit=True) as connection:
            for app in (*PORTS, "payments", "returns"):
                connection.execute(f"CREATE DATABASE {app}".encode())
        with ShopPlatform(tmp_path, pooler) as platform:
            checkout, inventory, shipping, payments = [
                create_engine(platform.database_url(app), poolclass=NullPool) for app in (*PORTS, "payments")
            ]
            books = audit["Books"](checkout, inventory, shipping)
            customers = Customers(platform)
            await platform.start()
            async with asyncio.TaskGroup() as group:
                group.create_task(customers.keep_ordering())
                await inject_faults(platform, new_release(tmp_path / "release"))
                customers.has_closed = True
            await until(books.are_closed, every_s=1)
            charges = audit["rows"](payments, "SELECT order_id, cents FROM charges")
            assert books.discrepancies(charges) == []
            assert dict(audit["rows"](checkout, "SELECT id, status FROM orders")) == customers.expected
            check_the_logs(platform)
            await check_that_the_doctor_names_the_wrong_url(platform)
