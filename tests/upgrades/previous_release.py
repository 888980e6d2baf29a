"""Runs programs on the previous release of Coterie.

After a release, change the commit in `scripts/install.sh`, and renew the data that CI migrates:

    PYTHONPATH=.:tests python tests/upgrades/previous_release.py
"""

import gzip
import os
import subprocess
import sys
from pathlib import Path

import psycopg
import servers
from lab.servers.registry import find
from requirements import not_tested

BOOKSHOP = Path(__file__).with_name("bookshop.py")
_DUMP = Path(__file__).with_name("bookshop.sql.gz")
_SCHEMA = "previous_release"


def environment(engine: str, *, old: bool) -> dict[str, str]:
    """Return the environment of a process that uses the previous release, or this one."""
    variables = os.environ | {"COTERIE_ENGINE": engine}
    if old:
        source = Path(sys.prefix, "previous-release")
        if not source.exists():
            not_tested("the previous release is not installed; run scripts/install.sh previous-release")
        variables["PYTHONPATH"] = str(source)
    return variables


def begin(engine: str) -> None:
    """Let the previous release leave work in every state."""
    subprocess.run([sys.executable, BOOKSHOP, "begin"], env=environment(engine, old=True), check=True)


def finish(engine: str) -> None:
    """Let this release finish that work, and check the books."""
    command = [sys.executable, str(BOOKSHOP), "finish"]
    variables = environment(engine, old=False)
    ran = subprocess.run(command, env=variables, capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stderr


def execute(engine: str, sql: str) -> None:
    """Execute statements in a PostgreSQL engine's schema."""
    server, _, schema = engine.partition("?schema=")
    with psycopg.connect(server, autocommit=True, options=f"-csearch_path={schema}") as connection:
        connection.execute(sql.encode())


def dump(engine: str, *options: str) -> str:
    """Return the SQL that recreates a PostgreSQL engine, with a fixed name for its schema."""
    server, _, schema = engine.partition("?schema=")
    postgres = find("postgres")
    pg_dump = postgres.path.resolve().with_name("pg_dump")
    command = [str(pg_dump), server, f"--schema={schema}", "--inserts", "--no-owner", *options]
    lines = subprocess.check_output(command, env=os.environ | postgres.environment(), text=True).splitlines(
        keepends=True
    )
    portable = [line for line in lines if not line.startswith(("\\", "SET transaction_timeout"))]
    return "".join(portable).replace(schema, _SCHEMA)


def restore(engine: str) -> None:
    """Load the committed result of `begin` into an empty PostgreSQL engine."""
    schema = engine.partition("?schema=")[2]
    execute(engine, gzip.decompress(_DUMP.read_bytes()).decode().replace(_SCHEMA, schema))


def _renew_dump() -> None:
    try:
        engine = servers.postgres_url()
        begin(engine)
        # Finished runs expire with these leases.
        execute(engine, "UPDATE leases SET ends = ends + '50 years' WHERE ends > now() + '10 minutes'")
        sql = dump(engine)
        for folder in (sys.prefix.encode(), bytes(BOOKSHOP.parent)):  # Stored tracebacks contain these.
            sql = sql.replace(folder.hex(), b"_".hex() * len(folder))
        _DUMP.write_bytes(gzip.compress(sql.encode()))
    finally:
        servers.stop_all()


if __name__ == "__main__":
    _renew_dump()
