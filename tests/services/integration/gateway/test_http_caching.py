"""GET for `@cacheable` methods: what it takes, what it may do, and who may keep its answer."""

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from enum import IntEnum
from pathlib import Path
from typing import Annotated, Any, Literal

import httpx
import msgspec
import pytest
from lab.servers.tls import make_certificates
from openapi_spec_validator import OpenAPIV31SpecValidator

from coterie import App, Principal, principal, remember
from coterie._core.kernel.settings.config import NodeConfig
from coterie._core.node import Node
from coterie._ops.http import GatewayConfig
from coterie._ops.http.api_keys import ApiKeys
from coterie.access import ANYONE, Role, allow, grant
from coterie.actors import Actor, actor
from coterie.errors import InvalidConfiguration
from coterie.events import Topic
from coterie.replicated import EventualMap, Register
from coterie.services import cacheable, client, idempotent, service
from coterie.testing import Cluster

pytestmark = pytest.mark.ci

app = App("shop")
CUSTOMER = grant(app, Role("customer", "orders:read"), to=["user:*"])
prices = app.map("prices", int)
notes = EventualMap(app, "notes", Register[str])
visits = Topic(app, "visits", str)


class Size(IntEnum):
    SMALL = 1
    LARGE = 2


@actor(app)
class Counter(Actor[int]):
    @allow(ANYONE)
    @cacheable(max_age_s=5)
    async def add(self, amount: int = 0) -> int:
        self.state += amount
        return self.state


@service(app, allow=ANYONE)
class Shop:
    @cacheable(max_age_s=60)
    async def price(self, sku: str, count: int = 1) -> int:
        return count * await prices.get(sku, 400)

    async def set_price(self, sku: str, cents: int) -> None:
        await prices.put(sku, cents)

    @cacheable(max_age_s=60)
    @idempotent(by_nature=True)
    async def who(self) -> str:
        return principal().name

    @allow(CUSTOMER)
    @cacheable(max_age_s=60)
    async def orders(self) -> int:
        return 3

    @cacheable(max_age_s=60)
    async def note(self, text: str = "") -> str | None:
        if text:
            await notes.put("note", text)
        return await notes.get("note")

    @cacheable(max_age_s=60)
    async def echo(
        self,
        value: Annotated[int, msgspec.Meta(ge=0)] | float | bool | None = None,
        size: Size = Size.SMALL,
        day: date | None = None,
        amount: Decimal | None = None,
    ) -> str:
        return next((repr(each) for each in (value, day, amount) if each is not None), size.name)

    @cacheable(max_age_s=60)
    async def act(self, how: Literal["put", "remember", "publish", "call", "actor"]) -> None:
        await {
            "put": lambda: prices.put("tea", 1),
            "remember": lambda: remember("tea", lambda: prices.put("tea", 1)),
            "publish": lambda: visits.publish("tea"),
            "call": lambda: client(app, Shop).set_price("tea", 1),
            "actor": lambda: client(app, Counter).for_key("a").add(1),
        }[how]()


@asynccontextmanager
async def served(
    tls: ssl.SSLContext | bool = False, **gateway: Any
) -> AsyncIterator[tuple[Node, httpx.AsyncClient]]:
    gateway |= {"api_keys": True, "timeout_s": 300}
    node = Node(app, NodeConfig(engine="memory:", http="127.0.0.1:0", lease_s=60, gateway=gateway))
    await asyncio.create_task(node.start())
    try:
        async with httpx.AsyncClient(base_url=node.http_address, verify=tls, timeout=None) as web:
            yield node, web
    finally:
        await node.close()


@pytest.fixture(autouse=True)
def own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)  # The replica of the eventual map has files.


@pytest.fixture
async def web() -> AsyncIterator[httpx.AsyncClient]:
    async with served() as (_, client):
        yield client


def varies_by(answer: httpx.Response) -> set[str]:
    (vary,) = answer.headers.get_list("vary")
    return set(vary.split(", "))


async def test_a_public_response_contains_nothing_of_its_request() -> None:
    traced = {"x-request-id": "mine", "traceparent": f"00-{'1' * 32}-{'2' * 16}-01"}
    async with served(origins=["https://shop.example"]) as (_, web):
        got = await web.get("/Shop/price?sku=tea", headers=traced)
        assert (got.json(), got.headers["cache-control"]) == (400, "public, max-age=60")
        of_any = {"content-type", "content-length", "date"}
        assert set(got.headers) == of_any | {"cache-control", "etag", "surrogate-key", "vary"}
        assert varies_by(got) >= {"authorization", "cookie", "origin"}
        allowed = await web.get("/Shop/price?sku=tea", headers={"origin": "https://shop.example"})
        assert allowed.headers["access-control-allow-origin"] == "https://shop.example"
        assert "origin" in varies_by(allowed)
        posted = await web.post("/Shop/price", json={"sku": "tea"}, headers=traced)
        assert posted.json() == 400
        assert "x-request-id" in posted.headers
        assert not {"cache-control", "etag", "surrogate-key"} & set(posted.headers)


