"""An extension from outside the package adds routes, pending work and messages to the nodes of an app."""

import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest
import sqlalchemy as sa
from core.node.postbox import PostBlock, Postbox, PostSettings
from core.sql.own_shop import Shop
from payload_codecs import Encrypting

from coterie import App, Authorizer, Node, NodeConfig, Principal, Retry, Transaction, acting_as, current_run
from coterie.errors import DeadlineExceeded, InvalidArgument, InvalidConfiguration, PermissionDenied
from coterie.testing import Cluster


class Office:
    def __init__(self) -> None:
        self.app = App("office")
        self.box, self.sent = Postbox(self.app, "main"), self.app.map("sent", int)

        @self.app.transactional
        async def send(txn: Transaction, text: str) -> None:
            txn.put(self.sent, "count", await txn.get(self.sent, "count", 0) + 1)
            txn.add(self.box.letter(text))
            if text == "mistake":
                raise ValueError(text)

        self.send = send


class NobodyPosts(Authorizer):
    def check(self, who: Principal, action: str, *_: Any) -> str:
        return "the post is on strike" if action == "post" else ""


async def test_a_transaction_sends_a_message_only_with_its_commit() -> None:
    office = Office()
    async with Cluster(office.app, nodes=2):
        await asyncio.gather(*map(office.send, "abc"))  # They conflict, so some of them run again.
        with pytest.raises(ValueError, match="mistake"):
            await office.send("mistake")
        assert (await office.box.deliver(), await office.sent.get("count")) == (["a", "b", "c"], 3)


async def test_a_task_that_is_retried_sends_a_message_once() -> None:
    office = Office()

    @office.app.task(retry=Retry(attempts=2, base_s=0.001))
    async def notify() -> int:
        await office.send("hello")
        if current_run().attempt == 1:
            raise OSError("not yet")
        return current_run().attempt

    async with Cluster(office.app, nodes=1):
        assert (await notify(), await office.box.deliver()) == (2, ["hello"])


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Shop]:
    url = sa.make_url(f"sqlite:///{tmp_path}/shop.db")
    yield (shop := Shop((url, url), Encrypting()))
    shop.engine.dispose()


async def test_an_sql_transaction_sends_a_message_only_with_its_commit(shop: Shop) -> None:
    box = Postbox(shop.app, "main")
    async with shop.session() as call:  # No node runs yet.
        for text, end in (("lost", "rollback"), ("a secret", "commit")):
            await call("add", box.letter(text))
            await call(end)
    [body] = shop.sql("SELECT body FROM coterie_outbox")
    assert b"a secret" not in body
    async with shop.running():
        while shop.sql("SELECT id FROM coterie_outbox"):
            await asyncio.sleep(0.01)
        assert await box.deliver() == ["a secret"]


async def test_an_sql_transaction_refuses_a_forbidden_message_and_one_of_another_app(shop: Shop) -> None:
    box, shop.app.authorizer = Postbox(shop.app, "main"), NobodyPosts()
    async with shop.running(), shop.session() as call:
        with acting_as(Principal("user", "eve")), pytest.raises(PermissionDenied, match="on strike"):
            await call("add", box.letter("hello"))
        with pytest.raises(InvalidArgument, match="is not declared by the app 'shop'"):
            await call("add", Office().box.letter("hello"))


async def test_a_cluster_is_not_idle_while_an_extension_has_unfinished_work() -> None:
    office = Office()
    async with Cluster(office.app, nodes=1) as cluster:
        await office.send("hello")
        with pytest.raises(DeadlineExceeded, match="there is still work: the letter 'hello'"):
            await cluster.run_until_idle(0.05)
        await office.box.deliver()
        await cluster.run_until_idle()


def client_of(app: App) -> httpx.AsyncClient:
    return httpx.AsyncClient(transport=httpx.ASGITransport(app.asgi()), base_url="http://localhost")


async def test_extension_routes_are_served_only_by_an_app_that_uses_the_extension() -> None:
    office, plain = Office(), App("plain")
    async with Cluster(office.app, nodes=1), client_of(office.app) as http:
        await office.send("hello")
        assert (await http.get("/letters")).json() == 1
        assert (await http.post("/letters")).status_code == 405
        assert (await http.get("/letters/a/b")).text == "/letters/a/b"
    async with Cluster(plain, nodes=1), client_of(plain) as http:
        assert (await http.get("/letters")).status_code == 404


async def test_extension_routes_require_the_authentication_of_the_node() -> None:
    token = "a-token-of-some-length"
    node = Node(Office().app, NodeConfig(engine="memory:", http="127.0.0.1:0", http_token=token))
    await node.start()
    try:
        async with httpx.AsyncClient(base_url=node.http_address) as http:
            for path in ("/letters", "/letters/a"):
                assert (await http.get(path)).status_code == 401
                assert (await http.get(path, headers={"authorization": f"Bearer {token}"})).status_code == 200
    finally:
        await node.close()


@pytest.mark.parametrize("running", [lambda app: Cluster(app, nodes=1), lambda app: app.connect("memory:")])
async def test_an_extension_cannot_be_declared_while_the_app_runs(running: Any) -> None:
    app = App("late")
    async with running(app):
        with pytest.raises(
            InvalidConfiguration, match=r"'late' is already running.*too late to declare post"
        ):
            Postbox(app, "main")
        assert (app._extensions, dict(app.declared(Postbox))) == ((), {})
    Postbox(app, "main")
    Postbox(app, "other")
    assert app._extensions == (PostBlock,)


async def test_a_node_refuses_the_settings_of_an_extension_that_its_app_does_not_use() -> None:
    config = NodeConfig(engine="memory:", http="off", extensions=(PostSettings(capacity=3),))
    with pytest.raises(InvalidConfiguration, match=r"'plain' does not use the extension.*\[post\]"):
        await Node(App("plain"), config).start()
