"""Runs MariaDB for a test."""

import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import sqlalchemy as sa
from free_ports import free_ports
from requirements import program


@contextmanager
def mariadb(folder: Path) -> Iterator[sa.URL]:
    """MariaDB as it comes, with Latin-1. Without accounts, it starts in an empty folder."""
    folder.mkdir(exist_ok=True)
    port = free_ports(1)
    command = [program("mariadbd"), "--no-defaults", f"--datadir={folder}", "--socket=socket", "--user=root"]
    command += [
        "--bind-address=127.0.0.1",
        f"--port={port}",
        "--skip-grant-tables",
        "--innodb-log-file-size=8M",
    ]
    url = sa.make_url(f"mysql+pymysql://root@127.0.0.1:{port}")
    with subprocess.Popen(command) as server:
        try:
            while not _answers(url):
                assert server.poll() is None, "MariaDB has ended"
                time.sleep(0.05)
            yield url
        finally:
            server.kill()


def _answers(url: sa.URL) -> bool:
    with suppress(sa.exc.OperationalError), sa.create_engine(url, poolclass=sa.NullPool).connect():
        return True
    return False
