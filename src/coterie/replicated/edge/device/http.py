"""The HTTP requests of an edge to the gateway of the centre, with aiohttp's client."""

import io
import ssl
from collections.abc import Mapping
from typing import NamedTuple

import aiohttp

from coterie.errors import Outcome, TooLarge, Unavailable

from ..settings import EdgeSettings
from ..shared.protocol import MAX_REPLY_BYTES
from .connection import CentreConnection
from .proxy import proxy_for
from .tls import tls_context

_CONNECT_S = 15.0
_NOT_CONNECTED = (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError, aiohttp.ClientHttpProxyError)
_LARGE_BYTES = 1024 * 1024
"""A request body of this size or more is passed to aiohttp as a file, so that it is sent in parts."""


class Response(NamedTuple):
    """An HTTP response from the centre's gateway, or from a proxy in front of it."""

    status: int
    body: bytes
    retry_after: str


class Gateways:
    """A pool of connections to the centre."""

    def __init__(self, settings: EdgeSettings) -> None:
        self._settings = settings
        self._tls: tuple[CentreConnection, ssl.SSLContext] | None = None
        # The token is not a default header of the session, because aiohttp would send those to a proxy.
        self._session = aiohttp.ClientSession(cookie_jar=aiohttp.DummyCookieJar())

    async def post(
        self, link: CentreConnection, path: str, body: bytes, headers: Mapping[str, str], timeout_s: float
    ) -> Response:
        """POST to the gateway that `link` is connected to. Raises `Unavailable` if the connection fails.

        `timeout_s` limits only the time to connect.
        """
        url = f"http{link.url.removeprefix('ws').rstrip('/')}{path}"
        proxy = proxy_for(link.url)
        try:
            async with self._session.post(
                url,
                data=body if len(body) < _LARGE_BYTES else io.BytesIO(body),
                headers={**self._settings.headers, **headers, **proxy.request_headers},
                proxy=proxy.url,
                proxy_headers=proxy.tunnel_headers,
                allow_redirects=False,
                ssl=self._context(link) if url.startswith("https:") else True,
                timeout=aiohttp.ClientTimeout(sock_connect=min(_CONNECT_S, 0.9 * timeout_s)),
            ) as response:
                return Response(
                    response.status, await _read(response), response.headers.get("retry-after", "")
                )
        except _NOT_CONNECTED as error:
            raise Unavailable(
                f"cannot connect to {link.url}: {error}", outcome=Outcome.NOT_APPLIED
            ) from error
        except (OSError, aiohttp.ClientError) as error:
            raise Unavailable(
                f"the connection to the centre was lost: {error}", outcome=Outcome.UNKNOWN
            ) from error

    def _context(self, link: CentreConnection) -> ssl.SSLContext:
        """Read the certificates again for each new link, so that they can be rotated without a restart."""
        if self._tls is None or self._tls[0] is not link:
            self._tls = link, tls_context(self._settings)
        return self._tls[1]

    async def close(self) -> None:
        """Close all connections."""
        await self._session.close()


async def _read(response: aiohttp.ClientResponse) -> bytes:
    body = bytearray()
    async for chunk in response.content.iter_any():
        body += chunk
        if len(body) > MAX_REPLY_BYTES:
            raise TooLarge(
                f"a result from the centre has more than {MAX_REPLY_BYTES:,} bytes", outcome=Outcome.UNKNOWN
            )
    return bytes(body)
