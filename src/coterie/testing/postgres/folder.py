"""A temporary folder with PostgreSQL's data, and the servers that run on it.

One shell supervises each server, and another one the folder. Each cleans up when its standard input ends, so
nothing is left behind even if this process is killed with SIGKILL.
"""

import os
import subprocess
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from coterie.errors import Outcome, Unavailable

from .linux import drop_root
from .programs import find_programs

_REMOVE = 'read _; rm -rf "$0"'
_SERVE = """
[ "$1" = "$2" ] || cp -pR "$1" "$2"
"$0" -D "$2" -k "$2" &
if read _; then kill -INT $!; wait; exit; fi
while kill -QUIT $!; do sleep 0.01; done
rm -rf "$2"
"""
"""The shell script that supervises a server.

A line of input shuts the server down and keeps its data. End of input aborts the server and deletes its data.
A server that is still starting loses signals, hence the loop.
"""


class Folder:
    """A temporary folder for PostgreSQL. It lasts until `remove`, or until this process and its forks end."""

    def __init__(self) -> None:
        self._programs = find_programs()
        self.path: Path = make_folder_for_sockets(f"coterie-{os.getpid()}-")
        self.data: Path = self.path / "template"
        self.log: Path = self.path / "log"
        reading, self._alive = os.pipe()
        self._remover = _start(["sh", "-c", _REMOVE, self.path], stdin=reading, log=Path(os.devnull))
        os.close(reading)

    def initialize(self, *options: str) -> int:
        """Create `data` with `initdb` and these further options, and return PostgreSQL's major version."""
        usual = ("--username=postgres", "-EUTF8", "--locale=C", "--no-sync", "--wal-segsize=1")
        if self._start([self._programs / "initdb", *usual, *options, self.data], subprocess.DEVNULL).wait():
            raise Unavailable(f"initdb failed\n{tail(self.log)}", outcome=Outcome.NOT_APPLIED)
        return int((self.data / "PG_VERSION").read_text().partition(".")[0])

    def configure(self, settings: Mapping[str, object]) -> None:
        """Append settings to postgresql.conf."""
        with (self.data / "postgresql.conf").open("a") as file:
            file.writelines(f"{name} = {quoted(str(value))}\n" for name, value in settings.items())

    def serve(self, data: Path) -> subprocess.Popen[bytes]:
        """Start a server on `self.data`, or on a new copy of it at `data`, and return its shell.

        A line on the shell's standard input stops the server. The end of that input also removes `data`.
        """
        return self._start(
            ["sh", "-c", _SERVE, self._programs / "postgres", self.data, data], subprocess.PIPE
        )

    def remove(self) -> None:
        """Remove the folder now. Its servers must have ended."""
        os.write(self._alive, b"\n")  # Closing would not be enough, since forks may hold the pipe open.
        os.close(self._alive)
        self._remover.wait()

    def _start(self, command: Sequence[str | Path], stdin: int) -> subprocess.Popen[bytes]:
        """Start a PostgreSQL command. The folder's automatic cleanup waits until the command has exited."""
        return _start(
            command,
            stdin=stdin,
            log=self.log,
            env={"PATH": os.environ.get("PATH", os.defpath)},
            pass_fds=(self._alive,),
            preexec_fn=drop_root if os.geteuid() == 0 else None,
        )


def _start(command: Sequence[str | Path], *, log: Path, **options: Any) -> subprocess.Popen[bytes]:
    """Start a command in its own session, so that signals to our process group, like Ctrl-C, miss it."""
    with log.open("ab") as output:
        return subprocess.Popen(command, stdout=output, stderr=output, start_new_session=True, **options)  # noqa: S603


def make_folder_for_sockets(prefix: str) -> Path:
    """Create a temporary folder whose path leaves room for Unix sockets, as TMPDIR on macOS does not."""
    place = None if len(tempfile.gettempdir()) < 30 else "/tmp"  # noqa: S108 - by mkdtemp
    return Path(tempfile.mkdtemp(prefix=prefix, dir=place))


def is_ready(data: Path) -> bool:
    """Return whether the server that runs on `data` accepts connections."""
    with suppress(FileNotFoundError):
        return "ready" in (data / "postmaster.pid").read_text().split()
    return False


def quoted(value: str) -> str:
    """Quote a value for postgresql.conf or for a connection string, which have the same rules."""
    return "'" + value.replace("\\", "\\\\").replace("'", "\\'") + "'"


def tail(log: Path, lines: int = 15) -> str:
    """Return the last lines of a log, for an error message."""
    try:
        text = log.read_text(errors="replace")
    except OSError:
        return f"(no log at {log})"
    kept = text.splitlines()[-lines:]
    if kept:
        return "\n".join([f"--- the end of {log}", *kept])
    return f"(the log {log} is empty)"
