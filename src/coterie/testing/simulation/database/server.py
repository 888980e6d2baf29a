"""The real PostgreSQL behind a universe, and the template of its data.

Each universe has a server of its own, on a copy of the template. So nothing of another universe shows:
not in the numbers of transactions, nor in the order of rows.

A shell looks after each server, and one after the folder. It cleans up when its standard input ends, and so
also after `kill -9`. The server listens only on a Unix socket in its private folder, and inherits the seal.
"""

from __future__ import annotations

import os
import subprocess
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from lab.servers.binaries import Binary, locate
from lab.servers.linux import shed_root
from lab.servers.postgres import Postgres
from lab.servers.process import tail
from ..errors import SimulationError
from ..host.patches import outside
from .backend import PATIENCE_S, Backend
from .dialect import SETUP, TIMEOUTS

__all__ = ["Server", "Template"]

_REMOVE = 'read _; rm -rf "$0"'
_SERVE = """
[ "$1" = "$2" ] || cp -pR "$1" "$2"
"$0" -D "$2" -k "$2" &
if read _; then kill -INT $!; wait; exit; fi
while kill -QUIT $!; do sleep 0.01; done
rm -rf "$2"
"""
"""A line stops the server in order, and keeps its data. Early signals are lost, hence the loop."""
_SETTINGS = {
    "listen_addresses": "''",
    "port": 5432,
    "max_connections": 300,
    "shared_buffers": "32MB",
    "dynamic_shared_memory_type": "mmap",
    "timezone": "UTC",
    "log_min_messages": "fatal",
    # Nothing has to last.
    **dict.fromkeys(("fsync", "full_page_writes", "wal_recycle", "wal_init_zero"), "off"),
    # Nothing may happen by itself, or at the same time as something else.
    **dict.fromkeys(("autovacuum", "jit"), "off"),
    **dict.fromkeys(("max_worker_processes", "max_parallel_workers_per_gather", "bgwriter_lru_maxpages"), 0),
    **dict.fromkeys(("deadlock_timeout", "checkpoint_timeout"), "1d"),
    **{f"coterie.{name}": 0 for name in TIMEOUTS},
}


class Template:
    """The data with which each universe begins. They last as long as this process and its forks."""

    def __init__(self) -> None:
        self.binary: Binary = locate(Postgres.name, Postgres.recipe, tls=False)
        place = None if len(tempfile.gettempdir()) < 50 else "/tmp"  # noqa: S108 - a socket needs a short path
        self.folder: Path = Path(tempfile.mkdtemp(prefix=f"coterie-{os.getpid()}-", dir=place))
        self.data: Path = self.folder / "template"
        reading, self._alive = os.pipe()
        self._remover = _start(["sh", "-c", _REMOVE, self.folder], stdin=reading, log=Path(os.devnull))
        os.close(reading)
        options = ("--username=postgres", "-Atrust", "-EUTF8", "--locale=C", "--no-sync", "--wal-segsize=1")
        if self.start(self.binary.beside("initdb"), *options, self.data).wait():
            raise SimulationError(f"initdb has failed\n{tail(self.folder / 'log')}")
        with (self.data / "postgresql.conf").open("a") as file:
            file.writelines(f"{name} = {value}\n" for name, value in _SETTINGS.items())
            if int(self.binary.version.partition(".")[0]) >= 18:
                file.write("io_method = sync\n")

    def start(self, *command: str | Path, stdin: int = subprocess.DEVNULL) -> subprocess.Popen[bytes]:
        """Start a program of PostgreSQL. The folder stays until it has ended."""
        return _start(
            command,
            stdin=stdin,
            log=self.folder / "log",
            env={"PATH": os.environ.get("PATH", os.defpath), **self.binary.environment()},
            pass_fds=(self._alive,),
            preexec_fn=shed_root if os.geteuid() == 0 else None,
        )


class Server:
    """A running server. With `in_place` it works on the template itself, which is still empty."""

    def __init__(self, template: Template, *, in_place: bool = False) -> None:
        self._last_line = b"\n" if in_place else b""
        with outside():
            self.folder: Path = template.data if in_place else template.folder / str(os.getpid())
            shell = ("sh", "-c", _SERVE, template.binary.path, template.data, self.folder)
            self._shell = template.start(*shell, stdin=subprocess.PIPE)
            self.monitor: Backend = self._connect()
            """The simulator's own connection."""
        if in_place:
            for sql in (SETUP, "DROP DATABASE template0", "DROP DATABASE template1"):
                self.monitor.ask(sql)

    def _connect(self) -> Backend:
        end_s = time.monotonic() + PATIENCE_S
        while time.monotonic() < end_s:
            time.sleep(0.005)
            with suppress(FileNotFoundError):
                if "ready" in (self.folder / "postmaster.pid").read_text().split():
                    return Backend(self.folder)
        raise SimulationError(f"PostgreSQL has not started\n{tail(self.folder.parent / 'log')}")

    def end(self) -> None:
        """Stop it, and remove its data unless they are the template."""
        with outside():
            self._shell.communicate(self._last_line)


def _start(command: Any, *, log: Path, **options: Any) -> subprocess.Popen[bytes]:
    """Start a program in a session of its own, which neither Ctrl-C nor the end of a fork server hits."""
    with log.open("ab") as output:
        return subprocess.Popen(command, stdout=output, stderr=output, start_new_session=True, **options)  # noqa: S603