async def check_that_users_get_private_answers() -> None:
    async with served() as (node, web):
        key = await ApiKeys(node.runtime).create(Principal("user", "ada"), 3600)
        for name, value in {
            "authorization": f"Bearer {key}",
            "cookie": "any=thing",
            "baggage": "campaign=green",
            "coterie-timeout": "200",
        }.items():
            got = await web.get("/Shop/who", headers={name: value})
            assert got.json() == ("ada" if name == "authorization" else "")
            assert got.headers["cache-control"] == "private, max-age=60"
            assert name in varies_by(got) | {"coterie-timeout"}
            assert not web.cookies


async def test_a_response_is_private_if_it_may_depend_on_more_than_the_url() -> None:
    await check_that_users_get_private_answers()


@pytest.mark.nightly
async def test_responses_need_revalidation_when_certificates_identify_users(tmp_path: Path) -> None:
    made = await make_certificates(tmp_path, [])
    files = {"certificate": str(made.certificate), "private_key": str(made.key), "client_ca": str(made.ca)}
    for tls, name in ((made.client_context(), "localhost"), (ssl.create_default_context(cafile=made.ca), "")):
        async with served(tls, **files) as (_, web):
            got = await web.get("/Shop/who")
            assert (got.json(), got.headers["cache-control"]) == (name, "private, no-cache")


async def test_responses_of_a_mounted_gateway_need_revalidation() -> None:
    async with served() as (node, _):
        transport = httpx.ASGITransport(node._open_gateway(GatewayConfig()))
        async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as web:
            got = await web.get("/Shop/price?sku=tea", headers={"x-api-key": "checked by middleware"})
            assert (got.json(), got.headers["cache-control"]) == (400, "private, no-cache")


async def test_access_rules_apply_to_get_requests() -> None:
    async with served() as (node, web):
        for kind, status in ((None, 401), ("service", 403), ("user", 200)):
            if kind:
                key = await ApiKeys(node.runtime).create(Principal(kind, "ada"), 3600)
                web.headers["authorization"] = f"Bearer {key}"
            got = await web.get("/Shop/orders", headers={"if-none-match": '"other"'})
            control = "private, max-age=60" if status == 200 else "no-store"
            assert (got.status_code, got.headers["cache-control"]) == (status, control)


async def check_that_a_link_changes_nothing(path: str) -> None:
    followed = {"sec-fetch-site": "cross-site", "sec-fetch-dest": "document", "idempotency-key": "k"}
    async with served() as (_, web):
        got = await web.get(path, headers=followed)
        assert (got.status_code, got.headers["cache-control"]) == (400, "no-store")
        assert "errors" not in got.json(), "the arguments are right"
        assert (await web.get("/Shop/price?sku=tea")).json() == 400
        assert (await web.get("/Shop/note")).json() is None
        assert (await web.get("/Counter/add?actor_key=a")).json() == 0


@pytest.mark.parametrize(
    "path",
    [
        *(f"/Shop/act?how={how}" for how in ("put", "remember", "publish", "call", "actor")),
        "/Shop/note?text=new",
        "/Counter/add?actor_key=a&amount=1",
    ],
)
async def test_a_get_may_only_read(path: str) -> None:
    await check_that_a_link_changes_nothing(path)


@pytest.mark.nightly
async def test_a_get_changes_no_actor_on_another_node() -> None:
    async with Cluster(app, nodes=3), httpx.AsyncClient(transport=httpx.ASGITransport(app.asgi())) as web:
        for key in range(12):
            url = f"http://localhost/Counter/add?actor_key={key}"
            assert "may only read" in (await web.get(f"{url}&amount=1")).text
            assert (await web.get(url)).json() == 0


async def test_a_known_result_is_not_sent_again(web: httpx.AsyncClient) -> None:
    url = "/Shop/price?sku=tea"
    first, head = await web.get(url), await web.head(url)
    tag = first.headers["etag"]
    assert (head.content, head.headers["etag"], head.headers["content-length"]) == (b"", tag, "3")
    for known in (tag, f'"other", W/{tag}', "*"):
        got = await web.get(url, headers={"if-none-match": known})
        assert (got.status_code, got.content) == (304, b"")
        assert all(got.headers[name] == first.headers[name] for name in ("etag", "vary", "cache-control"))
    await web.post("/Shop/set_price", json={"sku": "tea", "cents": 500})
    assert (await web.get(url, headers={"if-none-match": tag})).json() == 500


