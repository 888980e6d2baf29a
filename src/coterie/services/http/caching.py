"""GET for `@cacheable` methods: arguments from the query, and headers for caches (RFC 9111).

A request is served as a POST would be, but may only read. Its answer is public only if nothing but the URL
can have shaped it. docs/how-to/services/http.md has the rules.
"""

import hashlib
import re
from typing import Any
from urllib.parse import parse_qsl, quote

import msgspec

from coterie._ops.http.config import GatewayConfig
from coterie._ops.http.exchange import JSON, Exchange
from coterie._ops.http.problems import HttpError, ResponseHeaders

from ..spec import MethodSpec

READS = frozenset({"GET", "HEAD"})

_PERSONAL = (b"authorization", b"cookie", b"baggage")
"""The request headers that make a response private, because the result may depend on them."""
_PER_REQUEST = frozenset({b"x-request-id", b"server-timing"})
_NUMBER_OR_BOOL = re.compile(r"[Tt]rue|[Ff]alse|-?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][-+]?[0-9]+)?")
_MAX_KEY = 200


class Caching:
    """Sets the HTTP caching headers on the responses of `@cacheable` methods."""

    def __init__(self, config: GatewayConfig, *, mounted: bool) -> None:
        # `Vary` can name neither a client certificate, nor whatever the app around a mounted gateway checks.
        self._may_vary_unseen = mounted or bool(config.client_ca)

    def is_public(self, exchange: Exchange) -> bool:
        """Return whether shared caches may serve this request's response to other users."""
        if exchange.method not in READS or self._may_vary_unseen:
            return False
        # With a short timeout, a stranger could make a method fall back, and leave that answer for everybody.
        return exchange.headers.keys().isdisjoint((*_PERSONAL, b"coterie-timeout"))

    async def respond(self, exchange: Exchange, method: MethodSpec, arguments: object, body: bytes) -> None:
        """Send the result of a call, or a 304 if the client has it already."""
        tag = b'"%b"' % hashlib.blake2b(body, digest_size=16).hexdigest().encode()
        # Some caches read only one `Vary`, so that of CORS joins this one.
        vary = [*_PERSONAL, *(value for name, value in exchange.extra if name == b"vary")]
        headers: ResponseHeaders = [(b"etag", tag), (b"vary", b", ".join(vary))]
        dropped = {b"vary"}
        if self.is_public(exchange):
            control = f"public, max-age={method.max_age_s}"
            headers.append((b"surrogate-key", _surrogate_keys(method, arguments)))
            dropped |= _PER_REQUEST
        elif self._may_vary_unseen:
            control = "private, no-cache"
        else:
            control = f"private, max-age={method.max_age_s}"
        headers.append((b"cache-control", control.encode()))
        exchange.extra = [header for header in exchange.extra if header[0] not in dropped]
        known = exchange.headers.get(b"if-none-match", b"").split(b",")
        if any(each.strip().removeprefix(b"W/") in {tag, b"*"} for each in known):
            await exchange.respond(304, headers, b"")
        else:
            await exchange.respond(200, JSON + headers, body)


def query_as_json(exchange: Exchange, method: MethodSpec, body: bytes) -> bytes:
    """Convert a GET request's query string into the JSON body of the equivalent POST request.

    Raises a 400 if the query is not UTF-8, or if the request has a body, which no cache would look at.
    """
    if body:
        raise HttpError(
            400, f"a {exchange.method} request must not have a body", hint="put the arguments into the query"
        )
    try:
        pairs = parse_qsl(exchange.scope["query_string"].decode(), keep_blank_values=True, errors="strict")
    except UnicodeDecodeError:
        raise HttpError(400, "the query is not valid UTF-8") from None
    types = {parameter.name: parameter.type for parameter in method.parameters}
    members = (
        msgspec.json.encode(name) + b":" + _as_json(text, types.get(name, str)) for name, text in pairs
    )
    return b"{%b}" % b",".join(members)


def _as_json(text: str, expected: Any) -> bytes:
    """Encode a query value as a JSON string, or as a number or bool if its parameter requires that."""
    if _NUMBER_OR_BOOL.fullmatch(text):
        try:
            msgspec.convert(text, expected)
        except msgspec.ValidationError:
            return text.lower().encode()
    return msgspec.json.encode(text)


def _surrogate_keys(method: MethodSpec, arguments: object) -> bytes:
    """Return the `Surrogate-Key` header for CDN purges: one key for the method, and one per argument."""
    keys = [method.target]
    for name, value in msgspec.json.decode(method.arguments_json.encode_json(arguments)).items():
        text = value if isinstance(value, str) else msgspec.json.encode(value).decode()
        keys.append(f"{method.service}:{name}={text}")
    return " ".join(quote(key, safe=":=")[:_MAX_KEY] for key in keys).encode()
