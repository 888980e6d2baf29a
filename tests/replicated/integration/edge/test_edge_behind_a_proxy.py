"""An edge whose only way out is a forward proxy."""

import asyncio
import base64
import logging
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest
from edge_kit import Halls, add, office, totals
from lab.servers.tls import make_certificates

from coterie.replicated import edge_of

pytestmark = pytest.mark.ci

CENTRE = "192.0.2.1"
"""An address for documentation, which only the proxy can reach."""
PASSWORD = "pr0xy@pass"
LOGIN = "ada:pr0xy%40pass"
AUTHORIZATION = b"Basic " + base64.b64encode(f"ada:{PASSWORD}".encode())


@pytest.fixture(autouse=True)
def _no_proxy_of_the_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in list(os.environ):
        if name.lower().endswith("_proxy"):
            monkeypatch.delenv(name)


class Proxy:
    """Demands a password, and passes each connection on to the centre's port on this machine."""

    def __init__(self, centre_port: int) -> None:
        self.heads: list[bytes] = []
        """The head of the first request on each connection."""
        self._centre_port = centre_port

    @asynccontextmanager
    async def running(self) -> AsyncIterator[str]:
        async with await asyncio.start_server(self._serve, "127.0.0.1", 0) as server:
            yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = await reader.readuntil(b"\r\n\r\n")
        self.heads.append(head)
        if AUTHORIZATION not in head:
            writer.write(b"HTTP/1.1 407 Proxy Authentication Required\r\ncontent-length: 0\r\n\r\n")
            writer.close()
            return
        from_centre, to_centre = await asyncio.open_connection("127.0.0.1", self._centre_port)
        if head.startswith(b"CONNECT "):
            writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
        else:
            to_centre.write(
                head.replace(f" ws://{CENTRE}".encode(), b" ").replace(f" http://{CENTRE}".encode(), b" ")
            )
        await asyncio.gather(_copy(reader, to_centre), _copy(from_centre, writer))


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    try:
        with suppress(OSError):
            while chunk := await reader.read(65536):
                writer.write(chunk)
    finally:
        writer.close()


def port_of(centre: Halls) -> int:
    return int(centre.url().rpartition(":")[2])


async def test_an_edge_syncs_and_calls_through_a_tunnel(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = await make_certificates(tmp_path, [CENTRE])
    async with Halls(api_keys=True, certificate=str(files.certificate), private_key=str(files.key)) as c:
        proxy = Proxy(port_of(c))
        async with proxy.running() as address:
            monkeypatch.setenv("HTTPS_PROXY", f"http://{LOGIN}@{address}")
            key = await c.key("a")
            edge = await c.add_edge("a", "counts=a/")
            edge = await c.again(edge, edge=f"wss://{CENTRE}", edge_ca=str(files.ca), edge_token=key)
            assert not edge_of(edge).status().problem
            with c.on(edge):
                await add("a/1")
                await edge_of(edge).sync()
                assert (await office.where())[1] == "service:a"
            assert await totals() == {"a/1": 1}
            await edge.close()
    assert [head.split()[:2] for head in proxy.heads] == [[b"CONNECT", f"{CENTRE}:443".encode()]] * 2
    assert key.encode() not in b"".join(proxy.heads)


async def test_an_edge_in_a_mesh_follows_http_proxy(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Halls(api_keys=True) as c:
        proxy = Proxy(port_of(c))
        async with proxy.running() as address:
            monkeypatch.setenv("HTTP_PROXY", f"{LOGIN}@{address}")
            edge = await c.sensor("a", "")
            assert proxy.heads == [], "a loopback address is reached directly"
            edge = await c.again(edge, edge=f"ws://{CENTRE}", tls="mesh")
            assert not edge_of(edge).status().problem
            with c.on(edge):
                assert (await office.where())[1] == "service:a"
            await edge.close()


async def test_a_problem_names_the_proxy_but_not_its_password(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    async with Halls() as c, Proxy(port_of(c)).running() as address:
        edge = await c.add_edge("a", "")
        for given, expected in (
            (f"http://eve:hunter2@{address}", f"through the proxy http://{address}: 407"),
            (f"socks5://eve:hunter2@{address}", "HTTPS_PROXY must be"),
            (f"http://eve:hunter2/x@{address}", "HTTPS_PROXY must be"),
        ):
            monkeypatch.setenv("HTTPS_PROXY", given)
            edge = await c.again(edge, edge=f"wss://{CENTRE}")
            problem = edge_of(edge).status().problem
            assert expected in problem
            assert "hunter2" not in problem + caplog.text
        await edge.close()


async def test_no_proxy_exempts_the_centre(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HTTP_PROXY", "http://127.0.0.1:1")
    monkeypatch.setenv("NO_PROXY", "example.org,0.0.0.0")
    async with Halls(api_keys=True) as c:
        edge = await c.sensor("a", "")
        edge = await c.again(edge, edge=f"ws://0.0.0.0:{port_of(c)}", tls="mesh")  # It leads to this machine.
        assert not edge_of(edge).status().problem
