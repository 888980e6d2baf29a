"""Connections to nodes behind NAT, tunneled through another wire that both ends dial out to.

That wire, the carrier, sees only TLS records: the two ends authenticate each other as they do over TCP.
Each end talks to one socket of a pair, and this module copies bytes between the other one and the carrier.
A stream brings the id of the tunnel and then the listener's bytes. Requests take the caller's bytes.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, closing, suppress
from functools import partial
from typing import Any, TypeVar

from msgspec import DecodeError
from msgspec.msgpack import decode, encode

from ...errors import CoterieError, Outcome, Unavailable
from ...ports.background import cancel_and_wait
from ...ports.entropy import Entropy
from ...ports.forks import keep_transport_from_children
from ...ports.wire import Channel, Failure, Handlers, Request, Wire
from ..common.shared import ignore_error

__all__ = ["Tunnels"]

_CHUNK_BYTES = 65_536
_WRITE_S = 30.0
_FLUSH_S = 1.0

P = TypeVar("P", bound=asyncio.Protocol)


class Tunnels:
    """The tunnels of one wire. It opens the carrier on first use, whose addresses are `scheme:NAME`."""

    def __init__(self, open_carrier: Callable[[], Awaitable[Wire]], scheme: str, entropy: Entropy) -> None:
        self._open_carrier = open_carrier
        self._scheme = scheme
        self._entropy = entropy
        self._carrier: Wire | None = None
        self._opening = asyncio.Lock()
        self._accepted: dict[bytes, asyncio.StreamWriter] = {}
        self._dialed: set[asyncio.Task[None]] = set()

    async def _opened(self) -> Wire:
        async with self._opening:
            self._carrier = self._carrier or await self._open_carrier()
            return self._carrier

    async def listen(self, protocol: Callable[[], asyncio.Protocol], name: str, stack: AsyncExitStack) -> str:
        """Accept tunnels under `name`, or any name for "0", until `stack` is closed. Return the name."""
        handlers = Handlers(request=self._write, stream=partial(self._accept, protocol))
        listener = await (await self._opened()).listen(f"{self._scheme}:{name}", handlers)
        stack.push_async_callback(listener.close)
        stack.push_async_callback(listener.drain, _FLUSH_S)  # The last replies may still be in a tunnel.
        return listener.address.partition(":")[2]

    async def _accept(
        self, protocol: Callable[[], asyncio.Protocol], _: Request
    ) -> AsyncGenerator[bytes, None]:
        id_ = self._entropy.secret(16)
        async with AsyncExitStack() as stack:
            reader, self._accepted[id_], _end = await _socket_pair(protocol, stack)
            stack.callback(self._accepted.pop, id_)
            yield encode(id_)
            with suppress(OSError):
                while data := await reader.read(_CHUNK_BYTES):
                    yield encode(data)

    async def _write(self, request: Request) -> bytes:
        id_, data = decode(request.body, type=tuple[bytes, bytes])
        writer = self._accepted.get(id_)
        if (
            writer is not None and not writer.is_closing()
        ):  # Otherwise the end of the stream tells the caller.
            if len(data) + writer.transport.get_write_buffer_size() > 4 * _CHUNK_BYTES:
                raise Unavailable("the caller writes to the tunnel without waiting for replies")
            writer.write(data)
            with suppress(OSError):
                await writer.drain()
        return encode(None)

    async def dial(self, protocol: Callable[[], P], name: str) -> tuple[asyncio.Transport, P]:
        """Connect to the listener `name`, like `loop.create_connection`. Raises `Unavailable`."""
        async with AsyncExitStack() as stack:
            try:
                channel = (await self._opened()).connect(f"{self._scheme}:{name}")
                stack.push_async_callback(channel.close)
                incoming: Any = channel.stream("tunnel", encode(None), timeout_s=None)
                stack.push_async_callback(incoming.aclose)
                id_ = decode(await anext(incoming), type=bytes)
            except (CoterieError, Failure, StopAsyncIteration, DecodeError) as error:
                raise Unavailable(f"no tunnel: {error}", outcome=Outcome.NOT_APPLIED) from error
            reader, writer, end = await _socket_pair(protocol, stack)
            copies = [
                asyncio.create_task(each)
                for each in (_send(reader, channel, id_), _receive(incoming, writer))
            ]
            task = asyncio.create_task(_close_after(copies, stack.pop_all()), name=f"the tunnel to {name}")
        self._dialed.add(task)
        task.add_done_callback(self._dialed.discard)
        return end

    async def close(self) -> None:
        """Close the carrier, once the listeners and connections are closed."""
        if self._carrier is not None:
            await self._carrier.close()
        await asyncio.gather(*self._dialed)


async def _socket_pair(
    protocol: Callable[[], P], stack: AsyncExitStack
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter, tuple[asyncio.Transport, P]]:
    """Connect a new protocol to a reader and a writer, which are closed with `stack`."""
    # On uvloop, `create_unix_connection` closes a socket twice if the protocol refuses it at once.
    loop, reader = asyncio.get_running_loop(), asyncio.StreamReader()
    outer, inner = socket.socketpair()
    try:
        ours = await loop.connect_accepted_socket(lambda: asyncio.StreamReaderProtocol(reader), outer)
    except BaseException:
        inner.close()
        raise
    writer = stack.enter_context(closing(asyncio.StreamWriter(*ours, reader, loop)))
    keep_transport_from_children(writer.transport)
    return reader, writer, await loop.connect_accepted_socket(protocol, inner)


async def _send(reader: asyncio.StreamReader, channel: Channel, id_: bytes) -> None:
    try:
        while data := await reader.read(_CHUNK_BYTES):
            await channel.request("write", encode((id_, data)), timeout_s=_WRITE_S)
    except (CoterieError, Failure):
        await asyncio.sleep(_FLUSH_S)  # A listener that closes refuses writes, but still sends its replies.


async def _receive(incoming: AsyncIterator[bytes], writer: asyncio.StreamWriter) -> None:
    async for item in incoming:
        writer.write(decode(item, type=bytes))
        await writer.drain()


async def _close_after(copies: list[asyncio.Task[None]], stack: AsyncExitStack) -> None:
    """Close a tunnel when either direction ends. Its connection reports that to the calls."""
    for task in copies:
        task.add_done_callback(ignore_error)
    async with stack:
        stack.push_async_callback(cancel_and_wait, copies)
        await asyncio.wait(copies, return_when=asyncio.FIRST_COMPLETED)
