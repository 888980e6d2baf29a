"""The outbound connection of an edge: a WebSocket of aiohttp's client."""

import asyncio
import ssl
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack, asynccontextmanager

import aiohttp
import msgspec

from coterie._core.ports.wire import Link
from coterie.errors import CoterieError, PermissionDenied, Unavailable

from ..settings import EdgeSettings
from ..shared.protocol import MAX_REPLY_BYTES
from .proxy import proxy_for
from .tls import tls_context

_CONNECT_S = 15.0
_CLOSE_S = 0.5
_MAX_PROBLEM_BYTES = 4096


@asynccontextmanager
async def dial(settings: EdgeSettings, url: str) -> AsyncGenerator[Link]:
    """Connect to the gateway at `url`. Raises `PermissionDenied` or `Unavailable`.

    Each connection reads the certificates again, so they can be rotated without a restart.
    """

    async def handshake(
        request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType
    ) -> aiohttp.ClientResponse:
        response = await send(request)
        stack.callback(response.close)
        if response.connection is not None and response.connection.transport is not None:
            stack.callback(response.connection.transport.abort)  # Closing would wait for a dead centre.
        if response.status != 101:  # aiohttp would drop the explanation, and follow a redirect.
            raise await _refusal(response)
        return response

    proxy = proxy_for(url)
    async with AsyncExitStack() as stack:
        session = await stack.enter_async_context(aiohttp.ClientSession(middlewares=[handshake]))
        try:
            async with asyncio.timeout(_CONNECT_S):
                socket = await session.ws_connect(
                    f"{url.rstrip('/')}/edge",
                    headers={**settings.headers, **proxy.request_headers},
                    proxy=proxy.url,
                    proxy_headers=proxy.tunnel_headers,
                    max_msg_size=MAX_REPLY_BYTES + 1,
                    ssl=tls_context(settings) if url.startswith("wss:") else True,
                    timeout=aiohttp.ClientWSTimeout(ws_close=_CLOSE_S),
                )
        except (OSError, aiohttp.ClientError) as error:
            hint = "name its CA with --edge-ca" if isinstance(error, ssl.CertificateError) else None
            route = url if proxy.url is None else f"{url} through the proxy {proxy.url}"
            raise Unavailable(
                f"cannot connect to {route}: {str(error) or 'no response'}", hint=hint
            ) from error
        yield _WebSocket(socket)


class _Problem(msgspec.Struct):
    detail: str = ""
    hint: str | None = None


async def _refusal(response: aiohttp.ClientResponse) -> CoterieError:
    try:
        body = await response.content.readexactly(_MAX_PROBLEM_BYTES)
    except asyncio.IncompleteReadError as short:
        body = short.partial
    try:
        problem = msgspec.json.decode(body, type=_Problem)
    except msgspec.DecodeError:
        problem = _Problem("the response is not from a gateway", "check the URL, and any proxy in between")
    message = f"the centre responded with status {response.status}: {problem.detail}"
    if response.status == 401:
        return PermissionDenied(message, hint="set COTERIE_EDGE_TOKEN to a valid API key")
    return Unavailable(message, hint=problem.hint)


class _WebSocket:
    def __init__(self, socket: aiohttp.ClientWebSocketResponse) -> None:
        self._socket = socket

    async def send(self, message: bytes) -> None:
        try:
            await self._socket.send_bytes(message)
        except OSError as error:
            raise Unavailable(f"the connection to the centre was lost: {error}") from error

    async def receive(self) -> bytes:
        try:
            message = await self._socket.receive()
        except OSError as error:  # It could not answer a ping.
            raise Unavailable(f"the connection to the centre was lost: {error}") from error
        if message.type is aiohttp.WSMsgType.ERROR:
            raise Unavailable(f"the connection to the centre was lost: {message.data}")
        if message.type is not aiohttp.WSMsgType.BINARY:
            raise Unavailable("the centre closed the connection")
        return bytes(message.data)
