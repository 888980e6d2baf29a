"""A node's own secrets change while it runs, and no call fails."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import httpx
import pytest

from coterie import App, CoterieError
from coterie.errors import PermissionDenied
from coterie.kernel.secrets import Secret
from coterie.node import Node, NodeConfig
from coterie.node.engines import open_engine
from coterie.node.settings import resolve
from coterie.ports.log import Record
from coterie.ports.system import SystemClock, SystemEntropy
from coterie.testing import lab

pytestmark = pytest.mark.exhaustive

OLD, NEW = (f"cluster1_{digit * 64}" for digit in "01")
app = App("rotating")
counts = app.map("counts", int)
app.topic("news", int, partitions=1)


@app.service
class Echo:
    async def ping(self) -> int:
        return 1


echo = app.client(Echo)


@pytest.fixture(autouse=True)
def _quick(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Secret, "refresh_s", 0.02)
    monkeypatch.chdir(tmp_path)


def from_file(setting: str, file: str, value: str, **options: str) -> NodeConfig:
    Path(file).write_text(value)
    return resolve({"http": "off", "lease_s": 60, **options}, {f"COTERIE_{setting.upper()}_FILE": file})[0]


async def rotate(config: NodeConfig, file: str, *lines: str) -> None:
    await asyncio.to_thread(Path(file).write_text, "\n".join(lines))
    while next(iter(config.secrets.values())).versions() != lines:
        await asyncio.sleep(0.01)


@asynccontextmanager
async def running(config: NodeConfig) -> AsyncIterator[Node]:
    node = Node(app, config)
    await node.start()
    try:
        yield node
    finally:
        await node.close()


@pytest.mark.parametrize("tls", ["auto", "always"])
async def test_the_cluster_key(tls: str) -> None:
    configs = {name: from_file("cluster_key", name, OLD, tls=tls) for name in ("node", "caller")}
    async with running(configs["node"]) as node, app.connect(config=configs["caller"]) as caller:
        for lines in ((OLD, NEW), (NEW, OLD), (NEW,)):
            for (name, config), end in zip(configs.items(), (node, caller), strict=True):
                rotation = asyncio.create_task(rotate(config, name, *lines))
                while not rotation.done() or vars(end.runtime.ports.credentials)["keys"] != lines:
                    assert await echo.ping() == 1
                caller.runtime.channels.retain(())  # The next call needs a new handshake.
                assert await echo.ping() == 1
        async with app.connect(config=NodeConfig(cluster_key=NEW, tls=tls)):
            assert await echo.ping() == 1
        async with app.connect(config=NodeConfig(cluster_key=OLD, tls=tls)):
            with pytest.raises(CoterieError, match=r"cluster key|certificate"):
                await echo.ping()


async def test_the_http_token() -> None:
    config = from_file("http_token", "token", OLD, http="127.0.0.1:0")
    async with running(config) as node, httpx.AsyncClient(trust_env=False, timeout=60, verify=False) as web:

        async def ask(token: str) -> httpx.Response:
            return await web.get(
                f"{node.http_address}/openapi.json", headers={"Authorization": f"Bearer {token}"}
            )

        for lines, old, new in (((OLD,), 200, 401), ((NEW, OLD), 200, 200), ((NEW,), 401, 200)):
            await rotate(config, "token", *lines)
            assert [(await ask(each)).status_code for each in (OLD, NEW)] == [old, new]


async def _change_postgres(url: str) -> None:
    connection = await pytest.importorskip("asyncpg").connect(url)
    await connection.execute("ALTER ROLE ann PASSWORD 'second'")
    await connection.execute(
        "SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity "
        "WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()"
    )
    await connection.close()


async def _change_valkey(url: str) -> None:
    async with pytest.importorskip("redis.asyncio").from_url(f"redis:{url.partition(':')[2]}") as client:
        await client.execute_command("ACL", "SETUSER", "ann", "resetpass", ">second")
        await client.client_kill_filter(user="ann")


async def _change_etcd(url: str) -> None:
    api = f"http://{url.rpartition('@')[2].rstrip('/')}/v3/auth"
    async with httpx.AsyncClient(trust_env=False, timeout=60) as web:
        login = await web.post(f"{api}/authenticate", json={"name": "ann", "password": "first"})
        web.headers["Authorization"] = login.json()["token"]
        changed = await web.post(f"{api}/user/changepw", json={"name": "ann", "password": "second"})
        changed.raise_for_status()


CHANGES = {"postgres": _change_postgres, "valkey": _change_valkey, "etcd": _change_etcd}


@pytest.mark.servers
@pytest.mark.parametrize("engine", CHANGES)
async def test_the_password_of_an_engine(engine: str) -> None:
    async with lab.start(engine, user="ann", password="first") as server:
        config = from_file("store", "url", server.url)
        async with app.connect(config=config):
            await counts.put("a", 1)
            await rotate(config, "url", server.url.replace("first", "second"))
            await CHANGES[engine](server.url)  # This also ends all sessions.
            assert await counts.get("a") == 1


def _change_in_files(folder: Path) -> None:
    """Give a server the second password from its next start on."""
    [file] = folder.glob("*.properties")
    file.write_text(file.read_text().replace('"first"', '"second"'))


@pytest.mark.servers
@pytest.mark.parametrize("engine", ["kafka"])
async def test_the_password_of_a_broker(engine: str) -> None:
    async with lab.start(engine, user="ann", password="first") as server:
        config = from_file("events", "url", server.url)
        async with app.connect(config=config) as caller:
            log = caller.runtime.ports.log
            assert log is not None
            await log.create("before", 1)
            await log.append("before", 0, [Record(b"1")])
            await log.wait("before", 0, 0)

            await rotate(config, "url", server.url.replace("first", "second"))
            _change_in_files(server.members[0].data.parent)
            await server.stop(0)
            await server.restart(0)

            with pytest.raises(PermissionDenied):
                await open_engine(server.url, clock=SystemClock(), entropy=SystemEntropy())
            await log.create("after", 1)
            await log.append("before", 0, [Record(b"2")])
            assert [each.record.value for each in (await log.read("before", 0, 0)).records] == [b"1", b"2"]
