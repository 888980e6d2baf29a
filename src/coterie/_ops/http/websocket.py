"""Adapts a WebSocket of aiohttp's server to the ASGI interface."""

import asyncio
from collections.abc import Callable
from contextlib import suppress

from aiohttp import WSMsgType, web

from .asgi import HttpCall
from .handler import invalid
from .request import AsgiMessage

_CLOSE_S = 0.5
"""How long the client may take to complete the closing handshake."""
_MAX_MESSAGE_BYTES = 4 * 1024 * 1024
_HANDSHAKE = ("upgrade", "sec-websocket-key", "sec-websocket-version")
"""The only headers that aiohttp is given. It would log the subprotocols that a client requests."""


def wants_websocket(request: web.BaseRequest) -> bool:
    """Return whether a request is the handshake of a WebSocket. Other upgrades are ignored."""
    return (
        request.headers.get("upgrade", "").lower() == "websocket"
        and request.method == "GET"
        and not request.body_exists
    )


class WebSocketCall(HttpCall):
    """One WebSocket. Text messages from the client are ignored.

    Until the app accepts the handshake, it can be refused like any other request.
    """

    def __init__(
        self, request: web.BaseRequest, writable: asyncio.Event, must_close: Callable[[], bool]
    ) -> None:
        super().__init__(request, writable, must_close)
        self.scope["type"] = "websocket"
        self._socket = web.WebSocketResponse(
            timeout=_CLOSE_S, autoping=False, compress=False, max_msg_size=_MAX_MESSAGE_BYTES + 1
        )
        self._socket.headers["server"] = "coterie"
        with suppress(ValueError):  # A header is not ASCII.
            self._handshake = request.clone(
                headers={name: request.headers.get(name, "") for name in _HANDSHAKE}
            )
            if self._socket.can_prepare(self._handshake):
                return
        raise invalid("it is not a WebSocket handshake")

    async def receive(self) -> AsgiMessage:
        if self._more_body:
            self._more_body = False
            return {"type": "websocket.connect"}
        if not self._socket.prepared:
            await self.finished.wait()
        while self._socket.prepared and not self._socket.closed:
            message = await self._socket.receive()
            if message.type is WSMsgType.BINARY:
                return {"type": "websocket.receive", "bytes": message.data}
            # A client that sends pings and reads nothing must not fill the buffer.
            if message.type is WSMsgType.PING and self._writable.is_set():
                with suppress(ConnectionError):
                    await self._socket.pong(message.data)
        return {"type": "websocket.disconnect"}

    async def send(self, message: AsgiMessage) -> None:
        kind = message["type"].removeprefix("websocket.")
        if kind.startswith("http."):
            await super().send({**message, "type": kind})
            return
        await self._writable.wait()
        if self.finished.is_set() or self._socket.closed:
            return
        with suppress(ConnectionError):
            if kind == "accept":
                self.status: int = self._socket.status
                await self._socket.prepare(self._handshake)
            elif kind == "close":
                await self._socket.close(code=message["code"])
            elif "text" in message:
                await self._socket.send_str(message["text"])
            else:
                await self._socket.send_bytes(message["bytes"])
