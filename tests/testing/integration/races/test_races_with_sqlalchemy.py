"""`pytest --races` on Flask and FastAPI, with pairs of faulty and cured views."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import psycopg
import pytest
import servers
import sqlalchemy as sa

pytestmark = pytest.mark.ci

FOUND = [
    ("done twice", "faulty_payment"),
    ("fails once", "warned_signup"),
    ("sent before the commit", "faulty_task"),
    ("wrong value", "faulty_raw_sql"),
    ("wrong value", "faulty_total"),
]
URLS = {
    "memory": "sqlite://",
    "sqlite": "sqlite:///shop.db",
    "aiosqlite": "sqlite+aiosqlite:///shop.db",
    "aiosqlite-memory": "sqlite+aiosqlite://",
}
SUITES = [
    ("flask", "memory"),
    ("flask", "postgres-psycopg2"),
    ("committing", "sqlite"),
    ("committing", "postgres-psycopg"),
    ("shared", "sqlite"),
    ("shared", "postgres-psycopg"),
    ("async_shared", "aiosqlite"),
    ("async_shared", "postgres-asyncpg"),
    ("async_shared", "postgres-psycopg"),
    ("async_committing", "aiosqlite-memory"),
    ("async_committing", "postgres-asyncpg"),
]


def url_of(database: str) -> str:
    if database in URLS:
        return URLS[database]
    server = servers.postgres_url().partition("?")[0]
    name = servers.fresh_name("races")
    with psycopg.connect(server, autocommit=True) as connection:
        connection.execute(f"CREATE DATABASE {name}".encode())
    url = sa.make_url(server).set(drivername=database.replace("postgres-", "postgresql+"), database=name)
    return url.render_as_string(hide_password=False)


def run(folder: Path, database: str, *arguments: str, status: int = 1) -> str:
    variables = {"PATH": os.environ["PATH"], "DATABASE_URL": url_of(database)}
    plugins = ["--disable-plugin-autoload", "-p", "pytest_coterie", "-p", "pytest_asyncio.plugin"]
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *plugins, *arguments],
        cwd=shutil.copytree(Path(__file__).with_name("project"), folder, dirs_exist_ok=True),
        env=variables,
        capture_output=True,
        text=True,
        check=False,
    )
    output = done.stdout + done.stderr
    assert done.returncode == status, output
    assert not re.search("^(FAILED|ERROR )", output, re.MULTILINE), output
    return output


def findings_in(output: str) -> list[tuple[str, str]]:
    return re.findall(r'^    "([a-z ]+): POST \w+\.(\w+),', output, re.MULTILINE)


@pytest.mark.nightly
@pytest.mark.servers
@pytest.mark.parametrize(("style", "database"), SUITES)
def test_each_fault_is_found_and_no_cure_is_reported(tmp_path: Path, style: str, database: str) -> None:
    output = run(tmp_path, database, f"checks.py::test_{style}", "--races")
    assert findings_in(output) == FOUND, output
    assert "9 tried, 1 not tried" in output, output  # The task writes nothing.
    assert "with_for_update()" in output


def test_fastapi_with_a_shared_async_session(tmp_path: Path) -> None:
    output = run(tmp_path, "aiosqlite", "checks.py::test_async_shared", "-k", "total", "--races")
    assert findings_in(output) == [("wrong value", "faulty_total")], output
    assert "2 tried, 0 not tried" in output


@pytest.mark.nightly
def test_each_call_loads_the_instances_of_a_shared_session_anew(tmp_path: Path) -> None:
    run(tmp_path, "sqlite", "checks.py::test_instance_of_the_test", status=0)


@pytest.mark.nightly
def test_common_habits_neither_hide_nor_invent_a_race(tmp_path: Path) -> None:
    output = run(tmp_path, "sqlite", "habits.py", "--races")
    expected = [
        ("both succeed", "redeem"),
        ("sent before the commit", "send"),
        ("sent before the commit", "subscribe"),
        ("wrong value", "append"),
    ]
    assert findings_in(output) == expected, output
    assert "habits.discard: it succeeds, but commits none of its writes" in output
    assert "habits.add: its session has pending changes" in output
    assert "habits.append, where it updates payment" in output
    assert "6 tried" in output


@pytest.mark.servers
@pytest.mark.parametrize("database", ["sqlite", pytest.param("postgres-psycopg", marks=pytest.mark.nightly)])
def test_limits_mocks_and_constraints_hide_no_race(tmp_path: Path, database: str) -> None:
    output = run(tmp_path, database, "limits.py", "-k", "not stuck and not hangs", "--races")
    assert findings_in(output) == [
        ("done twice", "faulty_limit"),
        ("done twice", "faulty_limit_of_a_form"),
        ("fails once", "warned_cancellation"),
        ("fails once", "warned_seat"),
        ("mock called twice", "warned_charge"),
        ("mock called twice", "warned_without_names"),
    ], output
    assert "UserWarning: mock called twice" in output, "race() shows it too"
    assert "9 tried, 0 not tried" in output
    assert "limits.warned_charge, which calls charge\n" in output
    assert re.search(r"calls of the mock charge at limits.py:\d+: 2, but 1 one after the other", output)
    assert output.count("only a constraint stopped one") == 1
    assert 'race(lambda: as_ada.post("/warned_seat"), lambda: as_bob.post("/warned_seat"))' in output


def test_a_stuck_fork_is_replaced(tmp_path: Path) -> None:
    output = run(tmp_path, "sqlite", "limits.py::test_first_fork_is_stuck", "--races", status=0)
    assert "fails once: POST limits.warned_seat" in output


def test_a_run_ends_even_if_every_fork_hangs(tmp_path: Path) -> None:
    output = run(tmp_path, "sqlite", "limits.py::test_hangs", "--races")
    assert "limits.hangs_without_a_timer: it did not finish within 1 s" in output
    assert "limits.warned_seat: it got stuck in os.fork() 3 times" in output


@pytest.mark.nightly
def test_a_run_that_tried_nothing_fails_with_the_reasons(tmp_path: Path) -> None:
    output = run(tmp_path, "sqlite", "checks.py", "-k", "unknown", "--races")
    assert "POST /orders/{id}: it is sent by a client other than" in output
    assert "POST checks.connect: it connects to a database without Django or SQLAlchemy" in output
    assert "FAILS because nothing was tried" in output


@pytest.mark.nightly
def test_without_the_flag_the_plugin_imports_no_framework(tmp_path: Path) -> None:
    test = "import sys\ndef test(): assert not {'coterie', 'django', 'sqlalchemy'} & sys.modules.keys()"
    (tmp_path / "test_it.py").write_text(test)
    run(tmp_path, "sqlite", "test_it.py", status=0)
