"""The outbound connection of an edge. wsproto does the handshake and the framing (RFC 6455)."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from urllib.parse import urlsplit

import msgspec
from wsproto import ConnectionType, WSConnection, events
from wsproto.utilities import ProtocolError as BadFrame

from ..errors import InvalidConfiguration, PermissionDenied, Unavailable
from ..kernel import NodeConfig
from ..ports.tls import strict
from ..ports.wire import Link
from .protocol import MAX_REPLY_BYTES

__all__ = ["dial", "tls_context"]

_CONNECT_S = 15.0


def tls_context(config: NodeConfig) -> ssl.SSLContext:
    """Return a context that verifies the centre. Raises `InvalidConfiguration` if a file is unusable."""
    try:
        context = strict(ssl.create_default_context(cafile=config.edge_ca or None))
        if config.edge_certificate:
            context.load_cert_chain(config.edge_certificate, password="")
    except OSError as error:
        raise InvalidConfiguration(
            f"edge_ca or edge_certificate cannot be loaded: {error}",
            hint="they must be PEM files, and edge_certificate must also hold its key, without a password",
        ) from error
    return context


@asynccontextmanager
async def dial(config: NodeConfig, url: str) -> AsyncGenerator[Link, None]:
    """Connect to the gateway at `url`. Raises `PermissionDenied` or `Unavailable`.

    Each connection reads the token and the certificates again, so they can be rotated without a restart.
    """
    parts, token = urlsplit(url), config.versions("edge_token")[0]
    tls = tls_context(config) if parts.scheme == "wss" else None
    headers = [(b"authorization", f"Bearer {token}".encode())] if token else []
    writer = None
    try:
        try:
            async with asyncio.timeout(_CONNECT_S):
                port = parts.port or (443 if tls else 80)
                reader, writer = await asyncio.open_connection(parts.hostname, port, ssl=tls)
                socket = _WebSocket(reader, writer)
                target = f"{parts.path.rstrip('/')}/edge"
                await socket.handshake(events.Request(parts.netloc, target, extra_headers=headers))
        except OSError as error:
            hint = "name its CA with --edge-ca" if isinstance(error, ssl.SSLCertVerificationError) else None
            raise Unavailable(f"cannot connect to {url}: {str(error) or 'no answer'}", hint=hint) from error
        yield socket
    finally:
        if writer is not None:
            writer.transport.abort()


class _Problem(msgspec.Struct):
    detail: str = ""
    hint: str | None = None


class _WebSocket:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer
        self._frames = WSConnection(ConnectionType.CLIENT)

    async def handshake(self, request: events.Request) -> None:
        self._write(request)
        answer = await self._next()
        if not isinstance(answer, events.RejectConnection):
            return
        body = b""
        while (
            answer.has_body and len(body) < 4096 and isinstance(part := await self._next(), events.RejectData)
        ):
            body += part.data
            if part.body_finished:
                break
        try:
            problem = msgspec.json.decode(body, type=_Problem)
        except msgspec.DecodeError:
            problem = _Problem("that is no answer of a gateway", "check the URL, and any proxy in between")
        message = f"the centre answered {answer.status_code}: {problem.detail}"
        if answer.status_code == 401:
            raise PermissionDenied(message, hint="set COTERIE_EDGE_TOKEN to a valid API key")
        raise Unavailable(message, hint=problem.hint)

    async def send(self, message: bytes) -> None:
        self._write(events.BytesMessage(message))
        try:
            await self._writer.drain()
        except OSError as error:
            raise Unavailable(f"the connection to the centre broke: {error}") from error

    async def receive(self) -> bytes:
        message = bytearray()
        while len(message) <= MAX_REPLY_BYTES:
            event = await self._next()
            if isinstance(event, events.Ping):
                if not self._writer.transport.get_write_buffer_size():  # Or pings could fill the memory.
                    self._write(event.response())
            elif isinstance(event, events.BytesMessage):
                message += event.data
                if event.message_finished:
                    return bytes(message)
            elif not isinstance(event, events.Pong):
                raise Unavailable("the centre closed the connection")
        raise Unavailable(f"the centre sent a message of more than {MAX_REPLY_BYTES:,} bytes")

    def _write(self, event: events.Event) -> None:
        try:
            self._writer.write(self._frames.send(event))
        except (BadFrame, RuntimeError) as error:
            raise Unavailable("the connection to the centre is closed") from error

    async def _next(self) -> events.Event:
        try:
            while (event := next(self._frames.events(), None)) is None:
                if not (data := await self._reader.read(65536)):
                    raise Unavailable("the centre closed the connection")
                self._frames.receive_data(data)
        except (OSError, BadFrame) as error:
            raise Unavailable(f"the connection to the centre broke: {error}") from error
        return event
