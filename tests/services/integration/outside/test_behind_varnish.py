"""`@cacheable` methods behind a real Varnish with deploy/proxies/varnish.vcl."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass, field

import httpx
import pytest
from outside_site import Site

from coterie import App, Principal, principal
from coterie._core.kernel.settings.config import NodeConfig
from coterie._core.node import Node
from coterie._ops.http.api_keys import ApiKeys
from coterie.access import ANYONE
from coterie.services import cacheable, service

pytestmark = pytest.mark.nightly

LOOKS_UP_ALL = 'sub vcl_recv { if (req.method == "GET") { return (hash); } }\n'
"""By default, Varnish leaves requests with credentials alone. Many CDNs do not."""
IGNORES_VARY = "sub vcl_backend_response { unset beresp.http.Vary; }\n"


@dataclass
class Origin:
    """A node, and what its methods see."""

    node: Node = field(init=False)
    cents: int = 400
    calls: int = 0
    has_read: asyncio.Event = field(default_factory=asyncio.Event)
    may_answer: asyncio.Event = field(default_factory=asyncio.Event)

    async def login(self, name: str) -> dict[str, str]:
        key = await ApiKeys(self.node.runtime).create(Principal("user", name), 3600)
        return {"Authorization": f"Bearer {key}"}


@pytest.fixture
async def origin() -> AsyncIterator[Origin]:
    app, origin = App("shop"), Origin()

    @service(app, allow=ANYONE)
    class Shop:
        @cacheable(max_age_s=3600)
        async def price(self, sku: str) -> int:
            origin.calls += 1
            cents = origin.cents
            origin.has_read.set()
            await origin.may_answer.wait()
            return cents

        @cacheable(max_age_s=3600)
        async def who(self, page: int = 0) -> str:
            origin.calls += 1
            return principal().name

        @cacheable(max_age_s=1)
        async def brief(self) -> int:
            return origin.cents

    gateway = {"api_keys": True, "timeout_s": 300}
    origin.node = Node(app, NodeConfig(engine="memory:", http="127.0.0.1:0", lease_s=600, gateway=gateway))
    await asyncio.create_task(origin.node.start())
    yield origin
    await origin.node.close()


@pytest.fixture
async def web() -> AsyncIterator[httpx.AsyncClient]:
    async with httpx.AsyncClient(timeout=None, trust_env=False, verify=False) as client:
        yield client


async def test_a_hundred_requests_at_once_make_one_call(
    site: Site, origin: Origin, web: httpx.AsyncClient
) -> None:
    front, _ = site.varnish(origin.node.http_address)
    sent = asyncio.Semaphore(0)

    async def trace(event: str, _: object) -> None:
        if event == "http11.send_request_body.complete":
            sent.release()

    requests = [web.get(f"{front}/Shop/price?sku=tea", extensions={"trace": trace}) for _ in range(100)]
    answers = asyncio.gather(*requests)
    for _ in requests:
        await sent.acquire()
    origin.may_answer.set()
    assert [each.json() for each in await answers] == [400] * 100
    assert origin.calls == 1


@pytest.mark.parametrize("more", ["", LOOKS_UP_ALL], ids=["as it is", "looks up all"])
async def test_each_user_gets_their_own_response(
    site: Site, origin: Origin, web: httpx.AsyncClient, more: str
) -> None:
    front, _ = site.varnish(origin.node.http_address, more)
    users = {"ada": await origin.login("ada"), "bob": await origin.login("bob"), "": {}}
    for name in 2 * [*users]:
        assert (await web.get(f"{front}/Shop/who", headers=users[name])).json() == name
    assert origin.calls == 5, "only the stranger's answer is kept"


async def test_a_users_answer_is_not_shared_even_if_vary_is_ignored(
    site: Site, origin: Origin, web: httpx.AsyncClient
) -> None:
    front, _ = site.varnish(origin.node.http_address, LOOKS_UP_ALL + IGNORES_VARY)
    url = f"{front}/Shop/who?page=1"
    for name in ("ada", "bob"):
        assert (await web.get(url, headers=await origin.login(name))).json() == name
    assert (await web.get(url)).json() == ""


async def test_a_purge_removes_the_responses_with_its_key(
    site: Site, origin: Origin, web: httpx.AsyncClient
) -> None:
    front, purges = site.varnish(origin.node.http_address)
    origin.may_answer.set()

    async def after_purge(key: str, at: str = purges) -> list[int]:
        origin.cents += 1
        await web.request("PURGE", at, headers={"Surrogate-Key": key})
        skus = ("tea", "teapot", "green tea")
        return [(await web.get(f"{front}/Shop/price", params={"sku": sku})).json() for sku in skus]

    assert await after_purge("nothing") == [401, 401, 401]
    assert await after_purge("Shop:sku=tea") == [402, 401, 401]
    assert await after_purge("Shop:sku=green%20tea") == [402, 401, 403]
    assert await after_purge("Shop.price") == [404, 404, 404]
    assert await after_purge("Shop.price", at=front) == [404, 404, 404], "clients may not purge"


async def test_a_purge_during_a_call_is_lost_and_a_second_one_is_not(
    site: Site, origin: Origin, web: httpx.AsyncClient
) -> None:
    front, purges = site.varnish(origin.node.http_address)
    url, key = f"{front}/Shop/price?sku=tea", {"Surrogate-Key": "Shop:sku=tea"}
    slow = asyncio.create_task(web.get(url))
    await origin.has_read.wait()
    origin.cents = 500
    (await web.request("PURGE", purges, headers=key)).raise_for_status()
    origin.may_answer.set()
    assert [(await slow).json(), (await web.get(url)).json()] == [400, 400]
    (await web.request("PURGE", purges, headers=key)).raise_for_status()
    assert (await web.get(url)).json() == 500


async def test_no_response_is_cached_longer_than_allowed(
    site: Site, origin: Origin, web: httpx.AsyncClient
) -> None:
    front, _ = site.varnish(origin.node.http_address)
    assert (await web.get(f"{front}/Shop/brief")).json() == 400
    origin.cents = 500
    await asyncio.sleep(1.1)  # Varnish has the real clock.
    assert (await web.get(f"{front}/Shop/brief")).json() == 500
    for path in 2 * ["/readyz", "/Shop/price"]:
        answer = await web.get(front + path)
        assert len(answer.headers["x-varnish"].split()) == 1, (
            "a hit also names the request that has fetched it"
        )
