"""Hosts share SQLite files that are not the real ones, and wait for their locks in virtual time."""

import asyncio
import sqlite3
import sys
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import aiosqlite
import pytest

from coterie.testing.simulation import Refused, World, run
from coterie.testing.simulation.program import Campaign, Trial

pytestmark = pytest.mark.ci

PROGRAM = """
import os, sqlite3
import sqlalchemy as sa
from coterie import App
from coterie.testing import Simulation

app = App("counting")
simulation = Simulation(app)
engine = sa.create_engine("sqlite:///real.db")
sqlite3.connect("real.db").execute("DROP TABLE IF EXISTS precious").connection.close()

@simulation.simulated_database
def schema(url):
    with sa.create_engine(url).begin() as db:
        db.execute(sa.text("CREATE TABLE visits (visitor, at DEFAULT CURRENT_TIMESTAMP)"))

@app.task
def visit(visitor: str) -> None:
    with engine.begin() as db:
        db.execute(sa.text("INSERT INTO visits (visitor) VALUES (:visitor)"), {"visitor": visitor})

@simulation.workload(clients=2)
def visitor():
    visit.sync(os.urandom(8).hex())

@simulation.always
def each_visit_counts_once() -> bool:
    with engine.connect() as db:
        return db.scalar(sa.text("SELECT count(*) = count(DISTINCT visitor) FROM visits")) == 1
"""


@pytest.fixture(autouse=True)
def real_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.chdir(tmp_path)
    with closing(sqlite3.connect("real.db")) as real:
        real.execute("CREATE TABLE precious (a)")
    before = Path("real.db").read_bytes()
    yield
    assert Path("real.db").read_bytes() == before
    assert [each.name for each in tmp_path.glob("*.db*")] == ["real.db"]


def connect(**options: Any) -> sqlite3.Connection:
    connection: sqlite3.Connection = sqlite3.connect("real.db", isolation_level=None, **options)
    connection.execute("CREATE TABLE IF NOT EXISTS t (a)")
    return connection


def hold_lock() -> None:
    with closing(connect()) as db:
        db.executescript("BEGIN; INSERT INTO t VALUES ('held')")
        time.sleep(3)
        db.commit()


def beside_a_writer(function: Callable[[], object], *, kill: bool = False, thread: bool = True) -> object:
    """Return what `function` does on a host, one second after another host has begun to write."""
    found: list[object] = []

    async def second() -> None:
        found.append(await asyncio.to_thread(function) if thread else function())

    async def main(world: World) -> None:
        await world.start("a", asyncio.to_thread, hold_lock)
        await asyncio.sleep(1)
        await world.start("b", second)
        if kill:
            world.later(1, lambda: world.kill("a"))
        await asyncio.sleep(10)

    run(main)
    return found[0]


def write() -> tuple[list[Any], int]:
    with closing(connect()) as db:
        db.execute("INSERT INTO t VALUES ('mine')")
        return [row[0] for row in db.execute("SELECT a FROM t")], int(time.monotonic())


def test_a_writer_waits_for_another_host_unless_that_is_killed() -> None:
    assert beside_a_writer(write) == (["held", "mine"], 3)
    assert beside_a_writer(write, kill=True) == (["mine"], 2)


@pytest.mark.parametrize(
    ("first", "fails_s"), [("PRAGMA busy_timeout = 1000", 2), ("BEGIN; SELECT * FROM t", 1)]
)
def test_a_wait_ends_with_its_timeout_and_a_transaction_that_has_read_does_not_wait(
    first: str, fails_s: int
) -> None:
    def fail() -> int:
        with closing(connect()) as db:
            for statement in first.split(";"):
                db.execute(statement)
            with pytest.raises(sqlite3.OperationalError, match="locked"):
                db.execute("DELETE FROM t")
        return int(time.monotonic())

    assert beside_a_writer(fail) == fails_s


def test_a_wait_on_the_loop_and_another_file_are_refused() -> None:
    with pytest.raises(Exception, match=r"on the event loop cannot be simulated, at .*test_sqlite_files"):
        beside_a_writer(write, thread=False)

    def attach() -> None:
        with closing(connect()) as db, pytest.raises(sqlite3.DatabaseError):
            db.execute("ATTACH ? AS other", ["other.db"])

    with pytest.raises(Refused, match="ATTACH"):
        beside_a_writer(attach)


def test_sqlite_uses_the_time_and_randomness_of_the_universe() -> None:
    async def main(_world: World) -> Any:
        await asyncio.sleep(60)
        async with aiosqlite.connect("file:real.db?mode=rwc", uri=True) as db:
            await db.execute("CREATE TABLE t (a DEFAULT CURRENT_TIMESTAMP, b DEFAULT (random()))")
            await db.execute("CREATE INDEX days ON t (date(a))")
            await db.execute("INSERT INTO t DEFAULT VALUES")
            return await db.execute_fetchall("SELECT a, date('now', '+1 day'), strftime('%Y'), b FROM t")

    (row,) = run(main)
    assert row[0].startswith("2026-01-01 00:01:0")
    assert row[1:3] == ("2026-01-02", "2026")
    assert [row] == run(main) != run(main, seed=1)


@pytest.mark.nightly
def test_a_task_that_writes_twice_after_a_crash_is_found(tmp_path: Path) -> None:
    (tmp_path / "counting.py").write_text(PROGRAM)
    trial = Trial(app="counting:app", checks="lab.judges", duration_s=20, faults=("aimed",))
    campaign = Campaign(trial, path=(str(tmp_path), *sys.path), seeds=range(10))
    list(campaign.run())
    assert campaign.failing is not None
    assert "each_visit_counts_once" in campaign.failing.promise, campaign.failing.detail
    assert any("SQL on visits" in fired.what for fired in campaign.failing.fired)
    assert campaign.replay(campaign.failing.seed, campaign.failing.edits).repeatable
