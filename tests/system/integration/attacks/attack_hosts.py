"""Hosts in network namespaces that run the real command line, and an attacker's host among them."""

import asyncio
import json
import os
import socket
import ssl
import subprocess
import sys
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Any

import httpx
from lab.servers.linux import entered
from lab.servers.namespaces import Namespaces

PORT, HTTP_PORT = 7400, 8443
KEY = "cluster1_" + "5" * 64


class Hosts:
    """The hosts `one`, `two`, `client` and `attacker`. Each has its own folder; all share one engine."""

    def __init__(self, directory: Path, stack: AsyncExitStack) -> None:
        self.directory = directory
        self.network = Namespaces(("one", "two", "client", "attacker"))
        self.settings = {"engine": f"sqlite:///{directory}/vault.db", "http": "off", "lease_s": "120"}
        self.program = str(Path(__file__).with_name("vault.py"))
        self.overheard = bytearray()
        self._stack = stack

    def _start(self, host: str, *words: str, **settings: str) -> subprocess.Popen[str]:
        folder, pipe = self.directory / host, subprocess.PIPE
        folder.mkdir(exist_ok=True)
        environment = {f"COTERIE_{name.upper()}": value for name, value in (self.settings | settings).items()}
        command = [sys.executable, "-m", "coterie", *words, "--json"]
        with entered(self.network.of(host)), (folder / "log").open("a") as log:
            process = subprocess.Popen(
                command,
                cwd=folder,
                env=os.environ | environment,
                stdin=pipe,
                stdout=pipe,
                stderr=log,
                text=True,
            )
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        return process

    async def coterie(self, host: str, command: str, *words: str, **settings: str) -> Any:
        """Run a command on the program, and return its result or its error."""
        process = self._start(host, *command.split(), self.program, *words, **settings)
        return json.loads((await asyncio.to_thread(process.communicate))[0])

    async def node(self, host: str, **settings: str) -> subprocess.Popen[str]:
        listen = f"{self.network.address(host)}:{PORT}"
        process = self._start(host, "run", self.program, "--until-eof", name=host, listen=listen, **settings)
        line = await asyncio.to_thread(process.stdout.readline)
        assert '"ready"' in line, line + self.log(host)
        return process

    async def deposit(self, what: str, host: str = "client", **settings: str) -> Any:
        return await self.coterie(
            host, "services call", "Vault.deposit", json.dumps({"what": what}), **settings
        )

    def log(self, host: str) -> str:
        return (self.directory / host / "log").read_text()

    async def logged(self, host: str, text: str) -> int:
        """Wait until a host has logged `text`, and return how often it has."""
        async with asyncio.timeout(120):
            while text not in self.log(host):
                await asyncio.sleep(0.05)
        return self.log(host).count(text)

    def run(self, host: str, command: str) -> None:
        with entered(self.network.of(host)):
            subprocess.run(command.split(), check=True)

    async def http(self, source: str, target: str, tls: ssl.SSLContext | bool = False) -> httpx.AsyncClient:
        """Return an HTTP client on the host `source`. A Unix socket carries its bytes into the namespace."""

        async def forward(client: asyncio.StreamReader, to_client: asyncio.StreamWriter) -> None:
            self._stack.callback(_hang_up, to_client)
            node, to_node = await self.connect(target, HTTP_PORT, source)
            await asyncio.gather(_pump(client, to_node, bytes), _pump(node, to_client, bytes))

        path = f"\0coterie-{os.urandom(8).hex()}"
        self._stack.callback((await asyncio.start_unix_server(forward, path)).close)
        url = f"{'https' if tls else 'http'}://{self.network.address(target)}:{HTTP_PORT}"
        transport = httpx.AsyncHTTPTransport(uds=path, verify=tls)
        return await self._stack.enter_async_context(
            httpx.AsyncClient(base_url=url, transport=transport, timeout=60)
        )

    # What the attacker can do

    def socket(self, host: str = "attacker") -> socket.socket:
        with entered(self.network.of(host)):
            made = socket.socket()
        made.setblocking(False)
        return made

    async def connect(
        self, host: str, port: int = PORT, source: str = "attacker", **options: Any
    ) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        sock = self.socket(source)
        await asyncio.get_running_loop().sock_connect(sock, (self.network.address(host), port))
        reader, writer = await asyncio.open_connection(sock=sock, **options)
        self._stack.callback(_hang_up, writer)
        return reader, writer

    async def intercept(self, victim: str, *, to: str = "", change: Callable[[bytes], bytes] = bytes) -> None:
        """Divert the client's connections to `victim`, as ARP spoofing would, and relay them `to` a host.

        The attacker keeps what the client sends in `overheard`, and passes it through `change`.
        """
        address = self.network.address
        self.run("client", f"ip route add {address(victim)} via {address('attacker')}")
        chain = f"type nat hook prerouting priority 0; tcp dport {PORT} redirect;"
        self.run("attacker", f"nft table ip spoof {{ chain in {{ {chain} }}; }}")

        def overhear(data: bytes) -> bytes:
            self.overheard += data
            return change(data)

        async def relay(client: asyncio.StreamReader, to_client: asyncio.StreamWriter) -> None:
            self._stack.callback(_hang_up, to_client)
            node, to_node = await self.connect(to or victim)
            await asyncio.gather(_pump(client, to_node, overhear), _pump(node, to_client, bytes))

        sock = self.socket()
        sock.bind((address("attacker"), PORT))
        self._stack.callback((await asyncio.start_server(relay, sock=sock)).close)


def _hang_up(writer: asyncio.StreamWriter) -> None:
    if not writer.is_closing():
        writer.transport.abort()


async def _pump(source: asyncio.StreamReader, target: asyncio.StreamWriter, change: Any) -> None:
    with suppress(OSError):
        while data := await source.read(65536):
            target.write(change(data))
    target.close()
