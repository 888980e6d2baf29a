"""`coterie migrate` carries data that the previous release really wrote."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import servers
from commands import Ran, coterie
from previous_release import BOOKSHOP, begin, dump, environment, execute, finish, restore

from coterie._core.node.engines import open_engine
from coterie._core.storage.reading import read_all
from coterie._core.system import SystemClock, SystemEntropy

pytestmark = [pytest.mark.slow, pytest.mark.timeout(180)]

needs_postgres = pytest.mark.servers("postgres")


def run(engine: str, command: str, *options: str) -> Ran:
    return coterie(command, BOOKSHOP.name, "--engine", engine, *options, cwd=BOOKSHOP.parent)


def start_migrating(engine: str) -> subprocess.Popen[str]:
    command = [sys.executable, "-m", "coterie", "migrate", str(BOOKSHOP), "--engine", engine, "--json"]
    return subprocess.Popen(command, stdout=subprocess.PIPE, text=True)


@contextmanager
def running(part: str, engine: str, *, old: bool) -> Iterator[subprocess.Popen[bytes]]:
    """Start a part of the bookshop. It pauses until the block ends, and is then awaited."""
    command = [sys.executable, str(BOOKSHOP), part]
    variables = environment(engine, old=old)
    with subprocess.Popen(command, env=variables, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"serving\n"
        yield process


async def timer_keys(url: str) -> list[str]:
    engine = await open_engine(url, clock=SystemClock(), entropy=SystemEntropy())
    try:
        assert engine.store is not None
        return [entry.key for entry in await read_all(engine.store, "bookshop/runs/timer/")]
    finally:
        await engine.close()


@pytest.fixture
def old(postgres_url: str) -> str:
    restore(postgres_url)
    return postgres_url


@pytest.fixture(params=["sqlite", "postgres", "redis"])
def empty(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    if request.param == "postgres":
        return servers.postgres_url()
    if request.param == "redis":
        return f"{servers.shared('redis').url}?prefix={servers.fresh_name('upgrade')}"
    return f"sqlite:///{tmp_path}/bookshop.db"


@pytest.mark.servers
def test_work_in_every_state_is_finished_after_the_upgrade(empty: str) -> None:
    begin(empty)
    assert "coterie migrate" in run(empty, "runs").stderr
    assert run(empty, "migrate", "--check").returncode == 1
    assert run(empty, "migrate").returncode == 0
    finish(empty)


@pytest.mark.servers
def test_a_migration_refuses_while_an_old_node_runs(empty: str) -> None:
    with running("serve", empty, old=True) as node:
        assert "not migrated" in run(empty, "migrate").stderr
    assert node.returncode == 0
    assert run(empty, "migrate", "--check").returncode == 1


@pytest.mark.servers
def test_a_start_by_a_forgotten_old_process_is_refused_or_recovered(empty: str) -> None:
    with running("start_late", empty, old=True) as web:
        assert run(empty, "migrate").returncode == 0
    if empty.startswith("postgres"):
        assert web.returncode == 1
        return
    assert web.returncode == 0
    with running("finish_late", empty, old=False) as node:
        assert "after the migration: 2" in run(empty, "migrate", "--check").stdout
        assert "Converted 2 more runs" in run(empty, "migrate").stderr
    assert node.returncode == 0
    assert run(empty, "migrate", "--check").returncode == 0
    assert [key for key in asyncio.run(timer_keys(empty)) if "/measure/" in key] == []


@pytest.mark.in_ci
@needs_postgres
def test_old_data_is_refused_until_it_is_migrated(old: str) -> None:
    before = dump(old)
    assert "coterie migrate" in run(old, "runs").stderr
    assert run(old, "migrate", "--check").returncode == 1
    assert dump(old) == before

    assert "Parked: buggy/parked" in run(old, "migrate").stderr
    assert run(old, "migrate", "--check").returncode == 0
    assert run(old, "migrate", "--json").json["applied"] == []
    finish(old)


@pytest.mark.in_ci
@needs_postgres
def test_the_printed_sql_gives_the_schema_of_a_new_engine(old: str) -> None:
    execute(old, run(old, "migrate", "--sql").stdout)
    new = servers.postgres_url()
    run(new, "migrate")
    assert dump(old, "--schema-only") == dump(new, "--schema-only")
    assert "coterie migrate" in run(old, "runs").stderr


@needs_postgres
def test_two_migrations_take_turns(old: str) -> None:
    migrations = [start_migrating(old), start_migrating(old)]
    applied = [each for process in migrations for each in json.loads(process.communicate()[0])["applied"]]
    assert sum(each.startswith("data 5") for each in applied) == 1
    finish(old)


@needs_postgres
def test_a_migration_that_fails_at_its_last_commit_can_run_again(old: str) -> None:
    execute(old, run(old, "migrate", "--sql").stdout)
    execute(old, "ALTER TABLE kv ADD CONSTRAINT stop CHECK (key <> 'bookshop/format/5')")
    interrupted = run(old, "migrate")
    assert "Converted" in interrupted.stderr
    assert interrupted.returncode != 0
    execute(old, "ALTER TABLE kv DROP CONSTRAINT stop")
    assert "coterie migrate" in run(old, "runs").stderr
    assert run(old, "migrate").returncode == 0
    finish(old)


@needs_postgres
def test_a_damaged_run_is_listed_and_does_not_stop_the_migration(old: str) -> None:
    execute(old, "UPDATE kv SET value = '\\x81' WHERE key = 'bookshop/run/measure/distant/'")
    migrated = run(old, "migrate")
    assert "damaged: bookshop/run/measure/distant/" in migrated.stderr
    assert migrated.returncode == 0


@needs_postgres
@pytest.mark.parametrize(
    ("command", "change", "message"),
    [
        ("runs", "UPDATE meta SET format = 99", "a newer version"),
        ("migrate", "UPDATE meta SET format = 99", "a newer version"),
        ("runs", "UPDATE meta SET format = 2", "coterie migrate"),
        ("migrate", "UPDATE meta SET format = 2", "an empty engine"),
        ("runs", "ALTER SEQUENCE version RESTART", "behind their tables"),
        ("migrate", "ALTER SEQUENCE version RESTART", "behind their tables"),
    ],
)
def test_an_unusable_database_is_left_unchanged(old: str, command: str, change: str, message: str) -> None:
    if command == "runs":
        run(old, "migrate")
    execute(old, change)
    before = dump(old)
    assert message in run(old, command).stderr
    assert dump(old) == before


@needs_postgres
def test_a_current_schema_with_outdated_sequences_is_not_called_up_to_date(old: str) -> None:
    run(old, "migrate")
    execute(old, "ALTER SEQUENCE version RESTART")
    assert "behind their tables" in run(old, "migrate").stderr


@needs_postgres
def test_nothing_is_copied_into_a_schema_with_outdated_sequences(old: str, tmp_path: Path) -> None:
    run(old, "migrate")
    execute(old, "ALTER SEQUENCE version RESTART")
    copied = coterie("data", "copy", str(BOOKSHOP), old, "--engine", f"sqlite:///{tmp_path}/source.db")
    assert "behind their tables" in copied.stderr


@needs_postgres
def test_outdated_stored_procedures_are_refused_until_they_are_replaced(postgres_url: str) -> None:
    run(postgres_url, "migrate")
    current = dump(postgres_url, "--schema-only")
    execute(postgres_url, "UPDATE meta SET routines = 0; ALTER ROUTINE end_session SET work_mem = '5MB'")
    assert "coterie migrate" in run(postgres_url, "runs").stderr
    assert run(postgres_url, "migrate", "--check").returncode == 1
    run(postgres_url, "migrate")
    assert dump(postgres_url, "--schema-only") == current
    execute(postgres_url, "UPDATE meta SET routines = routines + 1")  # A later release has migrated it.
    assert run(postgres_url, "runs").returncode == 0


@needs_postgres
def test_a_dump_from_a_server_with_later_transaction_ids_repeats_no_changes(old: str) -> None:
    execute(old, "UPDATE changes SET xid = '1000000000'")
    run(old, "migrate")
    finish(old)
