"""A region neither reads nor writes the data of a tenant whose home is elsewhere."""

from __future__ import annotations

import asyncio
import pickle
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import AbstractContextManager, asynccontextmanager
from pathlib import Path
from typing import Any

import httpx
import pytest
from aiohttp.test_utils import RawTestServer

from coterie import App
from coterie.access import ANYONE, Principal, Quota, Role, acting_as, as_tenant
from coterie.errors import InvalidConfiguration, Outcome, PermissionDenied, WrongRegion
from coterie.node import Node, NodeConfig
from coterie.security.api_keys import ApiKeys
from coterie.testing import Cluster

sys.path.insert(0, str(Path(__file__).parents[1] / "attacks"))

from identity_provider import Provider

pytestmark = pytest.mark.exhaustive

US = "https://us.example"
REGIONS = {"eu": "https://eu.example", "us": US}
HOMES: dict[str, Any] = {}

app = App("shop")
app.tenants(home=lambda tenant: HOMES[tenant])
app.grant(Role("front", "coterie:tenants"), to=["app:web"])
notes = app.map("notes", str, per_tenant=True)
shared = app.map("shared", str)
news = app.topic("news", str, subscribe=ANYONE)


@app.service(allow=ANYONE, export="1.0")
class Shop:
    async def note(self, text: str) -> None:
        await shared.put("last", text)

    async def note_for(self, tenant: str, *, first: str = "") -> None:
        if first:
            await shared.put("last", first)
        with as_tenant(tenant):
            await notes.put("last", "")


@app.workflow(allow=ANYONE)
async def order(text: str) -> None: ...


shop = app.client(Shop)


@pytest.fixture(autouse=True)
def homes() -> None:
    HOMES.update(acme="eu", globex="us", martian="mars", nobody=None, many=["eu"])


@asynccontextmanager
async def europe(engine: str = "memory:", **gateway: Any) -> AsyncIterator[Node]:
    http = "127.0.0.1:0" if gateway else "off"
    config = NodeConfig(region="eu", regions=REGIONS, engine=engine, http=http, gateway=gateway, lease_s=60)
    node = Node(app, config)
    await node.start()
    try:
        yield node
    finally:
        await node.close()


@asynccontextmanager
async def served() -> AsyncIterator[tuple[Node, httpx.AsyncClient, Any]]:
    """Yield a node, its client, and a function that returns the headers of a tenant's user."""
    provider = Provider()
    async with RawTestServer(provider.answer) as running:
        provider.url = str(running.make_url("/"))
        oidc = {"issuer": provider.url, "audience": "shop", "tenant_claim": "org"}
        async with (
            europe(oidc=oidc, topics=["news"], workflows={"order": []}) as node,
            httpx.AsyncClient(base_url=node.http_address, trust_env=False, timeout=60) as web,
        ):
            yield node, web, lambda tenant: {"Authorization": f"Bearer {provider.token(org=tenant)}"}


def refusal(manager: AbstractContextManager[None]) -> BaseException | None:
    try:
        with manager:
            return None
    except PermissionDenied as error:
        return error


@pytest.mark.parametrize(
    "request_line",
    [
        "POST /Shop/note",
        "POST /workflows/order/start",
        "POST /topics/news/tickets",
        "GET /topics/news",
        "GET /edge",
    ],
)
async def test_a_foreign_tenant_gets_a_421(request_line: str) -> None:
    method, path = request_line.split()
    async with served() as (node, web, user_of):
        async with web.stream(method, path, headers=user_of("globex"), json={"text": "globex"}) as answer:
            assert answer.status_code == 421
            await answer.aread()
        problem = answer.json()
        assert (problem["code"], problem["outcome"], problem["home"]) == (
            "wrong_region",
            "not_applied",
            US,
        )
        assert not {"location", "retry-after"} & answer.headers.keys()
        assert "globex" not in repr(await node.runtime.ports.store.scan(""))
        assert (await web.post("/Shop/note", headers=user_of("acme"), json={"text": ""})).status_code == 200


async def test_the_refusal_does_not_wait_for_the_body() -> None:
    async with served() as (_, web, user_of):
        reader, writer = await asyncio.open_connection(web.base_url.host, web.base_url.port)
        writer.write(
            f"POST /Shop/note HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
            f"Authorization: {user_of('globex')['Authorization']}\r\nContent-Length: 100\r\n\r\n".encode()
        )
        status = await reader.readline()
        writer.close()
        assert status.startswith(b"HTTP/1.1 421")


@pytest.mark.parametrize(
    ("tenant", "why"),
    [("stranger", "raised KeyError"), ("martian", "'mars'"), ("nobody", "None"), ("many", "['eu']")],
)
async def test_a_tenant_without_a_home_is_refused(tenant: str, why: str) -> None:
    async with served() as (_, web, user_of):
        answer = await web.post("/Shop/note", headers=user_of(tenant), json={"text": ""})
        assert answer.status_code == 403
        assert "has no home region" in answer.json()["detail"]
        assert answer.json()["detail"].endswith(why)
        assert type(refusal(as_tenant(tenant))) is PermissionDenied


