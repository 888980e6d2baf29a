"""WebSockets on the gateway's own server. wsproto does the handshake and the framing (RFC 6455).

What the client of a topic sends is dropped as it arrives, so it takes no memory. Of an edge node, one
binary message is held at a time, and no more is read until that is taken.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import h11
from wsproto import ConnectionType, WSConnection
from wsproto.connection import ConnectionState
from wsproto.events import AcceptConnection, BytesMessage, CloseConnection, Event, Ping, TextMessage
from wsproto.utilities import RemoteProtocolError

from .request import Message

__all__ = ["WebSocket"]

_MAX_UNREAD_BYTES = 2 * 1024 * 1024
_MAX_MESSAGE_BYTES = 4 * 1024 * 1024


class WebSocket:
    """The frames of one connection. Raises `h11.RemoteProtocolError` if `head` is no valid handshake.

    It calls `arrived` when there is a message to `take`. Without `arrived`, it drops all messages.
    """

    def __init__(
        self, head: h11.Request, transport: asyncio.Transport, arrived: Callable[[], None] | None = None
    ) -> None:
        self._arrived = arrived
        self._message = bytearray()
        self._complete = False
        self._transport = transport
        self._frames = WSConnection(ConnectionType.SERVER)
        try:
            self._frames.initiate_upgrade_connection(list(head.headers), head.target)
        except (RemoteProtocolError, h11.ProtocolError, UnicodeError) as error:
            raise h11.RemoteProtocolError(f"WebSocket: {error}") from error

    def send(self, message: Message) -> None:
        """Write the ASGI message `websocket.accept`, `websocket.send` or `websocket.close`."""
        if message["type"] == "websocket.accept":
            self._write(AcceptConnection())
        elif self._frames.state is ConnectionState.OPEN:
            if "code" in message:
                self._write(CloseConnection(message["code"]))
            else:
                self._write(
                    TextMessage(message["text"]) if "text" in message else BytesMessage(message["bytes"])
                )

    def take(self) -> bytes | None:
        """Return the message that has arrived, if any."""
        if not self._complete:
            return None
        message, self._message, self._complete = bytes(self._message), bytearray(), False
        self._parse()
        return message

    def received(self, data: bytes) -> None:
        """Answer pings, and close the connection when the client does or breaks the protocol."""
        self._frames.receive_data(data)
        self._parse()

    def _parse(self) -> None:
        while not self._complete and (event := next(self._frames.events(), None)) is not None:
            if isinstance(event, CloseConnection):
                if self._frames.state in {ConnectionState.OPEN, ConnectionState.REMOTE_CLOSING}:
                    self._write(event.response())
                if not self._transport.is_closing():
                    self._transport.close()
                return
            if isinstance(event, BytesMessage) and self._arrived is not None:
                if len(self._message) + len(event.data) > _MAX_MESSAGE_BYTES:
                    self._transport.abort()
                    return
                self._message += event.data
                if event.message_finished:
                    self._complete = True
                    self._transport.pause_reading()
                    self._arrived()
            # A client that sends pings and reads nothing must not fill the buffer.
            room = self._transport.get_write_buffer_size() < _MAX_UNREAD_BYTES
            if isinstance(event, Ping) and room and self._frames.state is ConnectionState.OPEN:
                self._write(event.response())

    def _write(self, event: Event) -> None:
        if not self._transport.is_closing():
            self._transport.write(self._frames.send(event))
