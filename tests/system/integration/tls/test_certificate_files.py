"""What a node says about its certificate."""

import asyncio
import hashlib
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest
from authority import Authority
from msgspec.structs import replace

from coterie import App
from coterie._core.node import Node, NodeConfig
from coterie._core.system import SystemClock
from coterie._ops.doctor.doctor import doctor
from coterie.errors import InvalidConfiguration
from coterie.peers import PeersBlock
from coterie.peers.tls.certificates import Root, parse_pem
from coterie.peers.tls.credentials import FileCredentials

pytestmark = pytest.mark.ci

DAY, CLOCK = 86400, SystemClock()
app = App("shop")
app.use(PeersBlock)


class Site:
    """A CA, and nodes on one SQLite file."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.stack = AsyncExitStack()
        self.authority = Authority.create(time.time() - 30 * DAY)

    def issue(self, name: str, age_s: float = 0) -> FileCredentials:
        self.authority.issue_files(self.directory / name, app.name, name, time.time() - age_s)
        return FileCredentials(self.directory / name, clock=CLOCK)

    async def node(self, name: str, **options: Any) -> Node:
        places = {"data": str(self.directory), "certificates": str(self.directory / name)}
        node = Node(app, NodeConfig(name=name, http="off", **places, **options))
        await node.start()
        self.stack.push_async_callback(node.close)
        return node


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[Site]:
    made = Site(tmp_path)
    async with made.stack:
        yield made


async def warning(node: Node, text: str) -> None:
    while text not in node._facts().blocks["tls"].get("warning", ""):
        await asyncio.sleep(0.05)


async def test_a_node_does_not_start_with_an_expired_certificate(site: Site) -> None:
    site.issue("expired", 2 * DAY)
    with pytest.raises(InvalidConfiguration, match=r"expired at .* put a new certificate"):
        await site.node("expired")


async def test_a_node_warns_of_an_old_certificate_until_it_gets_a_new_one(site: Site) -> None:
    site.issue("old", 0.9 * DAY)
    node = await site.node("old")
    await warning(node, "less than a quarter of its lifetime")
    async with app.connect(config=node.runtime.config) as caller:
        findings = (await doctor(caller.runtime)).findings
    assert ("certificate", ("old",)) in [(each.check, each.subjects) for each in findings]
    site.issue("old")
    while "warning" in node._facts().blocks["tls"]:
        await asyncio.sleep(0.05)


async def test_a_root_near_its_end_is_reported_and_not_outlived(site: Site) -> None:
    root = replace(site.authority.roots[0], not_after=int(time.time()) + 7200)
    site.authority = Authority((root,))
    assert parse_pem(site.issue("a").chain).not_after == root.not_after
    await warning(await site.node("a"), "the newest root expires at")


@pytest.mark.nightly
def test_each_guess_at_a_weak_key_costs_scrypt() -> None:
    weak = "correct horse battery"
    cost: dict[str, Any] = {"n": 32768, "r": 8, "p": 1, "maxmem": 1 << 26, "dklen": 32}
    assert Root.derive(weak).key.seed == hashlib.scrypt(weak.encode(), salt=b"coterie cluster root 1", **cost)
