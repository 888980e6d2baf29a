"""Another team's app has a certificate of the same CA, and tries to use it on the wire between nodes."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest
from authority import Authority, host_key

from coterie import App
from coterie._core.node import Connection, Node, NodeConfig
from coterie.access import ANYONE
from coterie.errors import Outcome, Unavailable
from coterie.peers import PeersBlock
from coterie.peers.detection import DetectionBlock
from coterie.services import service

pytestmark = pytest.mark.ci

REFUSED = "is not among the members of"


def billing(refunds: list[None]) -> App:
    app = App("billing")

    @service(app, allow=ANYONE)
    class Billing:
        async def refund(self) -> None:
            refunds.append(None)

    return app


def caller(name: str) -> App:
    """Return an app that declares nothing, and yet has a wire."""
    app = App(name)
    app.use(PeersBlock)
    return app


async def request(connection: Connection, at: str, target: str = "Billing.refund") -> None:
    await connection.runtime.channels[at].request(target, b"\x90", timeout_s=60)


class Company:
    """One CA. Each app has an engine of its own."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.stack = folder, AsyncExitStack()
        self.authority = Authority.create(time.time())

    def config(self, app: str) -> NodeConfig:
        self.authority.issue_files(self.folder / app, app, "one", time.time())
        return NodeConfig(engine="memory:", http="off", certificates=str(self.folder / app))

    def named(self, identity: str) -> NodeConfig:
        """Return the settings of a host with any identity, which itself accepts everybody."""
        name, now = identity.encode().hex(), time.time()
        config, key = self.config(name), host_key(self.folder / name)
        chain = self.authority.roots[0].issue(identity, key.public, now - 60, now + 1e6)
        (self.folder / name / "tls.crt").write_bytes(chain)
        return replace(config, tls_members="*")

    async def serve(self, app: App, config: NodeConfig | None = None) -> Node:
        node = Node(app, config or self.config(app.name))
        await asyncio.create_task(node.start())
        self.stack.push_async_callback(node.close)
        return node


@pytest.fixture
async def company(tmp_path: Path) -> AsyncIterator[Company]:
    made = Company(tmp_path)
    async with made.stack:
        yield made


STRANGERS = [
    "spiffe://coterie/app/web/node/1",
    "spiffe://coterie/app/web/node/eu/1",
    "spiffe://coterie/app/billing-2/node/1",
    "spiffe://test/app/billing/node/1",
    "urn:printer",
]


@pytest.mark.parametrize("identity", STRANGERS)
async def test_another_app_gets_nothing_over_the_wire(company: Company, identity: str) -> None:
    gossip: list[bytes] = []
    refunds: list[None] = []
    with patch.object(DetectionBlock, "datagram", lambda _block, body, _peer: gossip.append(body)):
        at = (await company.serve(billing(refunds))).runtime.address
    async with caller("billing").connect(config=company.named(identity)) as connection:
        for target in ("_node.ping", "_node.replica.page", "Billing.refund"):
            connection.runtime.channels[at].datagram(b"all others are dead")
            with pytest.raises(Unavailable, match=f"{identity} {REFUSED}") as refused:
                await request(connection, at, target)
            assert refused.value.outcome is Outcome.NOT_APPLIED
    assert not gossip
    assert not refunds


@pytest.mark.nightly
async def test_tls_members_admits_only_the_identities_that_it_lists(company: Company) -> None:
    refunds: list[None] = []
    config = replace(company.config("billing"), tls_members="spiffe://coterie/ops/*")
    at, rogue = (await company.serve(billing(refunds), config)).runtime.address, caller("billing")
    for identity in STRANGERS:
        async with rogue.connect(config=company.named(identity)) as connection:
            with pytest.raises(Unavailable, match=f"{identity} {REFUSED}"):
                await request(connection, at)
    async with rogue.connect(config=company.named("spiffe://coterie/ops/console")) as connection:
        await request(connection, at)
    assert len(refunds) == 1


@pytest.mark.nightly
@pytest.mark.parametrize("identity", ["spiffe://coterie/app/blog/node/1", "spiffe://test/app/billing/node/1"])
async def test_another_app_cannot_pose_as_a_member(company: Company, identity: str) -> None:
    refunds: list[None] = []
    at = (await company.serve(billing(refunds), company.named(identity))).runtime.address
    async with caller("billing").connect(config=company.config("billing")) as connection:
        with pytest.raises(Unavailable, match=f"{identity} {REFUSED}"):
            await request(connection, at)
    assert not refunds
