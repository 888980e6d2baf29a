"""Cookie sessions for browsers. They start with a one-time link, or with OIDC and PKCE (RFC 7636)."""

from __future__ import annotations

import hashlib
import hmac
import os
from base64 import urlsafe_b64encode
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING
from urllib.parse import parse_qsl, quote_plus, urlencode

from ..errors import PermissionDenied
from ..kernel import Runtime
from ..ports.context import Principal
from ..security.api_keys import ApiKeys
from ..security.audit import AuditLog
from ..security.permission_block import describe
from .access import check_same_site
from .config import GatewayConfig
from .exchange import Exchange
from .html import Template, element
from .request import cookie

if TYPE_CHECKING:
    from .oidc import Issuer

__all__ = ["SESSION", "Login"]

SESSION = "__Host-coterie"
_VERIFIER = "__Host-coterie-login"
# A link has its secret in the fragment, which reaches no server log. It takes a click to use it, so neither a
# link preview nor another site can log anybody in.
_FORM = Template(
    style="body { max-width: 480px; padding-top: 20vh; } p { margin: 16px 0; } button { padding: 6px 16px; }",
    script="""
const link = location.hash.slice(1), find = (id) => document.getElementById(id);
history.replaceState(null, "", location.pathname);
async function post(path, headers) {
  const response = await fetch(path, {method: "POST", headers});
  if (response.ok) location.replace("./");
  else find("error").textContent = (await response.json()).detail;
}
find("in").hidden = !link;
find("in").onclick = () => post("login/link", {Authorization: "Bearer " + link});
find("out")?.addEventListener("click", () => post("logout", {}));
""",
)
# After a redirect that began on the issuer's site, a browser would not send a SameSite=Strict cookie.
_ONWARD = Template(script='location.replace("../");')


class Login:
    """The routes below `/login`, and `/logout`."""

    def __init__(self, runtime: Runtime, config: GatewayConfig, issuer: Issuer | None) -> None:
        self.sessions: ApiKeys = ApiKeys(runtime, "session")
        self._runtime = runtime
        self._session_s = config.session_s
        self.routes: dict[str, tuple[str, Callable[[Exchange], Awaitable[None]]]] = {
            "/login": ("GET", self._form),
            "/login/link": ("POST", self._use_link),
            "/logout": ("POST", self._log_out),
        }
        if issuer is not None and issuer.config.client_id:
            self.routes["/login/oidc"] = ("GET", partial(self._redirect, issuer))
            self.routes["/login/callback"] = ("GET", partial(self._callback, issuer))

    async def answer(self, exchange: Exchange) -> None:
        """Answer a request for one of the `routes`, or raise `PermissionDenied`."""
        method, route = self.routes[exchange.path]
        check_same_site(exchange.method, exchange.headers, "open /login")
        exchange.extra.append((b"cache-control", b"no-store"))
        await (
            route(exchange) if exchange.method == method else exchange.answer_other_method(method.encode())
        )

    async def _form(self, exchange: Exchange) -> None:
        parts = [element("button", "Log in with this link", id="in")]
        if "/login/oidc" in self.routes:
            parts.append(element("a", "Log in with your identity provider", href="login/oidc"))
        if cookie(exchange.headers, SESSION):
            parts.append(element("button", "Log out", id="out"))
        parts.append(
            element("span", element("code", "coterie security login"), " prints a link that works once.")
        )
        parts.append(element("strong", "", id="error", role="alert"))
        await self._page(exchange, _FORM, *(element("p", part) for part in parts))

    async def _page(self, exchange: Exchange, template: Template, *body: str) -> None:
        title, policy = f"Log in to {self._runtime.app.name}", template.content_policy.encode()
        headers = [(b"content-type", b"text/html; charset=utf-8"), (b"content-security-policy", policy)]
        await exchange.respond(200, headers, template.render(title, element("h1", title), *body).encode())

    async def _use_link(self, exchange: Exchange) -> None:
        text = exchange.headers.get(b"authorization", b"").decode("latin-1").removeprefix("Bearer ")
        link = await ApiKeys(self._runtime, "login link").verify(text, consume=True)
        await self._start_session(exchange, link.principal, "with a link")
        await exchange.respond(204, [], b"")

    async def _redirect(self, issuer: Issuer, exchange: Exchange) -> None:
        url = await issuer.endpoint("authorization_endpoint")
        verifier = self._runtime.ports.entropy.secret(32).hex()
        query = {
            "response_type": "code",
            "client_id": issuer.config.client_id,
            "redirect_uri": issuer.config.redirect_url,
            "scope": issuer.config.scope,
            "state": _hashed(f"state {verifier}"),
            "nonce": _hashed(f"nonce {verifier}"),
            "code_challenge": _hashed(verifier),
            "code_challenge_method": "S256",
        }
        _set_cookie(exchange, _VERIFIER, verifier, 600, "Lax")  # So any node can answer the callback.
        location = f"{url}{'&' if '?' in url else '?'}{urlencode(query)}"
        await exchange.respond(303, [(b"location", location.encode())], b"")

    async def _callback(self, issuer: Issuer, exchange: Exchange) -> None:
        query = dict(parse_qsl(exchange.scope["query_string"].decode("latin-1")))
        verifier, client = cookie(exchange.headers, _VERIFIER), issuer.config.client_id
        state = _hashed(f"state {verifier}").encode()
        if not verifier or not hmac.compare_digest(query.get("state", "").encode(), state):
            raise PermissionDenied("this browser did not start this login", hint="start again at /login")
        _set_cookie(exchange, _VERIFIER, "", 0)
        form = {
            "grant_type": "authorization_code",
            "code": query.get("code", ""),
            "client_id": client,
            "redirect_uri": issuer.config.redirect_url,
            "code_verifier": verifier,
        }
        secret = os.environ.get("COTERIE_OIDC_CLIENT_SECRET")
        auth = (quote_plus(client), quote_plus(secret)) if secret else None
        answer = await issuer.fetch(await issuer.endpoint("token_endpoint"), form, auth)
        if "id_token" not in answer:
            why = query.get("error") or answer.get("error")
            raise PermissionDenied("the identity provider refused the login", hint=f"it said {why!r:.60}")
        who, _ = await issuer.verify(answer["id_token"], aud=client, nonce=_hashed(f"nonce {verifier}"))
        await self._start_session(exchange, who, "with OIDC")
        await self._page(exchange, _ONWARD, element("a", "Continue", href="../"))

    async def _start_session(self, exchange: Exchange, who: Principal, how: str) -> None:
        await AuditLog.of(self._runtime).append("log in", "gateway", how, who=describe(who))
        _set_cookie(exchange, SESSION, await self.sessions.create(who, self._session_s), self._session_s)

    async def _log_out(self, exchange: Exchange) -> None:
        with suppress(PermissionDenied):
            await self.sessions.verify(cookie(exchange.headers, SESSION), consume=True)
        _set_cookie(exchange, SESSION, "", 0)
        await exchange.respond(204, [], b"")


def _set_cookie(exchange: Exchange, name: str, value: str, seconds: float, same_site: str = "Strict") -> None:
    text = f"{name}={value}; Max-Age={int(seconds)}; Path=/; Secure; HttpOnly; SameSite={same_site}"
    exchange.extra.append((b"set-cookie", text.encode()))


def _hashed(text: str) -> str:
    return urlsafe_b64encode(hashlib.sha256(text.encode()).digest()).decode().rstrip("=")
