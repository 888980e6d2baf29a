"""A PostgreSQL server that counts its work."""

import asyncio
from contextlib import ExitStack
from typing import NamedTuple

import psutil  # type: ignore[import-untyped]
import psycopg
from lab import servers as lab

from .tasks import start_server

_SETTINGS = {
    "shared_preload_libraries": "pg_stat_statements",
    "max_connections": "200",
    "max_wal_size": "4GB",
}
_COUNTS = """
SELECT sum(calls), pg_snapshot_xmax(pg_current_snapshot())::text, sum(wal_bytes) / 1000
FROM pg_stat_statements WHERE query NOT LIKE '%FROM pg_stat_statements%'
"""


class Counts(NamedTuple):
    """Totals since the server started. `commits` counts only the transactions that write."""

    statements: float
    commits: float
    wal_kb: float


class Postgres:
    """A new server and a connection to it, which last until `stack` is closed."""

    def __init__(self, runner: asyncio.Runner, stack: ExitStack, network: lab.NetworkKind = "direct") -> None:
        self.server = start_server(lab.start("postgres", network=network, settings=_SETTINGS), runner, stack)
        self.sql = stack.enter_context(psycopg.connect(self.server.url, autocommit=True))
        self.sql.execute("CREATE EXTENSION pg_stat_statements")
        self.pid: int = psutil.Process(int(self.number("SELECT pg_backend_pid()"))).ppid()

    def number(self, query: str) -> float:
        """Return the only value of a query."""
        [(value,)] = self.sql.execute(query.encode())
        return float(value)

    def counts(self) -> Counts:
        """Return the totals, in which this query itself is not counted."""
        [row] = self.sql.execute(_COUNTS)
        return Counts(*map(float, row))
