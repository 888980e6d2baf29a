"""Nodes that keep their default addresses in separate containers, and so cannot connect to each other."""

import asyncio
import errno
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from coterie import App, Node, NodeConfig
from coterie._core.cluster.membership import MembershipBlock
from coterie._core.cluster.node_requests import TIMEOUT_S
from coterie._ops.doctor.doctor import doctor
from coterie.errors import CoterieError, Unavailable
from coterie.replicated import EventualMap, PNCounter
from coterie.replicated.admin import replication
from coterie.replicated.merged.block import ReplicationBlock
from coterie.services import client, service
from coterie.testing import Cluster

pytestmark = pytest.mark.ci

app = App("shop")
likes = EventualMap(app, "likes", PNCounter)


@service(app)
class Prices:
    async def quote(self) -> int:
        return 300


@asynccontextmanager
async def container(url: str) -> AsyncIterator[Node]:
    """Run a node that claims to be on another machine, and whose loopback address leads nowhere from here."""
    node = Node(app, NodeConfig(engine=url, http="off"))
    await asyncio.create_task(node.start())
    try:
        await node.runtime.block(MembershipBlock).membership.update(machine="other", address="127.0.0.1:1")
        yield node
    finally:
        await node.close()


async def test_a_service_call_goes_through_the_engine(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/shop.db"
    async with container(url), app.connect(url):
        assert await client(app, Prices).quote() == 300


async def test_what_needs_peers_names_the_missing_settings(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/shop.db"
    async with container(url), app.connect(url):
        with pytest.raises(Unavailable, match=r"COTERIE_LISTEN.*COTERIE_CLUSTER_KEY"):
            await likes.get("tea")


async def test_operators_see_a_replica_through_the_engine(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    TIMEOUT_S.set(30)
    url = f"sqlite:///{tmp_path}/shop.db"
    async with container(url) as node, app.connect(url) as connection:
        copies = await replication(connection.runtime)
        assert [each.state for each in copies.nodes] == ["up"]
        with monkeypatch.context() as patch:
            patch.setattr(node.runtime.block(ReplicationBlock).storage.journal, "_write", full)
            with Cluster.on(node), pytest.raises(CoterieError):
                await likes.update("tea", lambda count: count.add())
            report = await doctor(connection.runtime)
        assert "replica_failing" in [each.check for each in report.findings]
