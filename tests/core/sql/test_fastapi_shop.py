"""The books of examples/fastapi_shop.py balance, whenever its nodes die or freeze."""

import asyncio
import importlib.util
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import httpx
import pytest
import sqlalchemy as sa
from commit_faults import FAULTS, Fault, Nodes
from seeds import nightly

from coterie.testing import Cluster

pytestmark = pytest.mark.ci

EXAMPLE = str(Path(__file__).parents[3] / "examples" / "fastapi_shop.py")
ENDINGS = ("shipped", "cancelled", "sold out")
Urls = tuple[sa.URL, sa.URL]


class Customers:
    """They order over HTTP, and keep books of their own."""

    def __init__(self, http: httpx.AsyncClient, url: sa.URL) -> None:
        self.http, self.outside = http, sa.create_engine(url, poolclass=sa.NullPool)
        self.statuses: dict[int, str] = {}
        self.left = 100

    async def order(self, ending: str) -> None:
        quantity = 101 if ending == "sold out" else 2
        order = (await self.http.post("/orders", json={"sku": "tea", "quantity": quantity})).json()
        if ending != "sold out":
            await self._reaches(order, "reserved")
            for _ in range(2):
                news = {"order": order, "is_paid": ending == "shipped"}
                (await self.http.post("/webhooks/payment", json=news)).raise_for_status()
        await self._reaches(order, ending)
        while self.sql("SELECT id FROM coterie_outbox"):
            await asyncio.sleep(0.1)
        self.statuses[order] = ending
        self.left -= quantity if ending == "shipped" else 0

    async def _reaches(self, order: int, status: str) -> None:
        while (await self.http.get(f"/orders/{order}")).json() != status:
            await asyncio.sleep(0.1)

    def sql(self, statement: str) -> list[Any]:
        with self.outside.connect() as connection:
            return [tuple(row) for row in connection.execute(sa.text(statement))]

    def check_books(self) -> None:
        assert dict(self.sql("SELECT id, status FROM orders")) == self.statuses
        assert self.sql("SELECT stock FROM products") == [(self.left,)]
        shipped = [(order,) for order, status in self.statuses.items() if status == "shipped"]
        assert self.sql("SELECT order_id FROM parcels ORDER BY order_id") == shipped
        for order, status in self.statuses.items():
            trail = self.sql(f"SELECT status FROM changes WHERE order_id = {order} ORDER BY id")
            assert trail == [("reserved",)] * (status != "sold out") + [(status,)]


@pytest.fixture
def shop(urls: Urls, monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    monkeypatch.setenv("DATABASE_URL", urls[0].render_as_string(hide_password=False))
    spec = importlib.util.spec_from_file_location("fastapi_shop", EXAMPLE)
    assert spec is not None
    assert spec.loader is not None
    monkeypatch.setitem(sys.modules, spec.name, module := importlib.util.module_from_spec(spec))
    spec.loader.exec_module(module)
    return vars(module)


@asynccontextmanager
async def customers_of(shop: dict[str, Any]) -> AsyncIterator[Customers]:
    try:
        async with httpx.AsyncClient(
            transport=httpx.ASGITransport(shop["api"]), base_url="http://shop"
        ) as http:
            yield Customers(http, shop["engine"].url)
    finally:
        shop["engine"].dispose()


@pytest.mark.parametrize("urls", ["sqlite+pysqlite"], indirect=True)
async def test_each_order_of_the_fastapi_shop_reaches_its_final_state(shop: dict[str, Any]) -> None:
    async with Cluster(shop["app"], nodes=1), customers_of(shop) as customers:
        for ending in ENDINGS:
            await customers.order(ending)
        late = await customers.http.post("/webhooks/payment", json={"order": 2, "is_paid": True})
        assert late.status_code == 409
        customers.check_books()


@pytest.mark.servers("postgres")
@pytest.mark.parametrize("urls", ["postgresql+psycopg2", nightly("mysql+pymysql")], indirect=True)
@pytest.mark.parametrize("fault", FAULTS, ids=str)
async def test_the_books_balance_after_a_fault_at_each_commit(
    shop: dict[str, Any], urls: Urls, fault: Fault, tmp_path: Path, postgres_url: str
) -> None:
    list(shop["database"]())  # Two nodes would race to create the tables.
    nodes = Nodes(
        EXAMPLE,
        urls[0],
        postgres_url,
        tmp_path,
        lambda url: {"DATABASE_URL": url.render_as_string(hide_password=False)},
    )
    async with nodes.running(), customers_of(shop) as customers:
        struck = await nodes.strike_each_commit([partial(customers.order, each) for each in ENDINGS], fault)
        await customers.order("shipped")  # The last frozen node has had its say by now.
        async with shop["app"].connect(postgres_url):
            runs = (shop["checkout"].handle(str(order)).result() for order in customers.statuses)
            ends = await asyncio.gather(*runs, return_exceptions=True)
        customers.check_books()
    assert [type(end).__name__ for end in ends] == [
        "NotPaid" if status == "cancelled" else "NoneType" for status in customers.statuses.values()
    ]
    # The relay's for a start and for a signal; reserve, ship, release, giving up reserve, and refuse.
    assert len(struck) >= 7, struck
