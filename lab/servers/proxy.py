"""TCP proxies whose links can be cut, slowed and reset, without privileges or kernel modules.

A cut holds bytes back instead of dropping them, since TCP would retransmit them after the cut is healed; a
lost segment costs the time of a retransmission. Both sides see what they would see in a real cut: silence.
"""

import asyncio
import enum
import random
import socket
import struct
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass, field
from typing import cast

from coterie._core.concurrency.background import cancel_and_wait

from . import linux
from .network import CLEAR, Conditions

_RETRANSMISSION_S = 0.2
_RETRIES = 20
_RETRY_S = 0.05
_MAX_HELD_BYTES = 256 * 1024


@dataclass
class Link:
    """One direction between two hosts: its injected faults, and the connections that they affect."""

    conditions: Conditions = CLEAR
    flows: set[_Flow] = field(default_factory=set)
    waiting: set[asyncio.Future[None]] = field(default_factory=set)

    def set(self, conditions: Conditions) -> None:
        """Change the conditions for what is sent from now on. Without a cut, held bytes are released."""
        self.conditions = conditions
        if not conditions.cut:
            for flow in tuple(self.flows):
                flow.push()
            for future in self.waiting:
                if not future.done():
                    future.set_result(None)
            self.waiting.clear()

    def delay_s(self, rng: random.Random) -> float:
        """Return a random delay for one TCP segment, from the link's latency, jitter and loss."""
        delay = self.conditions.latency_s + rng.random() * self.conditions.jitter_s
        while rng.random() < self.conditions.loss:
            delay += _RETRANSMISSION_S
        return delay

    async def wait_open(self) -> None:
        """Wait until the link is not cut."""
        while self.conditions.cut:
            future = asyncio.get_running_loop().create_future()
            self.waiting.add(future)
            await future


class _End(enum.Enum):
    """How one direction of a TCP connection ended."""

    SHUTDOWN = "the sender will write no more"
    CLOSED = "the sender closed the connection"
    RESET = "the sender reset the connection, or died"


