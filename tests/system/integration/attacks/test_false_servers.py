"""Somebody on the path poses as a server that a node reaches by TLS, and waits for its password."""

import asyncio
import ssl
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest
from requirements import program

from coterie import App, CoterieError
from coterie.events.formats.registry import Registry

pytestmark = pytest.mark.nightly

PASSWORD = "hunter2"


def certify(folder: Path, flaw: str) -> ssl.SSLContext:
    """Write the authority that clients trust to `ca.crt`, and return the context of a server."""

    def make(name: str, options: str) -> None:
        command = "req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:prime256v1"
        command += f" -subj /CN={name} -keyout {name}.key -out {name}.crt {options}"
        subprocess.run([program("openssl"), *command.split()], cwd=folder, check=True, capture_output=True)

    make("ca", "" if flaw == "no key usage" else "-addext keyUsage=keyCertSign")
    issuer = "" if flaw == "another authority" else "-CA ca.crt -CAkey ca.key"
    name = "DNS:evil.example" if flaw == "another name" else "IP:127.0.0.1"
    make("server", f"{issuer} -addext subjectAltName={name} -addext basicConstraints=CA:FALSE")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(folder / "server.crt", folder / "server.key")
    return context


@asynccontextmanager
async def posing(tls: ssl.SSLContext) -> AsyncIterator[tuple[str, list[bytes]]]:
    """Yield the address of a server, and what clients tell it."""
    heard: list[bytes] = []

    async def listen(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            heard.append(await reader.read(4096))
            writer.write(b"-ERR go away\r\n")
        writer.transport.abort()

    async with await asyncio.start_server(listen, "127.0.0.1", ssl=tls) as server:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}", heard


async def connect(scheme: str, address: str, folder: Path) -> None:
    url = f"{scheme}://ann:{PASSWORD}@{address}"
    with pytest.raises(CoterieError):  # noqa: PT012 - one of the two
        if scheme == "https":
            await asyncio.to_thread(Registry(url).schema, 1)
        else:
            async with App("shop").connect(engine=f"{url}?ca_file={folder / 'ca.crt'}"):
                pass


@pytest.mark.parametrize("flaw", ["", "another authority", "another name", "no key usage"])
@pytest.mark.parametrize("scheme", ["rediss", "https"])
async def test_nothing_is_sent_to_a_server_without_a_valid_certificate(
    scheme: str, flaw: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.crt"))
    async with posing(certify(tmp_path, flaw)) as (address, heard):
        await connect(scheme, address, tmp_path)
    assert any(heard) == (not flaw)


async def test_a_schema_registry_may_have_a_certificate_that_only_the_system_trusts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    system = ssl.get_default_verify_paths()._replace(cafile=str(tmp_path / "ca.crt"))
    monkeypatch.setattr(ssl, "get_default_verify_paths", lambda: system)
    monkeypatch.delenv("SSL_CERT_DIR", raising=False)
    async with posing(certify(tmp_path, "")) as (address, heard):
        await connect("https", address, tmp_path)
    assert any(heard)
