"""The attacker runs a web page in the browser of a user who is logged in."""

import asyncio

import httpx
import pytest
from guarded_shop import bearer, bought, served

from coterie import Principal
from coterie._ops.http.api_keys import ApiKeys

pytestmark = pytest.mark.ci

FRIEND = "https://friend.example"
ADA = Principal("user", "ada", roles=("coterie-viewer",))


def cookie_of(answer: httpx.Response) -> dict[str, str]:
    return {"Cookie": answer.headers.get_list("set-cookie")[-1].partition(";")[0]}


async def test_a_session_is_useless_to_other_sites() -> None:
    bought.clear()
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
        assert not bought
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
