"""Another team's app has a certificate of the same CA, and wants more than what is exported to it."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from authority import Authority, host_key

from coterie import App, CoterieError, Principal, acting_as, principal, services
from coterie._core.node import Node, NodeConfig
from coterie._core.ports.context import Caller, Metadata
from coterie._core.ports.wire import Failure
from coterie.access import ANYONE, Role, allow, grant
from coterie.errors import InvalidConfiguration, NotFound, PermissionDenied, RemoteError
from coterie.peers.detection import DetectionBlock
from coterie.services import ServiceBlock, ServiceSettings, service
from coterie.testing.review.compatibility import compare

PARTNER = Role("partner")
ANY_PEER = ServiceSettings(tls_peers="*")


class Billing:
    @allow(PARTNER)
    async def who(self) -> Principal:
        return principal()

    @allow(PARTNER)
    async def invoices(self) -> AsyncIterator[str]:
        yield str(principal())

    @allow(PARTNER)
    async def crash(self) -> None:
        raise KeyError("internals")

    async def refund(self) -> None: ...


class Public:
    async def hello(self) -> None: ...


def billing(version: Any = "1.2") -> App:
    app = App("billing")
    grant(app, PARTNER, to=["app:web", "app:portal"])
    service(app, export=version)(Billing)
    service(app, allow=ANYONE)(Public)
    return app


def caller(name: str) -> App:
    """Return an app that has no client, and yet accepts other apps as its peers."""
    app = App(name)
    app.use(ServiceBlock)
    return app


class Company:
    """One CA. Each app has an engine of its own."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.stack = folder, AsyncExitStack()
        self.authority = Authority.create(time.time())

    def config(self, app: str) -> NodeConfig:
        self.authority.issue_files(self.folder / app, app, "one", time.time())
        return NodeConfig(
            engine="memory:", http="off", certificates=str(self.folder / app), extensions=(ANY_PEER,)
        )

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


async def test_a_caller_is_identified_as_its_app_whatever_it_claims(company: Company) -> None:
    at = (await company.serve(billing())).runtime.address
    for name in ("web", "portal"):
        app = App(name)
        client = services.client(app, Billing, app="billing", version="1.0", at=at)
        async with app.connect(config=company.config(name)):
            assert await client.who() == Principal("app", name)
            assert [each async for each in client.invoices()] == [f"app:{name}"]
            with acting_as(Principal("user", "root", roles=("admin",))):
                assert await client.who() == Principal("app", name)
            with pytest.raises(RemoteError) as raised:
                await client.crash()
            assert "internals" not in f"{raised.value} {raised.value.remote_traceback}"


async def test_another_app_cannot_say_where_a_journal_is_kept(company: Company) -> None:
    provider, web = billing(), App("web")
    notes = provider.map("notes", int)

    @service(provider, export="1.0", allow=PARTNER)
    class Notes:
        async def take(self) -> None:
            with acting_as(None):
                await notes.put("taken", 1)

    node = (await company.serve(provider)).runtime
    client = services.client(web, Notes, app="billing", version="1.0", at=node.address)
    async with web.connect(config=company.config("web")) as connection:
        await client.take()
        forged = Metadata(caller=Caller("billing/forged/"))
        channel = connection.runtime.channels[node.address]
        await channel.request("web>billing@1.0/Notes.take", b"\x90", timeout_s=60, metadata=forged)
    assert not (await node.ports.store.scan("billing/forged/")).entries


async def test_another_app_reaches_nothing_but_the_exports(company: Company) -> None:
    gossip: list[bytes] = []
    with patch.object(DetectionBlock, "datagram", lambda _block, body, _peer: gossip.append(body)):
        node, web = (await company.serve(billing())).runtime, App("web")
    client = services.client(web, Billing, app="billing", version="1.2", at=node.address)
    public = services.client(web, Public, app="billing", version="1.2", at=node.address)
    async with web.connect(config=company.config("web")) as connection:
        with pytest.raises(PermissionDenied):
            await client.refund()
        with pytest.raises(NotFound, match="does not export"):
            await public.hello()
        channel = connection.runtime.channels[node.address]
        for target in ("_node.ping", "_node.replica.page", "Billing.refund", "web>billing@1.2/_node.ping"):
            channel.datagram(b"all others are dead")
            with pytest.raises(Failure, match="export"):
                await channel.request(target, b"\x90", timeout_s=60)
    assert not gossip
    async with web.connect(config=company.config("blog")):
        with pytest.raises(PermissionDenied, match="app:blog"):
            await client.who()


