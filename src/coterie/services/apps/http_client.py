"""Sends requests to another app with aiohttp's client."""

import asyncio
import io
import math
import ssl
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable
from contextlib import aclosing, asynccontextmanager

import aiohttp

from coterie._core.kernel.settings.config import app_variable
from coterie.errors import CoterieError, InvalidConfiguration

from ..settings import ProviderSettings
from .providers import TokenSource, forget_origin
from .transport import ConnectionBroke, NotSent, Request, Response

_CONNECT_S = 5.0
_CONNECT_SHARE = 0.8
"""The most of a request's time that connecting may take. A timeout before that is certainly not applied."""
_IDLE_S = 4.0
"""Shorter than the idle timeouts of uvicorn and of the gateway, so that the client closes first."""
_MAX_SILENCE_S = 30.0
"""A stream is given up after this much silence, which is three of the gateway's heartbeats."""
_MAX_CONNECTIONS = 1024
_REQUESTS_PER_CONNECTION = 50
"""A TCP load balancer chooses a replica only for a new connection, so connections must not last forever."""
_LARGE_BYTES = 1024 * 1024
"""A request body of this size or more is passed to aiohttp as a file, so that it is sent in parts."""


class HttpClient:
    """A `Transport` with a pool of connections. It verifies certificates, and follows no redirects.

    No error of aiohttp becomes the cause of an error that this class raises, because some hold the headers.
    """

    def __init__(self, app: str, settings: ProviderSettings, tokens: TokenSource) -> None:
        self.location: str = settings.url.rstrip("/")
        self._app = app
        self._tokens = tokens
        self._requests = 0
        tls = _tls_context(app, settings.ca_file)
        self._pooled = _session(
            aiohttp.TCPConnector(ssl=tls, limit=_MAX_CONNECTIONS, keepalive_timeout=_IDLE_S)
        )
        # A retry uses a new connection, so that a TCP load balancer can choose another replica.
        self._unpooled = _session(aiohttp.TCPConnector(ssl=tls, limit=_MAX_CONNECTIONS, force_close=True))

    @asynccontextmanager
    async def post(self, request: Request) -> AsyncIterator[Response]:
        response = await self._send(request)
        try:
            async with response, aclosing(self._chunks(response)) as chunks:
                retry_after = response.headers.get("retry-after", "")
                yield Response(response.status, response.content_type, retry_after, chunks)
        except (OSError, aiohttp.ClientError) as error:
            forget_origin(error)
            raise self._translated(error) from None

    async def _send(self, request: Request) -> aiohttp.ClientResponse:
        """Return the head of the response. An error keeps none of the frames that have seen the token."""
        try:
            return await self._send_with_token(request)
        except BaseException as error:  # Also a cancellation, which becomes the cause of a timeout.
            forget_origin(error)
            raise

    async def _send_with_token(self, request: Request) -> aiohttp.ClientResponse:
        time = asyncio.get_running_loop().time
        deadline = time() + request.timeout_s
        headers = await self._headers(request)
        session = self._unpooled if request.is_retry else self._pooled
        body = request.body if len(request.body) < _LARGE_BYTES else io.BytesIO(request.body)
        try:
            sending = session.post(
                self.location + request.path,
                data=body,
                headers=headers,
                allow_redirects=False,
                timeout=_timeout(deadline - time()),
            )
            return await (self._unless_silent(sending) if request.is_endless else sending)
        except (OSError, aiohttp.ClientError) as error:
            raise self._translated(error) from None

    def _translated(self, error: OSError | aiohttp.ClientError) -> Exception:
        """Return the error that a `Transport` raises for an error of aiohttp or of the network."""
        if isinstance(error, (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError)):
            return self._not_connected(error)
        if isinstance(error, TimeoutError):
            return TimeoutError()
        return ConnectionBroke(f"the connection to the app {self._app!r} was lost ({type(error).__name__})")

    async def _chunks(self, response: aiohttp.ClientResponse) -> AsyncGenerator[bytes]:
        read = response.content.readany
        has_heartbeats = "coterie-heartbeat" in response.headers  # An older gateway sends none.
        while chunk := await (self._unless_silent(read()) if has_heartbeats else read()):
            yield chunk

    async def _unless_silent[T](self, answer: Awaitable[T]) -> T:
        silence = asyncio.timeout(_MAX_SILENCE_S)
        try:
            async with silence:
                return await answer
        except TimeoutError:
            if not silence.expired():
                raise
            raise ConnectionBroke(f"the connection to the app {self._app!r} timed out") from None

    async def _headers(self, request: Request) -> dict[str, str]:
        headers = dict(request.headers)
        token = await self._token(request.timeout_s)
        if token:
            headers["authorization"] = f"Bearer {token}"
        self._requests += 1
        if self._requests % _REQUESTS_PER_CONNECTION == 0:
            headers["connection"] = "close"
        return headers

    async def _token(self, timeout_s: float) -> str:
        try:
            return await self._tokens.current(_CONNECT_SHARE * timeout_s)
        except Exception as error:  # noqa: BLE001 - the identity provider may be down, so it is an outage
            # The error of an OAuth client may quote its secret.
            reason = str(error) if isinstance(error, CoterieError) else type(error).__name__
            message = f"cannot get a token for the app {self._app!r}: {reason}"
            raise NotSent(message, hint="check its token file, or the function in token=") from None

    def _not_connected(self, error: aiohttp.ClientError) -> NotSent:
        message = f"cannot connect to the app {self._app!r} at {self.location}"
        if isinstance(error, aiohttp.ClientConnectorCertificateError):
            return NotSent(
                f"{message}: {error.certificate_error}",
                hint=f"if a private CA signed its certificate, set {app_variable(self._app, 'ca_file')}",
            )
        reason = error.os_error if isinstance(error, aiohttp.ClientConnectorError) else "timed out"
        return NotSent(
            f"{message}: {reason}", hint="check that the app is running, and that its URL is correct"
        )

    async def close(self) -> None:
        await self._pooled.close()
        await self._unpooled.close()


def _session(connector: aiohttp.TCPConnector) -> aiohttp.ClientSession:
    return aiohttp.ClientSession(
        connector=connector,
        cookie_jar=aiohttp.DummyCookieJar(),
        headers={"accept-encoding": "identity"},
        auto_decompress=False,
    )


def _timeout(timeout_s: float) -> aiohttp.ClientTimeout:
    timeout_s = max(timeout_s, 0.001)  # For aiohttp, 0 means no limit.
    connect_s = min(_CONNECT_S, _CONNECT_SHARE * timeout_s)
    return aiohttp.ClientTimeout(total=timeout_s, connect=connect_s, ceil_threshold=math.inf)


def _tls_context(app: str, ca_file: str) -> ssl.SSLContext | bool:
    """Return a context that trusts only `ca_file`, or True for aiohttp's, which trusts the system's CAs."""
    if not ca_file:
        return True
    try:
        return ssl.create_default_context(cafile=ca_file)
    except OSError as error:
        raise InvalidConfiguration(
            f"cannot load the ca_file {ca_file} of the app {app!r}: {error}", hint="it must be a PEM file"
        ) from None
