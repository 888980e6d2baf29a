"""examples/microservices: an undo is safe in any order, and the books balance. See also tests/deployment."""

import importlib
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from seeds import nightly
from virtual import until

from coterie.errors import CoterieError
from coterie.testing import Cluster

pytestmark = pytest.mark.ci

EXAMPLE = Path(__file__).parents[2] / "examples" / "microservices"
APPS = ("checkout", "inventory", "shipping")
MODULES = ("simulation", "audit", *APPS, *(f"{name}.app" for name in APPS))


@pytest.fixture
def shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """Import the three apps and the fake payment provider, with empty databases."""
    monkeypatch.syspath_prepend(EXAMPLE)
    for name in MODULES:  # Other tests use such names too: `simulation` is a package of tests/testing.
        monkeypatch.delitem(sys.modules, name, raising=False)
    for name in APPS:
        monkeypatch.setenv(f"{name.upper()}_DATABASE_URL", f"sqlite:///{tmp_path}/{name}.db")
    simulation = importlib.import_module("simulation")
    for name in APPS:
        getattr(simulation, name).create_tables()
    yield simulation
    for name in APPS:
        getattr(simulation, name).engine.dispose()
    for name in MODULES:
        del sys.modules[name]


def cluster_of(shop: Any) -> Cluster:
    return Cluster(shop.app, shop.inventory.app, shop.shipping.app, shop.payments, nodes=1, lease_s=30)


def taken(shop: Any) -> int:
    with shop.inventory.engine.connect() as connection:
        return int(connection.exec_driver_sql("SELECT delivered - stock FROM products").scalar_one())


async def test_a_release_puts_back_only_what_its_order_has_reserved_in_either_order(shop: Any) -> None:
    stock = shop.checkout.stock
    item = shop.checkout.Item("tea", 2)
    async with cluster_of(shop):
        await stock.reserve("other", item)
        await stock.reserve("in order", item)
        assert taken(shop) == 4
        await stock.release("in order", item)
        assert taken(shop) == 2

        await stock.release("overtaken", item)
        assert taken(shop) == 2
        with pytest.raises(CoterieError, match="withdrawn"):
            await stock.reserve("overtaken", item)
        assert taken(shop) == 2


async def test_each_kind_of_order_ends_as_it_should(shop: Any) -> None:
    orders = {"fine": (2, "home"), "sold out": (10_001, "home"), "declined": (5, "home"), "nowhere": (2, "")}
    async with cluster_of(shop) as cluster:
        for name, (quantity, address) in orders.items():
            shop.checkout.place(name, shop.checkout.Item("tea", quantity), address)
        await until(shop.books.are_closed)
        with cluster.on(shop.payments):
            charged = [entry.value async for entry in shop.charges.scan()]
    assert shop.books.statuses() == {"shipped": 1, "rejected": 3}
    assert shop.books.discrepancies(charged) == []


def run(*arguments: str, **environment: str) -> str:
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("COTERIE_")}
    inherited["COTERIE_DATA"] = ".coterie"  # The default would leave a link beside the program.
    ran = subprocess.run(
        [sys.executable, *arguments],
        cwd=EXAMPLE,
        env=inherited | environment,
        capture_output=True,
        text=True,
        check=False,
    )
    assert ran.returncode == 0, ran.stdout + ran.stderr
    return ran.stdout


@pytest.mark.nightly
def test_the_script_kills_replicas_and_audits_the_books() -> None:
    assert "The books balance" in run("run.py", "--orders=20")


@pytest.mark.parametrize("universes", [pytest.param(1, marks=pytest.mark.ci), nightly(20)])
def test_the_books_balance_in_the_simulator(universes: int) -> None:
    printed = run(
        "-m",
        "coterie",
        "sim",
        "simulation.py",
        "--nodes=2",
        "--time=8s",
        "--checks=lab.judges",
        f"--universes={universes}",
    )
    assert "Every promise was kept" in printed


@pytest.mark.nightly
@pytest.mark.servers("postgres")
def test_each_simulated_app_gets_its_own_postgresql_database() -> None:
    urls = {f"{name.upper()}_DATABASE_URL": f"postgresql+psycopg://db.example/{name}" for name in APPS}
    printed = run("-m", "coterie", "sim", "simulation.py", "--nodes=2", "--time=8s", "--universes=2", **urls)
    assert "Every promise was kept" in printed
