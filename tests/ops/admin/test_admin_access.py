"""Who gets into the console, who does not, and what is logged."""

from typing import Any

import httpx
import pytest
from admin_sample import ENDPOINTS, Api, app, serving, stock

from coterie._core.node import Node, NodeConfig
from coterie._core.ports.context import Principal
from coterie._core.ports.store import Commit, Store
from coterie._ops.http.api_keys import ApiKeys
from coterie.errors import Overloaded

TOKEN = "t" * 24
WRITE = {"name": "stock", "key": "tea", "value": "987654"}


async def sign_in(node: Node, api: Api, role: str) -> None:
    key = await ApiKeys(node.runtime).create(Principal("service", "ada", roles=(role,)), 600)
    api.http.headers["authorization"] = f"Bearer {key}"


async def test_a_local_console_needs_a_session_and_a_page_of_its_own() -> None:
    lax = {
        "origins": ["https://shop.example"],
        "trusted_hosts": ["127.0.0.1", "shop.example"],
    }
    async with serving(console=True, **lax) as (node, api):
        for header, value in {
            "host": "other.example",
            "origin": "https://shop.example",
            "sec-fetch-site": "same-site",
            "content-type": "text/plain",
            "cookie": "",  # A proxy on loopback may leave no other trace.
        }.items():
            reply = await api.http.post("/console/api/put_entry", json=WRITE, headers={header: value})
            assert reply.status_code in {401, 403, 415}, header
        assert (await api.http.get("/console/api/put_entry")).status_code == 405
        assert await stock.get("tea") is None
        await api("put_entry", **WRITE)
        assert node.console_address == f"{node.http_address}/console/"


@pytest.mark.parametrize(
    "settings",
    [
        {"console": None},  # The default. A proxy on loopback may leave no trace in a request.
        {"token": TOKEN, "console": True},
        {"trusted_hosts": ["127.0.0.1", "shop.example"]},
        {"login": True, "console": False},
    ],
)
async def test_the_console_is_off_on_a_publicly_reachable_address(settings: dict[str, Any]) -> None:
    async with serving(**settings) as (node, api):
        api.http.headers["authorization"] = f"Bearer {TOKEN}"
        assert "the console is disabled" in (await api.post("about")).text
        assert not node.console_address


@pytest.mark.parametrize(
    ("console", "client", "status"),
    [(None, "127.0.0.1", 404), (True, "192.0.2.1", 403), (True, "127.0.0.1", 401)],
)
async def test_access_to_a_mounted_console_depends_on_the_setting_and_the_client(
    console: bool | None, client: str, status: int
) -> None:
    node = app.asgi(config=NodeConfig(engine="memory://", http="off", gateway={"console": console}))
    transport = httpx.ASGITransport(node, root_path="/inner", client=(client, 1))
    async with (
        node.lifespan(),
        httpx.AsyncClient(transport=transport, base_url="http://localhost/inner") as http,
    ):
        assert (await Api(http).post("nodes")).status_code == status


@pytest.mark.ci
async def test_roles_decide_which_admin_endpoints_are_allowed() -> None:
    async with serving(TOKEN, api_keys=True) as (node, api):

        async def allowed() -> set[str]:
            replies = {name: await api.post(name, unknown=1) for name in ENDPOINTS}
            return {name for name, reply in replies.items() if reply.status_code not in {401, 403}}

        assert not await allowed()
        api.http.headers["authorization"] = f"Bearer {TOKEN}"
        assert not await allowed()
        await sign_in(node, api, "coterie-viewer")
        assert not await allowed()
        await sign_in(node, api, "coterie-observer")
        actions = {name for name, each in ENDPOINTS.items() if each.acts}
        assert not await allowed() & {*actions, "scan_map", "dead_letters", "run_values"}
        assert (await api.post("list_runs")).status_code == 200
        assert (await api.post("list_runs", with_arguments=True)).status_code == 403
        assert not (await api("about"))["may_act"]
        assert {"name": "http_token", "value": "(secret)"} in await api("settings")
        await sign_in(node, api, "coterie-operator")
        assert await allowed() == set(ENDPOINTS)


async def test_actions_and_reads_of_data_are_logged_without_their_values(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level("INFO", "coterie.audit")
    async with serving(api_keys=True) as (node, api):
        await sign_in(node, api, "coterie-operator")
        await api("put_entry", **WRITE, reason="recount")
        for _ in range(3):
            await api("scan_map", name="stock")
            await api("list_runs")
            await api("list_runs", with_arguments=True)
        assert not (await api.post("put_entry", **WRITE | {"name": "absent"})).is_success
        lines = [vars(each) for each in caplog.records if each.name == "coterie.audit"]
        assert {each["who"] for each in lines} == {"service:ada"}
        assert [(each["action"], each["target"], each["outcome"], each.get("reason")) for each in lines] == [
            ("maps put", "desk stock tea ...", "ok", "recount"),
            ("maps scan", "desk stock", "allowed", None),
            ("runs list", "desk --show-arguments", "allowed", None),
            ("maps put", "desk absent tea ...", "failed", None),
        ]


async def test_a_flood_of_denials_is_counted_and_hides_no_action(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "coterie.audit")
    async with serving(api_keys=True) as (node, api):
        for number in range(110):
            who = Principal("user", str(number))
            app.authorizer._denial(node.runtime.audit, who, "view", "console", "that needs a role")
        assert (await api.post("about")).status_code == 401
        await sign_in(node, api, "coterie-operator")
        for _ in range(2):
            await api("put_entry", **WRITE)
    *lines, report = (vars(each) for each in caplog.records if each.name == "coterie.audit")
    assert [each["outcome"] for each in lines] == ["denied"] * 100 + ["ok"] * 2
    assert (report["kind"], report["dropped"]) == ("denials", 11)


async def test_a_wrong_token_is_logged_once_and_not_shown(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "coterie.audit")
    async with serving(TOKEN) as (_, api):
        for _ in range(3):
            assert (await api.http.get("/", headers={"authorization": "Bearer guess"})).status_code == 401
    line, report = (vars(each) for each in caplog.records if each.name == "coterie.audit")
    assert (line["who"], line["action"], line["outcome"]) == ("anonymous", "authenticate", "denied")
    assert (report["dropped"], "guess" in repr(line)) == (2, False)


async def test_the_files_need_no_login_and_no_other_file_is_served() -> None:
    async with serving(login=True) as (_, api):
        page = await api.http.get("/console", follow_redirects=True)
        assert (page.status_code, page.headers["content-encoding"]) == (200, "gzip")
        assert "default-src 'none'" in page.headers["content-security-policy"]
        again = await api.http.get("/console/", headers={"if-none-match": page.headers["etag"]})
        assert again.status_code == 304
        assert (await api.http.get("/console/..%2Fadmin.py")).status_code == 404
        assert (await api.post("about")).status_code == 401


async def test_an_action_that_fails_midway_does_not_invite_a_retry(monkeypatch: pytest.MonkeyPatch) -> None:
    async with serving(console=True) as (node, api):
        store = node.runtime.ports.store
        commit = type(store).commit

        async def refusing(self: Store, given: Commit) -> int:
            if any("stock" in put.key for put in given.puts):
                raise Overloaded("the engine is busy")
            return await commit(self, given)

        monkeypatch.setattr(type(store), "commit", refusing)
        reply = await api.post("put_entry", **WRITE)
    assert (reply.status_code, reply.json()["outcome"]) == (502, "unknown")
    assert "retry-after" not in reply.headers
