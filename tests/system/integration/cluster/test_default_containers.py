"""Nodes that keep their default addresses in separate containers, and so cannot connect to each other."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from coterie import App, Node, NodeConfig
from coterie._core.cluster.membership import MembershipBlock
from coterie.errors import Unavailable
from coterie.replicated import EventualMap, PNCounter
from coterie.services import client, service

app = App("shop")
likes = EventualMap(app, "likes", PNCounter)


@service(app)
class Prices:
    async def quote(self) -> int:
        return 300


@asynccontextmanager
async def container(url: str) -> AsyncIterator[None]:
    """Run a node that claims to be on another machine, and whose loopback address leads nowhere from here."""
    node = Node(app, NodeConfig(engine=url, http="off"))
    await asyncio.create_task(node.start())
    try:
        await node.runtime.block(MembershipBlock).membership.update(machine="other", address="127.0.0.1:1")
        yield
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