async def test_a_ticket_ends_when_its_tenant_leaves() -> None:
    async with served() as (_, web, user_of):
        ticket = (await web.post("/topics/news/tickets", headers=user_of("acme"), json={})).json()["ticket"]
        HOMES["acme"] = "us"
        async with web.stream("GET", "/topics/news", params={"ticket": ticket}) as answer:
            assert answer.status_code == 421


async def test_a_foreign_tenant_s_user_cannot_log_in() -> None:
    async with europe(login=True) as node, httpx.AsyncClient(trust_env=False, timeout=60) as web:
        link = await ApiKeys(node.runtime, "login link").create(Principal("user", "lovelace", "acme"), 600)
        HOMES["acme"] = "us"
        headers = {"Authorization": f"Bearer {link}"}
        answer = await web.post(f"{node.http_address}/login/link", headers=headers)
        assert answer.status_code == 421
        assert "lovelace" not in repr(await node.runtime.ports.store.scan(""))


async def test_after_an_effect_no_proxy_is_invited_to_repeat_the_call() -> None:
    async with served() as (_, web, user_of):
        for first, expected in (("", (421, "not_applied")), ("written", (502, "unknown"))):
            body = {"tenant": "globex", "first": first}
            answer = await web.post("/Shop/note_for", headers=user_of("acme"), json=body)
            assert (answer.status_code, answer.json()["outcome"]) == expected


async def test_no_code_acts_for_a_foreign_tenant() -> None:
    async with europe() as node:
        assert refusal(as_tenant("acme")) is None
        assert isinstance(refusal(as_tenant("globex")), WrongRegion)
        assert isinstance(refusal(acting_as(Principal("user", "bob", "globex"))), WrongRegion)
        with pytest.raises(WrongRegion):
            await ApiKeys(node.runtime).create(Principal("service", "till", "globex"), 60)


async def test_work_that_began_before_a_tenant_left_cannot_reach_its_data() -> None:
    async with europe():
        with as_tenant("acme"):
            await notes.put("last", "here")
            HOMES["acme"] = "us"
            ends = await asyncio.gather(notes.get("last"), notes.put("last", ""), return_exceptions=True)
            assert [type(end) for end in ends] == [WrongRegion] * 2


async def test_the_error_keeps_its_url_between_processes(tmp_path: Path) -> None:
    async with europe(f"sqlite:///{tmp_path}/shop.db") as node, app.connect(config=node.config):
        with pytest.raises(WrongRegion, match="in the region 'us', not in 'eu'") as caught:
            await shop.note_for("globex")
    assert (caught.value.url, caught.value.outcome) == (US, Outcome.NOT_APPLIED)
    assert pickle.loads(pickle.dumps(caught.value)).url == US


async def test_another_app_cannot_pass_on_a_foreign_tenant(tmp_path: Path) -> None:
    web = App("web")
    theirs = web.client(Shop, app="shop", version="1.0")
    async with europe(engine := f"sqlite:///{tmp_path}/shop.db"), web.connect(engine):
        with as_tenant("globex"):
            (end,) = await asyncio.gather(theirs.note("secret"), return_exceptions=True)
            assert isinstance(end, WrongRegion)
            assert end.url == US


def test_a_command_refuses_a_foreign_tenant_and_records_nothing_of_it(tmp_path: Path) -> None:
    (tmp_path / "coterie.toml").write_text(
        "[regions]\n" + "".join(f'{k} = "{v}"\n' for k, v in REGIONS.items())
    )
    (tmp_path / "shop.py").write_text(
        "from coterie import App\nfrom coterie.access import ANYONE\n"
        "app = App('shop')\n"
        "app.tenants(home=lambda tenant: tenant[:2])\n"
        "notes = app.map('notes', int, per_tenant=True, read=ANYONE)\n"
    )

    def coterie(words: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "coterie", *words.split(), "--region", "eu"]
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)

    assert coterie("maps put shop.py notes ada 1 --tenant eu-acme").returncode == 0
    for words in ("maps put shop.py notes bob 1", "security api-keys create shop.py till"):
        ended = coterie(f"{words} --tenant us-globex")
        assert ended.returncode
        assert US in ended.stderr
    stored = b"".join(
        file.read_bytes() for file in (tmp_path / ".coterie").glob("shop.db*") if file.is_file()
    )
    assert b"eu-acme" in stored
    assert b"us-globex" not in stored


async def test_without_regions_every_tenant_is_at_home() -> None:
    async with Cluster(app, nodes=1):
        for tenant in ("globex", "stranger"):
            await shop.note_for(tenant)


def test_a_home_is_one_plain_function() -> None:
    async def slow(tenant: str) -> str:
        return tenant

    program = App("shop")
    homes: tuple[Any, ...] = (Quota(), "eu", slow)
    for home in homes:
        with pytest.raises(InvalidConfiguration, match="a plain function"):
            program.tenants(home=home)
    program.tenants(home=str, acme=Quota(in_flight=1))
    with pytest.raises(InvalidConfiguration, match="one `home`"):
        program.tenants(home=str)
