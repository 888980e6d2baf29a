"""A company's PKI, made by the openssl command: an offline root, and an intermediate for each site."""

import asyncio
import subprocess
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from requirements import program

from coterie import App, CoterieError
from coterie._core.node import Node, NodeConfig
from coterie.peers.tls.certificates import parse_pem
from coterie.services import client, service

pytestmark = pytest.mark.nightly

app = App("shop")


@service(app)
class Shop:
    async def ping(self) -> str:
        return "pong"


shop = client(app, Shop)


def sign(folder: Path, name: str, issuer: str, days: int, *extensions: str, subject: str = "") -> bytes:
    command = f"req -x509 -nodes -subj /CN={subject or name} -keyout {name}.key -out {name}.crt"
    command += f" -days {days} -newkey ec -pkeyopt ec_paramgen_curve:prime256v1"
    command += f" -CA {issuer}.crt -CAkey {issuer}.key" if issuer else ""
    command += "".join(f" -addext {each}" for each in extensions)
    subprocess.run([program("openssl"), *command.split()], cwd=folder, check=True, capture_output=True)
    return (folder / f"{name}.crt").read_bytes()


def host(folder: Path, name: str, issuer: str) -> NodeConfig:
    leaf = sign(
        folder, name, issuer, 5, f"subjectAltName=DNS:{name}.shop.example", "basicConstraints=CA:FALSE"
    )
    (own := folder / name).mkdir(exist_ok=True)
    (own / "tls.crt").write_bytes(leaf + (folder / f"{issuer}.crt").read_bytes())
    (own / "ca.crt").write_bytes((folder / "root.crt").read_bytes())
    (folder / f"{name}.key").replace(own / "tls.key")
    return NodeConfig(
        data=str(folder), http="off", lease_s=60, certificates=str(own), tls_members="*.shop.example"
    )


async def test_an_intermediate_is_replaced_without_the_root_s_key(tmp_path: Path) -> None:
    sign(tmp_path, "root", "", 3650, "keyUsage=keyCertSign")
    for name, days in (("old", 2), ("new", 90)):
        sign(
            tmp_path,
            name,
            "root",
            days,
            "keyUsage=keyCertSign",
            "basicConstraints=critical,CA:TRUE,pathlen:0",
        )
    (tmp_path / "root.key").unlink()
    async with AsyncExitStack() as stack:
        node = Node(app, host(tmp_path, "one", "old"))
        await asyncio.create_task(node.start())
        stack.push_async_callback(node.close)
        assert "the intermediate old expires first" in node._facts().blocks["tls"]["warning"]
        async with app.connect(config=host(tmp_path, "two", "new")):
            assert await shop.ping() == "pong"
            host(tmp_path, "one", "new")
            while "warning" in node._facts().blocks["tls"]:
                assert await shop.ping() == "pong"
                await asyncio.sleep(0.05)


@pytest.mark.parametrize(
    "usage", ["keyUsage=keyCertSign", "nsComment=none"], ids=["proper", "without key usage"]
)
async def test_an_authority_that_breaks_rfc_5280_is_refused(tmp_path: Path, usage: str) -> None:
    sign(tmp_path, "root", "", 30, "keyUsage=keyCertSign")
    sign(tmp_path, "site", "root", 30, usage, "basicConstraints=critical,CA:TRUE")
    async with AsyncExitStack() as stack:
        node = Node(app, host(tmp_path, "one", "root"))
        await asyncio.create_task(node.start())
        stack.push_async_callback(node.close)
        if "keyUsage" not in usage:
            stack.enter_context(pytest.raises(CoterieError, match=r"(?i)certificate|key usage"))
        async with app.connect(config=host(tmp_path, "two", "site")):
            assert await shop.ping() == "pong"


def test_a_common_name_cannot_pass_for_a_spiffe_id(tmp_path: Path) -> None:
    claimed = "spiffe://example.org/app/shop/node/one"
    certificate = sign(tmp_path, "printer", "", 1, subject=claimed.replace("/", r"\/"))
    assert parse_pem(certificate).identity == f"name:{claimed}"
