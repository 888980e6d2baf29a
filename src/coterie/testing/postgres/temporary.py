"""The context manager that runs a PostgreSQL server for a test."""

import secrets
import socket
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager

from coterie.errors import Outcome, Unavailable

from .folder import Folder, is_ready, tail

_HOST = "127.0.0.1"
_START_S = 60.0


@contextmanager
def temporary_postgres(*, settings: Mapping[str, str | int] | None = None) -> Iterator[str]:
    """Run a new PostgreSQL server on the loopback interface, and yield the URL of its empty database.

    `settings` are those of postgresql.conf. The server and its data are removed at the end of the block, or
    when this process dies. Starting blocks for about a second. The server does not need an event loop, so
    synchronous and asynchronous tests alike use a plain `with`.

    Raises:
        InvalidConfiguration: PostgreSQL's server programs are not installed.
        Unavailable: the server did not start, for example because of a setting; the message shows its log.
    """
    with ExitStack() as stack:
        folder = Folder()
        stack.callback(folder.remove)
        # Without a password, every user of this machine could run programs as the current one.
        password = secrets.token_hex(16)
        password_file = folder.path / "password"
        password_file.write_text(password)
        folder.initialize("--auth=scram-sha-256", f"--pwfile={password_file}")
        chosen = {
            "listen_addresses": _HOST,
            "port": _free_port(),
            "dynamic_shared_memory_type": "mmap",  # A crash then leaves nothing outside of the folder.
            **(settings or {}),
        }
        folder.configure(chosen)
        shell = folder.serve(folder.data)
        # A server that is still starting would miss the request to shut down, so it is aborted.
        stack.callback(lambda: shell.communicate(b"\n" if is_ready(folder.data) else b""))
        _wait_ready(folder)
        yield f"postgresql://postgres:{password}@{_HOST}:{chosen['port']}/postgres"


def _free_port() -> int:
    with socket.create_server((_HOST, 0)) as probe:
        return int(probe.getsockname()[1])


def _wait_ready(folder: Folder) -> None:
    end_s = time.monotonic() + _START_S
    while not is_ready(folder.data):
        if b"FATAL" in folder.log.read_bytes() or time.monotonic() > end_s:
            raise Unavailable(f"PostgreSQL did not start\n{tail(folder.log)}", outcome=Outcome.NOT_APPLIED)
        time.sleep(0.01)
