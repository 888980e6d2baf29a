"""The attacker forges tokens, API keys and client certificates, or reuses withdrawn ones."""

import asyncio
import random
import shutil
import ssl
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import httpx
import pytest
import uvloop
from aiohttp.test_utils import RawTestServer
from guarded_shop import bearer, served
from identity_provider import NEW, OLD, Provider, forgeries
from joserfc.jwk import RSAKey
from lab.servers.tls import make_certificates
from safeguards import fails_without

from coterie import Principal
from coterie._ops.http import GatewayConfig, https
from coterie._ops.http.api_keys import ApiKeys
from coterie.errors import InvalidConfiguration

pytestmark = pytest.mark.ci


@asynccontextmanager
async def trusting(**options: str) -> AsyncIterator[Any]:
    provider = Provider()
    async with RawTestServer(provider.answer) as running:
        provider.url = str(running.make_url("/"))
        async with served(oidc={"issuer": provider.url, "audience": "shop", **options}) as (node, web):
            node._http.listeners[0].gateway.access._issuer._clock = provider
            yield provider, node, lambda token: web.post("/Shop/buy", headers=bearer(token))


@pytest.mark.nightly
async def test_each_forgery_is_refused_with_its_reason() -> None:
    async with trusting() as (provider, _, buy):
        token = provider.token
        for forged, reason in forgeries(provider):
            answer = await buy(forged)
            assert answer.status_code == 401, reason
            assert reason in answer.json()["detail"]
        assert (await buy(token())).json() == "user:ada"
        assert (await buy(token(sub="eve", roles=["clerk"], groups=["clerk"]))).status_code == 403


async def test_a_token_that_was_made_for_something_else_is_refused() -> None:
    async with trusting() as (provider, _, buy):
        token, both = provider.token, ["shop", "game"]
        for made, reason in [
            (token(events={"http://schemas.openid.net/event/backchannel-logout": {}}), "logout"),
            (token(header={"typ": "logout+jwt"}), "logout"),
            (token(header={"typ": "application/secevent+jwt"}), "security event token"),
            (token(aud=both, azp="game"), "another client"),
            (token(aud=both, nonce="n"), "another client"),
            (token(azp="game", at_hash="h"), "another client"),
            (token(header={"typ": "logout+jwt; v=1"}), "not an access token"),
            (token(header={"typ": "token-introspection+jwt"}), "not an access token"),
            (token(header={"typ": "vc+sd-jwt"}), "not an access token"),
            (token(header={"typ": "id_token+jwt"}, azp="game"), "another client"),
            (token(aud=both, azp="game", at_hash="h", scope="openid"), "another client"),
            (token(aud=both, azp="", nonce="n"), "another client"),
            (token(azp="game", typ="ID"), "another client"),
            (token(aud=both, token_use="id"), "another client"),
        ]:
            answer = await buy(made)
            assert (answer.status_code, reason in answer.text) == (401, True), reason
        for made in [
            token(azp="game"),
            token(aud=both),
            token(aud=both, azp="game", scope="buy"),
            token(header={"typ": "at+jwt"}, aud=both, azp="game"),
            token(aud=both, azp="shop", nonce="n"),
            token(aud=both, azp="game", nonce="n", scope="buy", typ="Bearer"),
            token(header={"typ": "id_token+jwt"}),
        ]:
            assert (await buy(made)).status_code == 200


@pytest.mark.filterwarnings("ignore:Key size")
async def test_a_weak_or_unreadable_key_is_ignored_and_spoils_no_other() -> None:
    weak, strong = (RSAKey.generate_key(bits, {"kid": str(bits)}) for bits in (1024, 2048))
    broken = [{"kty": "EC", "crv": "P-256", "x": "!", "y": ""}, {"kty": "RSA"}, None, "text"]
    async with trusting() as (provider, _, buy):
        provider.keys = [*(SimpleNamespace(as_dict=lambda private, it=it: it) for it in broken), weak, strong]
        tokens = [provider.token(key, {"alg": "RS256"}) for key in (weak, strong)]
        assert [(await buy(each)).status_code for each in tokens] == [401, 200]
        provider.keys, provider.now = [weak], provider.now + 301
        assert [(await buy(each)).status_code for each in tokens] == [401, 401]


async def test_the_header_of_a_token_may_hold_certificates() -> None:
    async with trusting() as (provider, _, buy):
        token = provider.token(header={"x5c": ["MIIC" * 400] * 3})
        assert (await buy(token)).json() == "user:ada"


async def test_claims_become_the_principal() -> None:
    async with trusting(name_claim="email", groups_claim="realm.roles") as (provider, _, buy):
        claims = {
            "email": "b@x.example",
            "email_verified": True,
            "realm": {"roles": ["staff"]},
        }
        assert (await buy(provider.token(**claims))).json() == "user:b@x.example"
        assert (await buy(provider.token(**claims | {"email_verified": "false"}))).status_code == 401


@pytest.mark.nightly
async def test_signing_keys_rotate_and_the_issuer_may_be_down() -> None:
    async with trusting() as (provider, _, buy):
        old, new, brief = provider.token(), provider.token(NEW), provider.token(exp=provider.now + 1)

        async def after(seconds: float, *tokens: str) -> list[int]:
            provider.now += seconds
            return [(await buy(token)).status_code for token in tokens]

        assert await after(0, old, brief, *[new] * 10) == [200, 200, *[401] * 10]
        assert provider.fetches == 1
        provider.keys = [OLD, NEW]
        assert await after(70, brief, new, old) == [401, 200, 200]
        provider.keys = [NEW]
        assert await after(301, old, old, new) == [401, 401, 200]
        provider.keys = []
        assert await after(80_000, new) == [200]
        assert await after(10_000, new) == [503]


