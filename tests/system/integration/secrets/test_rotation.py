"""Each line of a cluster key or an HTTP token is accepted, so both rotate with rolling restarts."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import pairwise
from pathlib import Path

import httpx
import pytest

from coterie import App, CoterieError
from coterie._core.node import Node, NodeConfig
from coterie._core.node.settings import resolve
from coterie.services import client, service

pytestmark = pytest.mark.nightly

OLD, NEW = (f"cluster1_{digit * 64}" for digit in "01")
STEPS = ((OLD,), (OLD, NEW), (NEW, OLD), (NEW,))
app = App("rotating")


@service(app)
class Echo:
    async def ping(self) -> int:
        return 1


echo = client(app, Echo)


@pytest.fixture(autouse=True)
def _folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def from_file(setting: str, lines: tuple[str, ...], **options: str) -> NodeConfig:
    Path("secret").write_text("\n".join(lines))
    environ = {f"COTERIE_{setting.upper()}_FILE": "secret"}
    return resolve({"http": "off", "lease_s": 60, **options}, environ)[0]


@asynccontextmanager
async def running(config: NodeConfig) -> AsyncIterator[Node]:
    node = Node(app, config)
    await node.start()
    try:
        yield node
    finally:
        await node.close()


@pytest.mark.parametrize("tls", ["auto", "always"])
async def test_processes_one_key_rotation_step_apart_accept_each_other(tls: str) -> None:
    configs = [from_file("cluster_key", lines, tls=tls) for lines in STEPS]
    for node, caller in (*pairwise(configs), *pairwise(reversed(configs))):
        async with running(node), app.connect(config=caller):
            assert await echo.ping() == 1
    async with running(configs[-1]), app.connect(config=configs[0]):
        with pytest.raises(CoterieError, match=r"cluster key|certificate"):
            await echo.ping()


@pytest.mark.parametrize("lines", STEPS, ids=range(len(STEPS)))
async def test_each_line_of_the_http_token_is_accepted(lines: tuple[str, ...]) -> None:
    config = from_file("http_token", lines, http="127.0.0.1:0")
    async with running(config) as node, httpx.AsyncClient(trust_env=False, timeout=60, verify=False) as web:
        for token in (OLD, NEW):
            headers = {"Authorization": f"Bearer {token}"}
            reply = await web.get(f"{node.http_address}/openapi.json", headers=headers)
            assert reply.status_code == (200 if token in lines else 401)
