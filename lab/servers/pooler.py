"""`Pooler`: PgBouncer in front of a PostgreSQL of the lab."""

import asyncio
import socket
from contextlib import suppress
from pathlib import Path
from typing import Self

from coterie.testing.postgres.folder import make_folder_for_sockets

from .keeper_client import KeeperHandle
from .network import Address, reserve_port
from .registry import find


class Pooler:
    """PgBouncer, which gives each transaction whichever of its `size` connections is free."""

    def __init__(self, server: Address, *, size: int = 3, password: str = "") -> None:
        self.address: str = ""
        self.socket_folder: str = ""
        """The folder of PgBouncer's Unix socket, which also works from other network namespaces."""
        self._server = server
        self._size = size
        self._password = password
        self._keeper = KeeperHandle()
        self._reserved: list[socket.socket] = []

    async def __aenter__(self) -> Self:
        program = find("pgbouncer")  # First: a keeper that is never ended would hold up the run.
        await self._keeper.start()
        folder = make_folder_for_sockets("coterie-pooler-")
        await self._keeper.call("remove_at_end", path=str(folder))
        port = reserve_port(self._reserved)
        self.address = f"127.0.0.1:{port}"
        self.socket_folder = str(folder)
        authentication = "auth_type = any"
        if self._password:
            self.set_password(self._password)
            authentication = f"auth_type = md5\nauth_file = {folder / 'users'}\nadmin_users = postgres"
        (folder / "pgbouncer.ini").write_text(
            f"[databases]\n* = host={self._server.host} port={self._server.port} user=postgres\n"
            f"[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\n"
            f"unix_socket_dir = {folder}\n{authentication}\npool_mode = transaction\n"
            f"default_pool_size = {self._size}\nmax_client_conn = 1000\n"
        )
        await self._keeper.spawn(
            "pgbouncer",
            [str(program.path), str(folder / "pgbouncer.ini")],
            log=folder / "log",
            env=program.environment(),
            shed_root=True,  # It refuses to be root.
        )
        async with asyncio.timeout(300):
            while True:
                with suppress(OSError):
                    _, writer = await asyncio.open_connection("127.0.0.1", port)
                    writer.close()
                    return self
                await asyncio.sleep(0.05)

    def set_password(self, password: str) -> None:
        """Change the password of the user `postgres`. PgBouncer's command `RELOAD` applies it at once."""
        Path(self.socket_folder, "users").write_text(f'"postgres" "{password}"\n')

    async def __aexit__(self, *_: object) -> None:
        await self._keeper.end()
        for reservation in self._reserved:
            reservation.close()
