"""The attacker runs a web page in the browser of a user who is logged in."""

from __future__ import annotations

import asyncio

import httpx
import pytest
from guarded_shop import audited, bearer, served

from coterie.access import Principal
from coterie.security.api_keys import ApiKeys

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")  # Of the provider's dependencies.

FRIEND = "https://friend.example"
ADA = Principal("user", "ada", roles=("coterie-viewer",))


def cookie_of(answer: httpx.Response) -> dict[str, str]:
    return {"Cookie": answer.headers.get_list("set-cookie")[-1].partition(";")[0]}


async def test_a_session_is_useless_to_other_sites() -> None:
    async with served(login=True, origins=[FRIEND]) as (node, web):
        assert (await web.get("/", headers={"Accept": "text/html"})).headers["location"] == "/login"
        link = bearer(await ApiKeys(node.runtime, "login link").create(ADA, 600))
        assert (await web.get("/login/link", headers=link)).status_code == 405
        answers = await asyncio.gather(*(web.post("/login/link", headers=link) for _ in range(3)))
        answers.sort(key=lambda answer: answer.status_code)
        assert [answer.status_code for answer in answers] == [204, 403, 403]
        assert answers[0].headers["set-cookie"].endswith("Path=/; Secure; HttpOnly; SameSite=Strict")
        session = cookie_of(answers[0])
        for page in (
            {"Origin": "https://evil.example"},
            {"Origin": "null"},
            {"Origin": "http://127.0.0.1:1"},
            {"Sec-Fetch-Site": "same-site"},
            {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Dest": "document"},
            {"Origin": FRIEND},  # It may call, but not with the user's cookie.
        ):
            for path in ("/Shop/buy", "/logout", "/Shop/wait"):
                answer = await web.post(path, headers=session | page)
                assert answer.status_code in {401, 403}
                assert "access-control-allow-credentials" not in answer.headers
        assert not [event for event in await audited(node) if event[:2] == ("user:ada", "call")]
        own = session | {"Origin": node.http_address, "Sec-Fetch-Site": "same-origin"}
        assert (await web.post("/Shop/buy", headers=own)).json() == "user:ada"
        assert (await web.get("/", headers=own)).status_code == 200
        await web.post("/logout", headers=own)
        assert (await web.get("/", headers=own)).status_code == 401


@pytest.mark.parametrize("api_keys", [False, True])
async def test_cors_is_open_only_to_named_origins(api_keys: bool) -> None:
    async with served(token="t" * 16, api_keys=api_keys, origins=[FRIEND]) as (_, web):
        for origin, allowed in ((FRIEND, FRIEND), (f"{FRIEND}.evil.example", None)):
            page = {"Origin": origin}
            preflight = await web.options(
                "/Shop/buy", headers=page | {"Access-Control-Request-Method": "POST"}
            )
            assert preflight.is_success == bool(allowed)
            refused = await web.post("/Shop/buy", headers=page)
            assert refused.is_client_error
            for answer in (preflight, refused, await web.post("/Shop/buy", headers=page | bearer("t" * 16))):
                assert answer.headers.get("access-control-allow-origin") == allowed


@pytest.mark.slow
async def test_nobody_is_logged_in_with_the_attackers_code(monkeypatch: pytest.MonkeyPatch) -> None:
    from authlib.oauth2.rfc7636 import create_s256_code_challenge
    from oidc_provider_mock import run_server_in_thread

    monkeypatch.setenv("AUTHLIB_INSECURE_TRANSPORT", "1")
    monkeypatch.setenv("COTERIE_OIDC_CLIENT_SECRET", "secret")
    with run_server_in_thread(require_nonce=True) as provider:
        oidc = {
            "issuer": f"http://localhost:{provider.server_port}",
            "audience": "shop",
            "client_id": "console",
        }
        oidc["redirect_url"] = "https://shop.example/login/callback"
        async with served(login=True, oidc=oidc) as (_, web):

            async def visit_provider(user: str) -> tuple[dict[str, str], dict[str, str]]:
                sent = await web.get("/login/oidc")
                url, verifier = (
                    httpx.URL(sent.headers["location"]),
                    cookie_of(sent)["Cookie"].partition("=")[2],
                )
                assert url.params["code_challenge"] == create_s256_code_challenge(verifier)
                back = await web.post(url, data={"sub": user})
                return cookie_of(sent), dict(httpx.URL(back.headers["location"]).params)

            (browser, honest), (_, planted) = await visit_provider("ada"), await visit_provider("eve")
            for query in (planted, honest | {"code": planted["code"]}, honest | {"code": "guess"}):
                assert (await web.get("/login/callback", params=query, headers=browser)).status_code == 403
            assert (await web.get("/login/callback", params=honest)).status_code == 403
            session = cookie_of(await web.get("/login/callback", params=honest, headers=browser))
            assert (await web.post("/Shop/buy", headers=session)).json() == "user:ada"
