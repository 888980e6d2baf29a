"""Starts the real PostgreSQL server of a simulation, on a copy of a template data directory.

Each simulation has its own server, so other simulations cannot affect its transaction ids or row order. The
server listens only on a Unix socket in its private folder, and inherits the network sandbox.
"""

import os
import time
from collections.abc import Sequence
from pathlib import Path

from ...postgres.folder import Folder, is_ready, tail
from ..errors import SimulationError
from ..host.patches import outside
from .backend import SERVER_TIMEOUT_S, ServerProcess
from .dialect import SETUP, TIMEOUTS

_SETTINGS = {
    "listen_addresses": "",
    "port": 5432,
    "max_connections": 300,
    "shared_buffers": "32MB",
    "dynamic_shared_memory_type": "mmap",
    "timezone": "UTC",
    "log_min_messages": "fatal",
    # The data need not be durable.
    **dict.fromkeys(("fsync", "full_page_writes", "wal_recycle", "wal_init_zero"), "off"),
    # Background and parallel work would be nondeterministic.
    **dict.fromkeys(("autovacuum", "jit"), "off"),
    **dict.fromkeys(("max_worker_processes", "max_parallel_workers_per_gather", "bgwriter_lru_maxpages"), 0),
    **dict.fromkeys(("deadlock_timeout", "checkpoint_timeout"), "1d"),
    **{f"coterie.{name}": 0 for name in TIMEOUTS},
}


def database_of(app: str) -> str:
    """Return the real name of the database of a further app, or of the first app if `app` is empty."""
    return f"of {app[:60]}" if app else "postgres"


class DatabaseTemplate(Folder):
    """The data directory that each simulation copies. It exists as long as this process and its forks."""

    def __init__(self) -> None:
        super().__init__()
        version = self.initialize("-Atrust")
        self.configure(_SETTINGS | {"io_method": "sync"} if version >= 18 else _SETTINGS)


class PostgresServer:
    """A PostgreSQL server on a copy of `template` or, with `in_place`, on the empty template itself.

    The first app uses the database `postgres`, and each of `other_apps` the one that `database_of` names.
    """

    def __init__(
        self, template: DatabaseTemplate, other_apps: Sequence[str], *, in_place: bool = False
    ) -> None:
        self._last_line = b"\n" if in_place else b""
        with outside():
            self.folder: Path = template.data if in_place else template.path / str(os.getpid())
            self._shell = template.serve(self.folder)
            self.monitor: ServerProcess = self._connect()
            """The simulator's own connection."""
        if in_place:
            for sql in (SETUP, "DROP DATABASE template0", "DROP DATABASE template1"):
                self.monitor.run_sql(sql)
            for app in other_apps:
                self.monitor.run_sql(f'CREATE DATABASE "{database_of(app)}" TEMPLATE postgres')

    def _connect(self) -> ServerProcess:
        end_s = time.monotonic() + SERVER_TIMEOUT_S
        while time.monotonic() < end_s:
            time.sleep(0.005)
            if is_ready(self.folder):
                return ServerProcess(self.folder)
        raise SimulationError(f"PostgreSQL did not start\n{tail(self.folder.parent / 'log')}")

    def end(self) -> None:
        """Stop the server, and remove its data directory unless that is the template."""
        with outside():
            self._shell.communicate(self._last_line)
