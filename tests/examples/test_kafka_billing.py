"""examples/kafka: both versions store and publish invoices, without a broker. See also tests/deployment."""

import importlib
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from coterie.testing import Cluster

pytestmark = pytest.mark.ci

EXAMPLE = Path(__file__).parents[2] / "examples" / "kafka"


@pytest.fixture
def billing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """Import the SQLAlchemy version, with an empty database."""
    monkeypatch.syspath_prepend(EXAMPLE)
    monkeypatch.setenv("BILLING_DATABASE_URL", f"sqlite:///{tmp_path}/billing.db")
    module = importlib.import_module("sqlalchemy_billing")
    module.Base.metadata.create_all(module.engine)
    yield module
    module.engine.dispose()
    del sys.modules["sqlalchemy_billing"]


async def test_sqlalchemy_charges_and_refunds_a_cancelled_order(billing: Any) -> None:
    async with Cluster(billing.app, nodes=1, lease_s=30) as cluster:
        await cluster.feed(billing.orders, billing.Placed("A1", cents=900), key="A1")
        await cluster.feed(billing.orders, billing.Cancelled("A1", refund_cents=700), key="A1")
        await cluster.run_until_idle()
        published = await cluster.published(billing.invoices)
    with billing.engine.connect() as connection:
        rows = connection.exec_driver_sql("SELECT id, order_id, cents FROM invoices ORDER BY id").all()
    assert rows == [(1, "A1", 900), (2, "A1", -700)]
    assert published == [billing.Invoiced(*row) for row in rows]


def test_the_django_project_passes_its_own_test() -> None:
    ran = subprocess.run(
        [sys.executable, "manage.py", "test"],
        cwd=EXAMPLE / "django_billing",
        env={"PATH": os.environ["PATH"]},
        capture_output=True,
        text=True,
        check=False,
    )
    assert ran.returncode == 0, ran.stdout + ran.stderr
    assert "Ran 1 test" in ran.stderr