class _Flow:
    """The bytes of one connection in one direction, delivered in order when the link lets them."""

    def __init__(self, link: Link, rng: random.Random) -> None:
        self.link = link
        self.source: asyncio.Transport | None = None
        self.sink: asyncio.Transport | None = None
        self.ended = False
        self.on_end: Callable[[_End], None] = lambda _: None
        self._rng = rng
        self._held: deque[tuple[float, bytes | _End]] = deque()
        self._bytes = 0
        self._timer: asyncio.TimerHandle | None = None
        self._paused = False
        link.flows.add(self)

    def feed(self, data: bytes | _End) -> None:
        """Forward or buffer data from the source socket. Stop reading while the buffer is too large."""
        if not self._held and self.sink is not None and self.link.conditions == CLEAR:
            self._deliver(self.sink, data)
            return
        due = asyncio.get_running_loop().time() + self.link.delay_s(self._rng)
        if self._held:
            due = max(due, self._held[-1][0])
        self._held.append((due, data))
        if isinstance(data, bytes):
            self._bytes += len(data)
        if self._bytes > _MAX_HELD_BYTES and self.source is not None and not self._paused:
            self._paused = True
            self.source.pause_reading()
        self.push()

    def push(self) -> None:
        """Deliver the buffered data whose delay has passed, unless the link is cut."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        loop = asyncio.get_running_loop()
        while self._held and self.sink is not None and not self.link.conditions.cut:
            due, data = self._held[0]
            if due > loop.time():
                self._timer = loop.call_at(due, self.push)
                return
            self._held.popleft()
            if isinstance(data, bytes):
                self._bytes -= len(data)
            self._deliver(self.sink, data)
        if self._paused and self._bytes <= _MAX_HELD_BYTES and self.source is not None:
            self._paused = False
            if not self.source.is_closing():
                self.source.resume_reading()

    def _deliver(self, sink: asyncio.Transport, data: bytes | _End) -> None:
        if isinstance(data, _End):
            self.ended = True
            if data is _End.SHUTDOWN and sink.can_write_eof() and not sink.is_closing():
                with suppress(OSError, RuntimeError):  # the other side was faster
                    sink.write_eof()
            self.on_end(data)
        elif not sink.is_closing():
            sink.write(data)

    def drop(self) -> None:
        """Discard all held bytes."""
        self.link.flows.discard(self)
        if self._timer is not None:
            self._timer.cancel()
        self._held.clear()


class _Pair:
    """One connection through the proxy: two flows, and the two sockets between which they run."""

    def __init__(self, forward: Link, backward: Link, rng: random.Random) -> None:
        self.flows = (_Flow(forward, rng), _Flow(backward, rng))
        self.open = True
        for flow in self.flows:
            flow.on_end = self._ended

    def caller(self) -> asyncio.Protocol:
        return _Side(self, *self.flows)

    def target(self) -> asyncio.Protocol:
        return _Side(self, *reversed(self.flows))

    def _ended(self, end: _End) -> None:
        if end is not _End.SHUTDOWN or all(flow.ended for flow in self.flows):
            self.close(reset=end is _End.RESET)

    def close(self, *, reset: bool) -> None:
        """Close both sockets."""
        self.open = False
        for flow in self.flows:
            flow.drop()
            transport = flow.source
            if transport is not None and not transport.is_closing():
                if reset:
                    _reset_on_close(transport.get_extra_info("socket"))
                    transport.abort()
                else:
                    transport.close()


class _Side(asyncio.Protocol):
    """One socket of a proxied connection. It reads into the outgoing flow, and writes the incoming one."""

    def __init__(self, pair: _Pair, outgoing: _Flow, incoming: _Flow) -> None:
        self._pair = pair
        self._outgoing = outgoing
        self._incoming = incoming

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        stream = cast("asyncio.Transport", transport)
        self._outgoing.source = stream
        self._incoming.sink = stream
        self._incoming.push()

    def data_received(self, data: bytes) -> None:
        self._outgoing.feed(data)

    def eof_received(self) -> bool:
        self._outgoing.feed(_End.SHUTDOWN)
        return True  # keep the other direction open

    def pause_writing(self) -> None:
        source = self._incoming.source
        if source is not None and not source.is_closing():
            source.pause_reading()

    def resume_writing(self) -> None:
        source = self._incoming.source
        if source is not None and not source.is_closing():
            source.resume_reading()

    def connection_lost(self, exc: Exception | None) -> None:
        self._incoming.drop()
        if self._pair.open:  # the other end learns of it when the link lets this through
            self._outgoing.feed(_End.RESET if exc is not None else _End.CLOSED)
            if self._outgoing.sink is None:
                self._pair.close(reset=False)


class Proxy:
    """Listens on the loopback interface, and forwards connections to one target.

    `source` returns which host made a connection, given the address of its other end. If that is None, the
    connection is reset. `links` returns the link between two hosts. Sockets to the target are made in
    `namespace`. If the target refuses a connection, a `patient` proxy tries again for a second.
    """

    def __init__(
        self,
        target: tuple[str, int],
        host: str,
        source: Callable[[tuple[str, int]], str | None],
        links: Callable[[str, str], Link],
        namespace: int | None,
        *,
        patient: bool = False,
    ) -> None:
        self._target = target
        self._host = host
        self._source = source
        self._links = links
        self._namespace = namespace
        self._retries = _RETRIES if patient else 0
        self._rng = random.Random()  # noqa: S311 - delays are no secret
        self._listener: socket.socket | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self._pairs: dict[_Pair, set[str]] = {}

    async def start(self, port: int) -> None:
        """Listen on `port`."""
        listener = socket.create_server(("127.0.0.1", port), backlog=256)
        listener.setblocking(False)
        self._listener = listener
        self._spawn(self._accept(listener))

    def _spawn(self, coroutine: Coroutine[object, object, None]) -> None:
        task = asyncio.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _accept(self, listener: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        while True:
            connection, address = await loop.sock_accept(listener)
            self._spawn(self._serve(connection, address))

    async def _serve(self, connection: socket.socket, address: tuple[str, int]) -> None:
        source = self._source(address)
        if source is None:
            _reset_on_close(connection)
            connection.close()
            return
        forward = self._links(source, self._host)
        backward = self._links(self._host, source)
        pair = _Pair(forward, backward, self._rng)
        self._pairs[pair] = {source, self._host}
        loop = asyncio.get_running_loop()
        try:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            await loop.create_connection(pair.caller, sock=connection)
            await forward.wait_open()
            await backward.wait_open()
            upstream = await self._connect(loop)
            if not pair.open:  # the caller gave up meanwhile
                upstream.close()
                return
            await loop.create_connection(pair.target, sock=upstream)
        except OSError:
            pair.close(reset=True)
        self._pairs = {pair: ends for pair, ends in self._pairs.items() if pair.open}

    async def _connect(self, loop: asyncio.AbstractEventLoop) -> socket.socket:
        for _ in range(self._retries):
            with suppress(ConnectionRefusedError):
                return await self._connect_once(loop)
            await asyncio.sleep(_RETRY_S)
        return await self._connect_once(loop)

    async def _connect_once(self, loop: asyncio.AbstractEventLoop) -> socket.socket:
        with linux.entered(self._namespace):
            upstream = socket.socket()
        try:
            upstream.setblocking(False)
            upstream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            await loop.sock_connect(upstream, self._target)
        except BaseException:
            upstream.close()
            raise
        return upstream

    def reset(self, a: str | None = None, b: str | None = None) -> int:
        """Reset the connections between two hosts, or all, and return how many there were."""
        chosen = [pair for pair, ends in self._pairs.items() if pair.open and (a is None or ends == {a, b})]
        for pair in chosen:
            pair.close(reset=True)
        return len(chosen)

    async def close(self) -> None:
        """Stop listening, and reset all open connections."""
        self.reset()
        await cancel_and_wait(tuple(self._tasks))
        if self._listener is not None:
            self._listener.close()


def _reset_on_close(connection: socket.socket) -> None:
    with suppress(OSError):  # it may be closed already
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
