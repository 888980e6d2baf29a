"""The TCP handshake, over simulated links that may be slow, lossy or partitioned."""

import errno
from collections.abc import Callable

from ..errors import os_error
from .fabric import Fabric
from .links import NetworkLink
from .stack import Stack
from .tcp import TcpEndpoint, TcpListenQueue

SYN_RETRIES_S = (1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0)
"""The waits between attempts to connect: Linux with tcp_syn_retries = 6, 127 s in all."""


class Dialing:
    """A TCP handshake in progress, with retries. `on_done` is called with the connection or the error."""

    def __init__(
        self,
        fabric: Fabric,
        source: Stack,
        on_done: Callable[[TcpEndpoint | OSError], object],
        address: str = "",
        port: int = 0,
        *,
        path: str = "",
        local: tuple[str, int] | None = None,
    ) -> None:
        self._fabric = fabric
        self._source = source
        self._on_done = on_done
        self._address = address
        self._port = port
        self._path = path
        self._local = local
        self._loop = fabric.loop
        self._boot = source.boots
        self._waits = iter(SYN_RETRIES_S)
        self._is_done = False
        self._attempt()

    def give_up(self) -> None:
        """Stop connecting, because the program has closed the socket. Idempotent."""
        self._is_done = True

    def _end(self, outcome: TcpEndpoint | OSError) -> None:
        if not self._is_done:
            self._is_done = True
            self._on_done(outcome)

    def _attempt(self) -> None:
        """Send a SYN, and another one later if there is no answer."""
        if self._is_done or self._boot != self._source.boots or not self._source.up:
            return
        target = self._source if self._path else self._fabric.locate(self._source, self._address)
        now = self._loop.time()
        if target is not None:
            link = self._fabric.link(self._source, target)
            if not link.cut and target.up:
                self._loop.call_in_world(link.segment(now, 0), self._arrive, target)
                return
        self._retry_later(now)

    def _retry_later(self, now: float) -> None:
        wait_s = next(self._waits, None)
        if wait_s is not None:
            self._loop.call_in_world(now + wait_s, self._attempt)
        else:
            self._end(os_error(errno.ETIMEDOUT))

    def _arrive(self, target: Stack) -> None:
        """The SYN has arrived. The target accepts, refuses, or does not answer."""
        now = self._loop.time()
        back = self._fabric.link(target, self._source)
        if not target.up or back.cut or self._fabric.link(self._source, target).cut:
            self._retry_later(now)
            return
        listener = (
            target.unix.get(self._path) if self._path else target.listener_at(self._address, self._port)
        )
        if listener is None:
            self._loop.call_in_world(back.control(now), self._end, os_error(errno.ECONNREFUSED))
            return
        if len(listener.queue) >= listener.backlog:
            self._retry_later(now)
            return
        client, server = self._pair(target, listener, back)
        # The client is connected when the SYN-ACK arrives, and the server when the final ACK does.
        self._loop.call_in_world(back.control(now), self._established, client, server, listener)

    def _pair(
        self, target: Stack, listener: TcpListenQueue, back: NetworkLink
    ) -> tuple[TcpEndpoint, TcpEndpoint]:
        there: tuple[str, int] | str
        here: tuple[str, int] | str
        if self._path:
            here = ""
            there = self._path
        else:
            here = self._local or (self._source.local_address(self._address), self._source.free_port())
            there = (target.local_address(self._address), listener.port)
        client = TcpEndpoint(self._source, self._fabric.link(self._source, target), here, there)
        server = TcpEndpoint(target, back, there, here)
        client.peer = server
        server.peer = client
        return client, server

    def _established(self, client: TcpEndpoint, server: TcpEndpoint, listener: TcpListenQueue) -> None:
        if self._is_done or client.closed:  # Nobody waits any more.
            client.reset()
            server.vanish()
            return
        self._end(client)
        arrival = client.out.segment(self._loop.time(), 0)
        client.expect(arrival)
        self._loop.call_in_world(arrival, self._accepted, server, listener)

    def _accepted(self, server: TcpEndpoint, listener: TcpListenQueue) -> None:
        if listener.closed or server.closed:
            server.reset()
        else:
            listener.offer(server)
