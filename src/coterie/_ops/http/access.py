"""Access control: checks the bearer token, or guards against cross-site requests if there is no token."""

import hmac
import ipaddress
from urllib.parse import urlsplit

from coterie._core.errors import PermissionDenied
from coterie._core.kernel.runtime import Runtime
from coterie._core.telemetry.audit import AuditLogger
from coterie._core.telemetry.tracing import trace_header_names

from .config import LOOPBACK_HOSTS, GatewayConfig
from .exchange import OWN_SERVER, Exchange
from .guard import RequestGuard
from .problems import HttpError, ResponseHeaders
from .request import Headers

OPEN_PATHS = frozenset({"/healthz", "/readyz"})
"""The paths that need no token. Health probes send none, and the responses contain no secrets."""
_ALLOWED = ("authorization", "content-type", "coterie-timeout", "idempotency-key", "x-request-id")
"""The headers that the pages of other origins may send, besides the trace context."""
_EXPOSED = [
    (
        b"access-control-expose-headers",
        b"retry-after, www-authenticate, x-request-id, server-timing",
    )
]


def _preflight_headers() -> ResponseHeaders:
    allowed = ", ".join((*_ALLOWED, *sorted(trace_header_names())))
    return [(b"access-control-allow-headers", allowed.encode()), (b"access-control-max-age", b"600")]


class Access:
    """Decides whether a request may proceed.

    Any web page that a user opens can send requests to a node on the same machine. A gateway without a token
    therefore refuses a request if the browser marks it as cross-site (`Sec-Fetch-Site`, `Origin`), or if its
    Host header is not a name of this machine (DNS rebinding). A `mounted` gateway does not know which
    addresses its server listens on, and a client can send any Host header. So a mounted gateway without
    authentication also checks the client's address.
    """

    def __init__(self, config: GatewayConfig, runtime: Runtime, *, mounted: bool = False) -> None:
        self.tokens: tuple[str, ...] = tuple(config.token.splitlines()) or ("",)
        """The accepted tokens: one for each line of the configured token."""
        self.audit: AuditLogger = runtime.audit
        hosts = config.trusted_hosts
        if hosts is None and not config.secured:
            hosts = LOOPBACK_HOSTS
        self._hosts = None if hosts is None else frozenset(host.lower() for host in hosts)
        self._loopback_only = mounted and not config.secured
        self._same_site_only = not config.token
        self._needs_token = bool(config.token)
        self._origins = frozenset(origin.encode() for origin in config.origins)

    async def check(self, exchange: Exchange) -> bool:
        """Authenticate a request. Return false if a response, such as a CORS preflight, was already sent.

        Raises `HttpError` with 401, or `PermissionDenied`.
        """
        if self._answers_preflight(exchange):
            await exchange.respond(204, [], b"")
            return False
        headers = exchange.headers
        from_page = b"origin" in headers or b"sec-fetch-site" in headers
        if self._same_site_only and from_page and not self._is_allowed_origin(exchange):
            self.require_same_site(exchange, "set a token, or add its origin to [gateway] origins")
        if self._needs_token and exchange.path not in OPEN_PATHS:
            await self.authenticate(exchange)
        return True

    def denied(self, action: str, target: str, reason: str) -> None:
        """Log that a caller without a principal was refused. `reason` must not quote the request."""
        self.audit.denial("anonymous", action, target, reason)

    def require_same_site(self, exchange: Exchange, hint: str) -> None:
        """Call `check_same_site`, and write any denial to the audit log."""
        try:
            check_same_site(exchange.method, exchange.headers, hint)
        except PermissionDenied as error:
            self.denied("call", "gateway", error.message)
            raise

    def authorize(self, exchange: Exchange, action: str, target: str) -> None:
        """Raise a 401 or `PermissionDenied` unless the app's `Authorizer` allows the caller this action.

        If the gateway has no principals, every caller that passed `check` may do everything.
        """

    def admits(self, exchange: Exchange, action: str, target: str) -> bool:
        """Return whether the request's caller may perform `action` on `target`. A denial is not logged."""
        return exchange.principal is None

    def watch_revocation(self, exchange: Exchange, guard: RequestGuard) -> None:
        """Stop a stream once its API key or session is revoked, or cannot be confirmed in the Store."""

    def is_the_app(self, exchange: Exchange) -> bool:
        """Return whether the caller acts as the app itself. This needs no request to the engine."""
        return not self._needs_token or self._has_token(exchange)

    def _has_token(self, exchange: Exchange) -> bool:
        scheme, _, given = exchange.headers.get(b"authorization", b"").partition(b" ")
        given = given.strip()
        return scheme.lower() == b"bearer" and bool(given) and self._is_token(given)

    def _is_token(self, given: bytes) -> bool:
        return any(hmac.compare_digest(given, each.encode()) for each in self.tokens)

    def _is_allowed_origin(self, exchange: Exchange) -> bool:
        return exchange.headers.get(b"origin") in self._origins

    def _answers_preflight(self, exchange: Exchange) -> bool:
        """Check the client address and Host, add CORS headers, and return whether this is a preflight."""
        if self._loopback_only and exchange.path not in OPEN_PATHS and not is_from_loopback(exchange):
            self.denied("call", "gateway", "the client is not on this machine")
            raise PermissionDenied(
                "without authentication, the gateway serves only clients on its own machine",
                hint="set COTERIE_HTTP_TOKEN, or set api_keys, oidc or login in [gateway]",
            )
        # A liveness probe sends the pod's address as its Host.
        if self._hosts is not None and exchange.path != "/healthz":
            self._check_host(exchange.headers)
        if not self._origins:
            return False
        exchange.extra.append((b"vary", b"origin"))
        if not self._is_allowed_origin(exchange):
            return False
        preflight = exchange.method == "OPTIONS" and b"access-control-request-method" in exchange.headers
        exchange.extra.append((b"access-control-allow-origin", exchange.headers[b"origin"]))
        exchange.extra += _preflight_headers() if preflight else _EXPOSED
        return preflight

    def _check_host(self, headers: Headers) -> None:
        host = headers.get(b"host", b"").decode("latin-1").lower()
        is_ipv6 = host.startswith("[") and "]" in host
        name = host[: host.index("]") + 1] if is_ipv6 else host.partition(":")[0]
        if name not in (self._hosts or ()):
            self.denied("call", "gateway", "the Host header does not name a trusted host")
            raise PermissionDenied(
                f"this node does not accept the Host header {name[:100]!r}",
                hint="use 127.0.0.1 or localhost, or add the name to [gateway] trusted_hosts, or set a token",
            )

    async def authenticate(self, exchange: Exchange) -> None:
        """Raise a 401 if the node has a token and the request does not present that token."""
        if not self._needs_token:
            return
        if b"authorization" not in exchange.headers:
            self.denied("authenticate", "gateway", "the request has no token")
            raise unauthorized("this request requires a token", b"Bearer")
        if not self._has_token(exchange):
            self.denied("authenticate", "gateway", "the token is invalid")
            raise unauthorized("the token is invalid", b'Bearer error="invalid_token"')


