"""An anonymous caller cannot make the gateway store the replies of ordinary methods."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import httpx
import pytest

from coterie import App, Node, NodeConfig, Principal
from coterie._ops.http.api_keys import ApiKeys
from coterie.access import ANYONE, restrict
from coterie.actors import Actor, actor
from coterie.errors import Parked
from coterie.services import ServiceSettings, client, idempotent, service
from coterie.testing import Cluster

pytestmark = pytest.mark.ci

app = App("shop")
calls: list[str] = []
TOKEN = "t" * 16
KEY = {"idempotency-key": "7"}


@service(app, allow=ANYONE)
class Catalogue:
    async def page(self) -> int:
        calls.append("page")
        return len(calls)

    @idempotent
    async def order(self) -> int:
        calls.append("order")
        return len(calls)

    @idempotent(by_nature=True)
    async def price(self) -> int:
        return 300

    async def follow(self) -> AsyncIterator[int]:
        yield 1


@actor(app, allow=ANYONE)
class Basket(Actor[int]):
    async def add(self) -> int:
        calls.append("add")
        return len(calls)


@restrict(app, start=ANYONE)
@app.task
async def ship() -> None: ...


@asynccontextmanager
async def serving(*, api_keys: bool = True) -> AsyncIterator[tuple[Node, httpx.AsyncClient]]:
    calls.clear()
    settings = ServiceSettings(workflows={"ship": ()})
    config = NodeConfig(
        engine="memory:",
        http="127.0.0.1:0",
        http_token="" if api_keys else TOKEN,
        gateway={"api_keys": api_keys},
        extensions=(settings,),
    )
    node = Node(app, config)
    await asyncio.create_task(node.start())
    try:
        async with httpx.AsyncClient(base_url=node.http_address, verify=False) as web:
            yield node, web
    finally:
        await node.close()


async def test_an_ordinary_method_refuses_the_key_of_an_anonymous_caller() -> None:
    async with serving() as (_, web):
        for path, arguments in (("/Catalogue/page", {}), ("/Basket/add", {"actor_key": "ada"})):
            refused = await web.post(path, json=arguments, headers=KEY)
            problem = refused.json()
            assert (refused.status_code, problem["code"]) == (401, "unauthorized")
            assert problem["outcome"] == "not_applied"
            assert "leave out the key" in problem["hint"]
            assert (await web.post(path, json=arguments)).status_code == 200
        assert calls == ["page", "add"]


async def test_other_methods_and_workflows_accept_the_key_of_an_anonymous_caller() -> None:
    async with serving() as (_, web):
        for path in ("/Catalogue/order", "/Catalogue/price", "/Catalogue/follow", "/workflows/ship/start"):
            arguments = {"arguments": {}} if "ship" in path else {}
            first = await web.post(path, json=arguments, headers=KEY)
            second = await web.post(path, json=arguments, headers=KEY)
            assert (first.status_code, first.text) == (200, second.text)
        assert calls == ["order"]


@pytest.mark.parametrize("api_keys", [True, False])
async def test_a_known_or_trusted_caller_may_send_a_key(api_keys: bool) -> None:
    async with serving(api_keys=api_keys) as (node, web):
        token = await ApiKeys(node.runtime).create(Principal("app", "web"), 3600) if api_keys else TOKEN
        web.headers["authorization"] = f"Bearer {token}"
        for _ in range(2):
            assert (await web.post("/Catalogue/page", json={}, headers=KEY)).json() == 1


async def test_the_run_of_an_app_without_a_token_is_parked() -> None:
    async with serving() as (node, _):
        caller = App("web")
        catalogue = client(caller, Catalogue, app="shop", at=node.http_address)

        @caller.task
        async def browse() -> int:
            return await catalogue.page()

        async with Cluster(caller, nodes=1):
            run = await browse.start()
            with pytest.raises(Parked, match="only from a caller with credentials"):
                await run.result()