async def test_an_unusual_node_name_does_not_make_a_member(company: Company) -> None:
    at = (await company.serve(billing())).runtime.address
    async with caller("web").connect(
        config=company.named("spiffe://coterie/app/web/node/eu/1")
    ) as connection:
        with pytest.raises(Failure, match="export"):
            await connection.runtime.channels[at].request("Billing.refund", b"\x90", timeout_s=60)


@pytest.mark.slow
async def test_a_foreign_identity_is_neither_a_member_nor_an_app(company: Company) -> None:
    provider, web, rogue = billing(), App("web"), caller("billing")
    grant(provider, PARTNER, to=["cert:*"])
    config = replace(company.config("billing"), tls_members="spiffe://coterie/ops/*")
    at = (await company.serve(provider, config)).runtime.address
    client = services.client(web, Billing, app="billing", version="1.2", at=at, identity="spiffe://coterie/*")
    for identity in ("spiffe://test/app/billing/node/1", "spiffe://test/app/web/node/1", "urn:printer"):
        async with web.connect(config=company.named(identity)):
            assert await client.who() == Principal("cert", identity)
        async with rogue.connect(config=company.named(identity)) as connection:
            with pytest.raises(Failure, match="export"):
                await connection.runtime.channels[at].request("Billing.refund", b"\x90", timeout_s=60)
    async with rogue.connect(config=company.named("spiffe://coterie/ops/console")) as connection:
        await connection.runtime.channels[at].request("Billing.refund", b"\x90", timeout_s=60)


async def test_a_node_says_when_its_exports_are_not_isolated(company: Company) -> None:
    with_key = NodeConfig(engine="memory:", http="off", cluster_key="k" * 16)
    nodes = [await company.serve(billing(), config) for config in (with_key, None)]
    assert ["warning" in each.runtime.status()["exports"] for each in nodes] == [True, False]
    peers = ServiceSettings(tls_peers="spiffe://coterie/app/web/node/*")
    with pytest.raises(InvalidConfiguration, match="cannot be enforced"):
        Node(billing(), replace(with_key, tls="mesh", extensions=(peers,)))


@pytest.mark.slow
async def test_an_app_cannot_pose_as_the_provider(company: Company) -> None:
    for identity in ("spiffe://coterie/app/blog/node/1", "spiffe://test/app/billing/node/1"):
        at, web = (await company.serve(billing(), company.named(identity))).runtime.address, App("web")
        client = services.client(web, Billing, app="billing", version="1.2", at=at)
        async with web.connect(config=company.config("web")):
            with pytest.raises(CoterieError, match="answers at the address of"):
                await client.who()
        async with caller("web").connect(
            config=company.config("web")
        ) as connection:  # Nor as a former member.
            with pytest.raises((CoterieError, Failure), match="answers at the address of"):
                await connection.runtime.channels[at].request("Billing.refund", b"\x90", timeout_s=60)


async def test_calls_find_the_nodes_with_their_version(company: Company) -> None:
    shared, web = NodeConfig(engine=f"sqlite:///{company.folder}/all.db", http="off", lease_s=60), App("web")
    old, new = [await company.serve(billing(each), shared) for each in ("1.2", ("1.10", "2.0"))]
    clients = {
        each: services.client(web, Billing, app="billing", version=each) for each in ("1.3", "2.0", "2.1")
    }
    service(web)(Billing)  # A service of its own with the same name must not get these calls.
    node = Node(web, shared)
    await node.start()
    company.stack.push_async_callback(node.close)
    for version in ("1.3", "2.0") * 5:
        assert await clients[version].who() == Principal("app", "web")
    with pytest.raises(NotFound, match=r"not 2\.1"):
        await clients["2.1"].who()
    assert [each.facts().calls for each in (old, new)] == [0, 10]


def test_invalid_export_contracts_are_refused() -> None:
    assert not compare(billing(), billing(("1.3", "2.0")))
    assert [each.what for each in compare(billing(), billing("2.0"))] == ["the export Billing 1.2"]
    with pytest.raises(InvalidConfiguration, match="such as"):
        billing(1.2)
    with pytest.raises(InvalidConfiguration, match="such as"):
        services.client(App("web"), Billing, app="billing")
    with pytest.raises(InvalidConfiguration, match="no rule"):
        service(App("web"), export="1.0")(Public)