def is_from_loopback(exchange: Exchange) -> bool:
    """Return whether the client of a gateway without authentication is on this machine."""
    # Without authentication, the gateway's own server binds only to loopback.
    if OWN_SERVER in (exchange.scope.get("extensions") or ()):
        return True
    host = str((exchange.scope.get("client") or ("",))[0])
    try:
        return ipaddress.ip_address(host.removeprefix("::ffff:") if "." in host else host).is_loopback
    except ValueError:
        return host == "testclient"  # Starlette's `TestClient`, which runs in this process.


def unauthorized(message: str, challenge: bytes) -> HttpError:
    """Return a 401 error with `challenge` as its `WWW-Authenticate` header."""
    return HttpError(
        401,
        message,
        hint="send the header `Authorization: Bearer TOKEN`",
        headers=[(b"www-authenticate", challenge)],
    )


def check_same_site(method: str, headers: Headers, hint: str) -> None:
    """Raise `PermissionDenied` if a browser says that a page of another origin made the request."""
    if method == "GET" and headers.get(b"sec-fetch-dest") == b"document":
        return  # The user followed a link. The linking page cannot read the response.
    site = headers.get(b"sec-fetch-site", b"none")
    origin = headers.get(b"origin", b"").decode("latin-1")
    try:
        same = not origin or urlsplit(origin).netloc.encode("latin-1") == headers.get(b"host")
    except ValueError:
        same = False
    if site not in {b"none", b"same-origin"} or not same:
        raise PermissionDenied("a web page of another site may not call this node", hint=hint)