async def test_a_method_that_streams_a_topic_obeys_the_topic_s_rule() -> None:
    async with served(api_keys=True) as (node, web):
        keys = ApiKeys(node.runtime)
        ada, eve = [bearer(await keys.create(Principal("user", name), 600)) for name in ("ada", "eve")]
        await web.post("/Shop/order", json={"number": 7}, headers=ada)
        async with web.stream("POST", "/Shop/orders", headers=ada) as answer:
            assert await anext(answer.aiter_lines()) == "7"
        for headers in (eve, {}):
            assert "may not subscribe orders" in (await web.post("/Shop/orders", headers=headers)).text


@pytest.mark.usefixtures("settable_limits")
async def test_api_keys_and_the_default_for_strangers() -> None:
    async with served(api_keys=True, token="t" * 16) as (node, web):
        keys, who = ApiKeys(node.runtime), Principal("service", "billing", roles=("clerk",))
        key, expired = await keys.create(who, 3600), await keys.create(who, -1)
        session = await ApiKeys(node.runtime, "session").create(who, 3600)

        async def statuses(headers: dict[str, str]) -> list[int]:
            answers = [
                await web.post(f"/Shop/{name}", headers=headers) for name in ("echo", "buy", "private")
            ]
            answers += [
                await web.get(path, headers=headers) for path in ("/", "/metrics", "/Shop", "/healthz")
            ]
            return [answer.status_code for answer in answers]

        assert await statuses({}) == [200, 401, 401, 401, 401, 401, 200]
        assert await statuses(bearer(key)) == [200, 200, 403, 403, 403, 404, 200]
        assert await statuses(bearer("t" * 16)) == [200, 200, 200, 200, 200, 404, 200]
        for forged in (key[:20] + "0" * 64, key[:20], expired, "ck" + session[2:], "t" * 15):
            assert (await web.post("/Shop/buy", headers=bearer(forged))).status_code == 401
        assert key[20:] not in repr(await node.runtime.ports.store.scan(""))
        await keys.revoke(key.split("_")[1])
        assert (await web.post("/Shop/buy", headers=bearer(key))).status_code == 401


@pytest.mark.nightly
@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
@pytest.mark.usefixtures("settable_limits")
def test_https_and_client_certificates_work(
    run: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(https, "_MAX_HANDSHAKES", 4)

    async def attack() -> None:
        ours, theirs = [await make_certificates(tmp_path / name, []) for name in ("ours", "theirs")]
        files = {
            "certificate": str(ours.certificate),
            "private_key": str(ours.key),
            "client_ca": str(ours.ca),
        }
        async with served(tls=ours.client_context(), keep_alive_s=600, head_timeout_s=600, **files) as (
            node,
            web,
        ):

            async def buy(context: ssl.SSLContext) -> int:
                async with httpx.AsyncClient(verify=context, trust_env=False, timeout=60) as other:
                    return (await other.post(f"{node.http_address}/Shop/buy")).status_code

            silent = [await asyncio.open_connection("127.0.0.1", web.base_url.port) for _ in range(8)]
            assert await silent[0][0].read() == b""
            assert (await web.post("/Shop/buy")).json() == "cert:localhost"
            for _, writer in silent:
                writer.close()
            assert (await web.post("/Shop/echo", json={"text": "x" * 2_000_000})).status_code == 413
            text = random.Random(0).randbytes(200_000).hex()
            assert (await web.post("/Shop/echo", json={"text": text})).json() == text
            assert (
                await web.post("/Shop/buy", headers={"Origin": "https://evil.example"})
            ).status_code == 403
            stranger = ssl.create_default_context(cafile=ours.ca)
            assert await buy(stranger) == 401
            stranger.load_cert_chain(theirs.certificate, theirs.key)
            with pytest.raises((httpx.TransportError, ssl.SSLError)):
                await buy(stranger)

            original = ours.client_context()
            shutil.copy(theirs.key, ours.key)  # Half of a rotation changes nothing.
            node._http.listeners[0]._https.reload()
            assert await buy(original) == 200
            shutil.copytree(tmp_path / "theirs", tmp_path / "ours", dirs_exist_ok=True)
            node._http.listeners[0]._https.reload()
            assert await buy(theirs.client_context()) == 200
            assert (await web.post("/Shop/buy")).status_code == 200  # On the connection from before.
            monkeypatch.setattr(type(node._clock), "time", lambda _: time.time() + 8 * 86400)
            assert "expired" in (await web.post("/Shop/buy")).json()["detail"]

    run(attack())


@pytest.mark.parametrize(
    "wrong",
    [
        {"issuer": "http://localhost.evil.example"},
        {"audience": ""},
        {"algorithms": ["HS256"]},
        {"algorithms": []},
    ],
)
def test_an_unsafe_configuration_is_refused(wrong: dict[str, Any]) -> None:
    with pytest.raises(InvalidConfiguration, match=next(iter(wrong))):
        GatewayConfig.from_table(
            {"oidc": {"issuer": "https://id.example", "audience": "a"} | wrong}, token=""
        )


async def test_a_gateway_that_is_open_by_default_is_noticed() -> None:
    with fails_without("closed by default"):
        await test_api_keys_and_the_default_for_strangers()