async def test_the_type_of_a_parameter_says_how_it_is_read(web: httpx.AsyncClient) -> None:
    for query, result in {
        "": "SMALL",
        "size=2": "LARGE",
        "value=7": "7",
        "value=-1.5e1": "-15.0",
        "value=false": "False",
        "day=2030-01-02": "datetime.date(2030, 1, 2)",
        "amount=0.10": "Decimal('0.10')",
    }.items():
        assert (await web.get(f"/Shop/echo?{query}")).json() == result
    for sku in ("12", "true", "null", 'a "b"&c=é'):
        await web.post("/Shop/set_price", json={"sku": sku, "cents": 7})
        assert (await web.get("/Shop/price", params={"sku": sku, "count": 2})).json() == 14


async def test_a_wrong_query_is_refused(web: httpx.AsyncClient) -> None:
    for query, reason in {
        "": "`sku` is missing",
        "sku=tea&utm_source=mail": "no parameter `utm_source`",
        "sku=tea&s%6Bu=tea": "appears twice",
        "sku=%FF": "not valid UTF-8",
        "sku=tea&count=many": "Expected `int`",
        'sku=tea&count=1,"x":2': "Expected `int`",
        f"sku=tea&count={'9' * 5000}": "64 bits",
    }.items():
        got = await web.get(f"/Shop/price?{query}")
        assert (got.status_code, got.headers["cache-control"]) == (400, "no-store")
        assert reason in got.json()["detail"]
    assert (await web.request("GET", "/Shop/price?sku=tea", json={"count": 2})).status_code == 400


async def test_keys_are_safe_and_bounded_however_the_query_is_spelled(web: httpx.AsyncClient) -> None:
    for query, key in {
        "sku=tea": "Shop:sku=tea",
        "count=1&sku=%74ea": "Shop:sku=tea",
        "sku=a+b%0D%0A%C3%A9": "Shop:sku=a%20b%0D%0A%C3%A9",
        f"sku={'x' * 300}": f"Shop:sku={'x' * 300}"[:200],
    }.items():
        got = await web.get(f"/Shop/price?{query}")
        assert got.headers["surrogate-key"] == f"Shop.price {key} Shop:count=1"


async def test_allow_and_openapi_name_get_only_where_it_is_served() -> None:
    async with served() as (node, web):
        for method, path, status, allowed in (
            ("OPTIONS", "price", 204, "GET, HEAD, POST, OPTIONS"),
            ("PUT", "price", 405, "GET, HEAD, POST, OPTIONS"),
            ("GET", "set_price", 405, "POST, OPTIONS"),
        ):
            got = await web.request(method, f"/Shop/{path}")
            assert (got.status_code, got.headers["allow"]) == (status, allowed)
        key = await ApiKeys(node.runtime).create(Principal("user", "ada", roles=("coterie-viewer",)), 3600)
        document = (await web.get("/openapi.json", headers={"authorization": f"Bearer {key}"})).json()
    OpenAPIV31SpecValidator(document).validate()
    assert set(document["paths"]["/Shop/set_price"]) == {"post"}
    assert document["paths"]["/Shop/price"]["get"]["parameters"] == [
        {"name": "sku", "in": "query", "required": True, "schema": {"type": "string"}},
        {"name": "count", "in": "query", "required": False, "schema": {"type": "integer", "default": 1}},
    ]


@dataclass
class Filter:
    sku: str


async def stream(self: object) -> AsyncIterator[int]:
    yield 1


@idempotent
async def keeps(self: object) -> None: ...
async def takes_a_list(self: object, skus: list[str] | None) -> None: ...
async def takes_an_object(self: object, where: Filter) -> None: ...
async def takes_anything(self: object, what: Any) -> None: ...


@pytest.mark.parametrize(
    ("function", "reason"),
    [
        (stream, "is a stream"),
        (keeps, "stores its replies"),
        (takes_a_list, "cannot hold `skus"),
        (takes_an_object, "cannot hold `where"),
        (takes_anything, "cannot hold `what"),
    ],
)
def test_a_method_that_get_cannot_serve_is_refused_at_the_declaration(function: Any, reason: str) -> None:
    with pytest.raises(InvalidConfiguration, match=reason):
        service(App("shop"))(type("Shop", (), {"read": cacheable(max_age_s=1)(function)}))


@pytest.mark.parametrize("max_age_s", [0, 1.5, True, 10**9])
def test_the_cache_age_is_an_integer_number_of_seconds(max_age_s: Any) -> None:
    with pytest.raises(InvalidConfiguration, match="max_age_s"):
        cacheable(max_age_s=max_age_s)
