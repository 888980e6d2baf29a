"""Identifies the caller from a bearer token, an API key, a session or a client certificate."""

import ssl
from contextlib import suppress
from functools import partial
from typing import Any

from coterie._core.effects.outcomes import withheld
from coterie._core.errors import InvalidConfiguration, PermissionDenied
from coterie._core.kernel.runtime import Runtime
from coterie._core.ports.context import Principal

from .access import OPEN_PATHS, Access, check_same_site, unauthorized
from .api_keys import ApiKeys
from .config import GatewayConfig
from .exchange import PEER, Exchange
from .guard import RequestGuard
from .login import SESSION, Login
from .problems import HttpError
from .request import cookie
lazy from .oidc import Issuer

ANONYMOUS = Principal("anonymous", "")
_VIEWS = (("view", "pages"), ("view", "metrics"))
"""What a node without authentication shows to its own machine, whether or not the app has rules."""


class AuthenticatingAccess(Access):
    """Access control through the app's `Authorizer`. Only the node's own token acts as the app itself."""

    def __init__(
        self, config: GatewayConfig, runtime: Runtime, *, mounted: bool = False, for_console: bool = False
    ) -> None:
        super().__init__(config, runtime, mounted=mounted)
        self._runtime = runtime
        self._authorizer = runtime.app.authorizer
        self._keys = ApiKeys(runtime) if config.api_keys else None
        self._issuer: Issuer | None = None
        if config.oidc is not None:
            try:
                self._issuer = Issuer(config.oidc, runtime.ports.clock)
            except ModuleNotFoundError as error:
                hint = "pip install 'coterie[security]'"
                raise InvalidConfiguration(
                    f"[gateway.oidc] requires the package {error.name}", hint=hint
                ) from None
        self._login = Login(runtime, config, self.audit) if config.login or for_console else None
        self._recheck_s = config.heartbeat_s
        self._open_to_all = () if config.secured or mounted else _VIEWS

    async def check(self, exchange: Exchange) -> bool:
        if self._answers_preflight(exchange):
            await exchange.respond(204, [], b"")
            return False
        if self._login is not None and exchange.path in self._login.routes:
            try:
                await self._login.answer(exchange)
            except PermissionDenied as error:
                self.denied("log in", "gateway", error.message)
                raise
            return False
        if exchange.path not in OPEN_PATHS:
            if not self._is_allowed_origin(exchange) and b"authorization" not in exchange.headers:
                self.require_same_site(exchange, "add its origin to [gateway] origins")
            await self.authenticate(exchange)
        return True

    async def authenticate(self, exchange: Exchange) -> None:
        exchange.principal = ANONYMOUS
        try:
            if b"authorization" in exchange.headers:
                await self._by_header(exchange)
            elif _is_same_site(exchange):
                await self._by_browser(exchange)
        except PermissionDenied as error:
            self.denied("authenticate", "gateway", error.message)
            raise unauthorized(withheld(error) or error.message, b'Bearer error="invalid_token"') from None

    async def _by_header(self, exchange: Exchange) -> None:
        scheme, _, token = exchange.headers[b"authorization"].decode("latin-1").partition(" ")
        token = token.strip()
        if scheme.lower() != "bearer" or not token:
            raise PermissionDenied("the Authorization header does not contain a bearer token")
        if self._is_token(token.encode()):
            exchange.principal = None
        elif token.startswith("ck_") and self._keys is not None:
            key = await self._keys.verify(token)
            exchange.principal = key.principal
            exchange.expires = key.expires
            exchange.credential = self._keys.place(key)
        elif self._issuer is not None:
            exchange.principal, exchange.expires = await self._issuer.authenticate(token)
        else:
            raise PermissionDenied("this node does not accept the token")

    async def _by_browser(self, exchange: Exchange) -> None:
        """Authenticate by session cookie or client certificate, which a browser sends for any page."""
        if self._login is not None and (text := cookie(exchange.headers, SESSION)):
            with suppress(PermissionDenied):  # Without a valid session, the user is asked to log in again.
                session = await self._login.sessions.verify(text)
                exchange.principal = session.principal
                exchange.expires = session.expires
                exchange.credential = self._login.sessions.place(session)
        elif certificate := exchange.scope.get(PEER):
            exchange.expires = ssl.cert_time_to_seconds(certificate["notAfter"])
            # TLS checks expiry only at the handshake.
            if self._runtime.ports.clock.time() >= exchange.expires:
                raise PermissionDenied("the client certificate has expired")
            exchange.principal = Principal("cert", _name_in(certificate))

    def authorize(self, exchange: Exchange, action: str, target: str) -> None:
        who = exchange.principal
        if who is None or (action, target) in self._open_to_all:
            return
        reason = self._authorizer.admit(who, action, target)
        if not reason:
            return
        error = self._authorizer._denial(self.audit, who, action, target, reason)
        if who is not ANONYMOUS:
            raise error
        if self._login is not None and b"text/html" in exchange.headers.get(b"accept", b""):
            login = (b"location", f"{exchange.root}/login".encode())
            raise HttpError(303, "this request requires a login", headers=[login])
        raise unauthorized("this request needs a token", b"Bearer")

    def admits(self, exchange: Exchange, action: str, target: str) -> bool:
        who = exchange.principal
        if who is None or (action, target) in self._open_to_all:
            return True
        return not self._authorizer.admit(who, action, target)

    async def _check_revocation(self, exchange: Exchange) -> None:
        if await self._runtime.ports.store.get(exchange.credential) is None:
            raise unauthorized("the API key or session was revoked", b'Bearer error="invalid_token"')

    def watch_revocation(self, exchange: Exchange, guard: RequestGuard) -> None:
        if exchange.credential:
            guard.keep_checking(partial(self._check_revocation, exchange), self._recheck_s)

    def is_the_app(self, exchange: Exchange) -> bool:
        return self._has_token(exchange)


def _is_same_site(exchange: Exchange) -> bool:
    try:
        check_same_site(exchange.method, exchange.headers, "")
    except PermissionDenied:
        return False
    return True


def _name_in(certificate: dict[str, Any]) -> str:
    """Return a certificate's URI (a SPIFFE ID), or else its first DNS name or email address."""
    for wanted in ("URI", "DNS", "email"):
        for kind, name in certificate.get("subjectAltName", ()):
            if kind == wanted and (kind == "URI" or "://" not in name):
                return str(name)
    raise PermissionDenied("the client certificate has no URI, DNS name or email address")
