"""Effects happen once, and hooks are entered once, in every cell of `table.py`."""

import json
import os
import subprocess
import sys
from fnmatch import fnmatch
from pathlib import Path

import pytest
import servers
import sqlalchemy as sa
from system.unit.once.table import CELLS

pytestmark = pytest.mark.ci

PROGRAM = Path(__file__).with_name("program.py")


def broken_cells(folder: Path, **urls: str) -> dict[str, str]:
    """Run the table, and return what has happened in each cell that breaks its promise."""
    environment = {**os.environ, **urls, "DJANGO_SETTINGS_MODULE": "once_settings"}
    ran = subprocess.run(
        [sys.executable, PROGRAM], cwd=folder, env=environment, capture_output=True, text=True, check=False
    )
    assert ran.returncode == 0, ran.stderr[-5000:]
    outcomes: dict[str, str] = json.loads(ran.stdout)
    assert outcomes
    expected = {str(cell): cell.expected for cell in CELLS}
    return {cell: outcome for cell, outcome in outcomes.items() if not fnmatch(outcome, expected[cell])}


def test_every_cell_keeps_its_promise(tmp_path: Path) -> None:
    broken = broken_cells(
        tmp_path,
        ENGINE_URL="memory:",
        DJANGO_URL="sqlite:///django.db",
        ALCHEMY_URL="sqlite:///alchemy.db",
        AIO_URL="sqlite+aiosqlite:///aio.db",
    )
    assert not broken, json.dumps(broken, indent=0)


def new_database(driver: str) -> str:
    server = sa.make_url(servers.shared("postgres").url).set(drivername="postgresql+psycopg", query={})
    name = servers.fresh_name("once")
    with sa.create_engine(server, poolclass=sa.NullPool, isolation_level="AUTOCOMMIT").connect() as admin:
        admin.exec_driver_sql(f"CREATE DATABASE {name}")
    return server.set(drivername=driver, database=name).render_as_string(hide_password=False)


@pytest.mark.servers("postgres")
def test_every_cell_keeps_its_promise_on_postgres(tmp_path: Path) -> None:
    shared = new_database("postgresql")  # As by default, Django's database is also the engine.
    broken = broken_cells(
        tmp_path,
        ENGINE_URL=shared,
        DJANGO_URL=shared,
        ALCHEMY_URL=new_database("postgresql+psycopg"),
        AIO_URL=new_database("postgresql+asyncpg"),
    )
    assert not broken, json.dumps(broken, indent=0)
