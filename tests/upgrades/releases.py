"""Runs programs on earlier releases of Coterie, each on its own Python and with its own libraries."""

import os
import subprocess
import sys
from pathlib import Path

import psycopg
from lab.servers.registry import find
from requirements import not_tested

from coterie._core.version import PREVIOUS_RELEASE

BOOKSHOP = Path(__file__).with_name("bookshop.py")
RELEASES = ("0.3", "0.4", "0.5", "0.6")
"""The releases whose data this one opens."""


def folder_of(release: str) -> Path:
    """Return the virtual environment of a release. Its source is in `checkout` there."""
    folder = Path(sys.prefix, "releases", release)
    if not folder.exists():
        not_tested(f"Coterie {release} is not installed; run scripts/install.sh coterie-{release}")
    return folder


def python_of(release: str) -> str:
    return str(folder_of(release) / "bin" / "python")


def python(*, old: bool) -> str:
    """Return the Python of the previous release, or of this one."""
    return python_of(PREVIOUS_RELEASE) if old else sys.executable


def environment(engine: str) -> dict[str, str]:
    """Return the variables for a process of any release."""
    inherited = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    return inherited | {"COTERIE_ENGINE": engine}


def run_bookshop(interpreter: str, part: str, engine: str, program: Path = BOOKSHOP) -> None:
    """Run `begin`, which leaves work in every state, or `finish`, which ends it and checks the books."""
    command = [interpreter, str(program), part]
    ran = subprocess.run(command, env=environment(engine), capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stderr


def finish(engine: str) -> None:
    """Let this release finish the work of the bookshop."""
    run_bookshop(sys.executable, "finish", engine)


def execute_with_psql(engine: str, script: str) -> None:
    """Run a script as an administrator would."""
    postgres = find("postgres")
    command = [postgres.path.resolve().with_name("psql"), "--set=ON_ERROR_STOP=1", engine.partition("?")[0]]
    subprocess.run(command, input=script, text=True, env=os.environ | postgres.environment(), check=True)


def execute(engine: str, sql: str) -> None:
    """Execute statements in a PostgreSQL engine's schema."""
    server, _, schema = engine.partition("?schema=")
    with psycopg.connect(server, autocommit=True, options=f"-csearch_path={schema}") as connection:
        connection.execute(sql.encode())


def dump(engine: str, *options: str) -> str:
    """Return the SQL that recreates a PostgreSQL engine, with `sample_schema` as the name of its schema."""
    server, _, schema = engine.partition("?schema=")
    postgres = find("postgres")
    pg_dump = postgres.path.resolve().with_name("pg_dump")
    command = [str(pg_dump), server, f"--schema={schema}", "--inserts", "--no-owner", *options]
    printed = subprocess.check_output(command, env=os.environ | postgres.environment(), text=True)
    lines = printed.splitlines(keepends=True)
    portable = [line for line in lines if not line.startswith(("\\", "SET transaction_timeout"))]
    return "".join(portable).replace(schema, "sample_schema")
