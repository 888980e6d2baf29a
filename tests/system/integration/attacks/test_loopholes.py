"""The attacker forges nothing, but looks for a path on which a rule is not checked."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, aclosing
from pathlib import Path
from typing import Any

import guarded_shop
import httpx
import pytest
from guarded_shop import bearer, served

from coterie import App, Principal, acting_as, principal
from coterie._core.kernel.secrets import read_secret
from coterie._core.node import Node, NodeConfig
from coterie._ops.http.api_keys import ApiKeys
from coterie._ops.mount import asgi
from coterie.access import ANYONE, allow, restrict
from coterie.errors import PermissionDenied
from coterie.events import Topic
from coterie.ledger.files import write_private
from coterie.services import client, service
from coterie.testing import Cluster

pytestmark = pytest.mark.ci

ADA = Principal("user", "ada")


async def test_an_empty_name_does_not_match_all_keys() -> None:
    app = App("notes")
    own = restrict(app, app.map("own", int), read=allow(ANYONE, when=lambda q: q.key == q.who.name))
    async with Cluster(app, nodes=1):
        await own.put("bob", 1)
        for who in (Principal("anonymous", ""), ADA):
            with acting_as(who), pytest.raises(PermissionDenied):
                await anext(own.scan())


async def test_a_condition_sees_the_key_of_an_event() -> None:
    app, rule = App("notes"), allow(ANYONE, when=lambda q: str(q.key).startswith(f"{q.who.name}/"))
    edits = Topic(app, "edits", int, partitions=1, publish=rule)
    async with Cluster(app, nodes=1):
        with acting_as(Principal("user", "eve")), pytest.raises(PermissionDenied):
            await edits.publish(1, key="ada/diary")
        with acting_as(Principal("user", "ada")):
            await edits.publish(1, key="ada/diary")


@pytest.mark.parametrize("remote", [False, True])
async def test_a_stream_keeps_its_principal_to_the_end(remote: bool, tmp_path: Path) -> None:
    app, cleanups, engine = App("notes"), asyncio.Queue[str](), f"sqlite:///{tmp_path}/notes.db"

    @service(app)
    class Notes:
        async def names(self) -> AsyncIterator[str]:
            with acting_as(ADA):
                try:
                    while True:
                        yield principal().name
                finally:
                    cleanups.put_nowait(principal().name)

    notes: Any = client(app, Notes)
    node = Node(app, NodeConfig(engine=engine, http="off", lease_s=60))
    async with AsyncExitStack() as stack:
        await node.start()
        stack.push_async_callback(node.close)
        if remote:
            await stack.enter_async_context(app.connect(engine))
        async with aclosing(notes.names()) as names:
            assert [await anext(names) for _ in range(2)] == ["ada", "ada"]
            assert principal().kind == "node"
        assert await cleanups.get() == "ada"


def test_a_comment_in_a_secret_is_no_key(tmp_path: Path) -> None:
    (tmp_path / "keys").write_text("# The keys of the production cluster\nnew\n#leaked\n")
    assert read_secret("the key", file=tmp_path / "keys") == ("new",)


def test_git_ignores_keys_in_the_default_directory(tmp_path: Path) -> None:
    for name in (".coterie/keys/ledger.key", "elsewhere/ledger.key"):
        write_private(tmp_path / name, b"key")
    assert list(tmp_path.rglob(".gitignore")) == [tmp_path / ".coterie/.gitignore"]


async def test_a_mounted_gateway_enforces_rules_without_any_setting() -> None:
    mounted = asgi(guarded_shop.app, config=NodeConfig(engine="memory:", http="off"))
    web = httpx.AsyncClient(transport=httpx.ASGITransport(mounted), base_url="http://localhost")
    async with mounted.lifespan(), web:
        answers = [await web.post(f"/Shop/{name}") for name in ("echo", "buy", "private")]
    assert [answer.status_code for answer in answers] == [200, 401, 401]


@pytest.mark.parametrize("settings", [{}, {"console": True}])
async def test_a_node_without_authentication_enforces_rules_and_serves_metrics(settings: Any) -> None:
    config = NodeConfig(engine="memory:", http="127.0.0.1:0", gateway=settings)
    node = Node(guarded_shop.app, config)
    await node.start()
    try:
        async with httpx.AsyncClient(base_url=node.http_address) as web:
            answers = [await web.post(f"/Shop/{name}") for name in ("echo", "buy", "private")]
            answers.append(await web.get("/metrics"))
    finally:
        await node.close()
    assert [answer.status_code for answer in answers] == [200, 401, 401, 200]


@pytest.mark.parametrize("settings", [{}, {"token": "t" * 16}, {"api_keys": True}])
async def test_a_gateway_that_ignores_rules_says_so(settings: Any, caplog: pytest.LogCaptureFixture) -> None:
    async with served(**settings):
        assert ("rules do not apply over HTTP" in caplog.text) == ("token" in settings)


@pytest.mark.parametrize("kind", ["API key", "session"])
@pytest.mark.usefixtures("settable_limits")
async def test_a_revocation_ends_streams(kind: Any) -> None:
    async with served(api_keys=True, login=True, heartbeat_s=0.05) as (node, web):
        keys = ApiKeys(node.runtime, kind)
        key = await keys.create(ADA, 3600)
        ada = bearer(key) if kind == "API key" else {"Cookie": f"__Host-coterie={key}"}
        async with (
            asyncio.timeout(30),
            web.stream("POST", "/Shop/wait", headers=ada) as method,
            web.stream("POST", "/Shop/orders", headers=ada) as topic,
        ):
            await keys.revoke(key.split("_")[1])
            for stream in (method, topic):
                assert stream.status_code == 200
                assert b"revoked" in await stream.aread()


async def test_a_404_names_methods_only_to_callers_that_may_see_the_index() -> None:
    async with served(api_keys=True) as (node, web):
        for role in ("clerk", "coterie-viewer"):
            key = await ApiKeys(node.runtime).create(Principal("service", "x", roles=(role,)), 3600)
            for path in ("/Shop/x", "/Shop/privat", "/Shp/privat"):
                reply = await web.post(path, headers=bearer(key))
                assert (reply.status_code, "private" in reply.text) == (404, role != "clerk")
