"""Access control: the bearer token, and protection against web pages where there is no token."""

from __future__ import annotations

import hmac
from urllib.parse import urlsplit

from ..errors import PermissionDenied
from .config import GatewayConfig
from .exchange import ResponseHeaders
from .problems import HttpError
from .request import Headers

__all__ = ["Access"]

OPEN_PATHS = frozenset({"/healthz", "/readyz"})
"""Health checks send no token. Their answers hold no secret."""


class Access:
    """Decides whether a request may go on.

    Every web page that a user opens can send requests to a node on the same machine. So without a token a
    request is refused if its browser says that it comes from another site (`Sec-Fetch-Site`, `Origin`), or if
    its Host is not a name of this machine (DNS rebinding).
    """

    def __init__(self, config: GatewayConfig) -> None:
        self._authorization = f"Bearer {config.token}".encode() if config.token else b""
        hosts = config.trusted_hosts
        self._hosts = None if hosts is None else frozenset(host.lower() for host in hosts)
        self._same_site_only = not config.token and not config.allow_cross_site
        self._origins = frozenset(origin.encode() for origin in config.topic_origins)

    def check(self, method: str, path: str, headers: Headers) -> None:
        """Raise `HttpError` with 401 or 403, or `PermissionDenied`, unless the request may go on."""
        if self._hosts is not None:
            self._check_host(headers)
        if self._same_site_only and (b"origin" in headers or b"sec-fetch-site" in headers):
            _check_same_site(method, headers, "set a token, or allow_cross_site if any page may call")
        if path not in OPEN_PATHS:
            self.check_token(headers)

    def check_origin(self, headers: Headers) -> ResponseHeaders:
        """Raise `PermissionDenied` unless the page may follow topics; return the CORS headers that it needs.

        Browsers let any page open a WebSocket, and send cookies with it. So this applies with a token, too.
        """
        if self._hosts is not None:
            self._check_host(headers)
        if (origin := headers.get(b"origin", b"")) in self._origins:
            return [(b"access-control-allow-origin", origin), (b"vary", b"origin")]
        _check_same_site("GET", headers, "add its origin to topic_origins")
        return []

    def _check_host(self, headers: Headers) -> None:
        host = headers.get(b"host", b"").decode("latin-1").lower()
        name = host[: host.index("]") + 1] if host.startswith("[") and "]" in host else host.partition(":")[0]
        if name not in (self._hosts or ()):
            raise PermissionDenied(
                f"this node does not answer to the host {name[:100]!r}",
                hint="use 127.0.0.1 or localhost, or add the name to trusted_hosts, or set a token",
            )

    def check_token(self, headers: Headers) -> None:
        """Raise a 401 if the node has a token and the request does not have it."""
        if not self._authorization:
            return
        given = headers.get(b"authorization")
        if given is None:
            raise _unauthorized("this needs a token", b"Bearer")
        scheme, _, rest = given.partition(b" ")
        # The scheme may be in upper or lower case. The comparison takes constant time.
        canonical = b"Bearer " + rest.strip() if scheme.lower() == b"bearer" else given
        if not hmac.compare_digest(canonical, self._authorization):
            raise _unauthorized("the token is not the one of this node", b'Bearer error="invalid_token"')


def _unauthorized(message: str, challenge: bytes) -> HttpError:
    return HttpError(
        401,
        message,
        hint="send the header `Authorization: Bearer TOKEN`",
        headers=[(b"www-authenticate", challenge)],
    )


def _check_same_site(method: str, headers: Headers, hint: str) -> None:
    if method == "GET" and headers.get(b"sec-fetch-dest") == b"document":
        return  # A user has followed a link. The page with the link cannot read the answer.
    site = headers.get(b"sec-fetch-site", b"none")
    origin = headers.get(b"origin", b"").decode("latin-1")
    try:
        same = not origin or urlsplit(origin).netloc.encode("latin-1") == headers.get(b"host")
    except ValueError:
        same = False
    if site not in {b"none", b"same-origin"} or not same:
        raise PermissionDenied("a web page of another site may not call this node", hint=hint)
