"""Relays the traffic of libpq over the simulated network, because C code bypasses Python's sockets.

libpq's socket is replaced with one end of a real socket pair. Whenever that socket is polled for readiness,
bytes are copied between the other end and a simulated connection.
"""

import _socket
import posix
import select
import socket
from collections.abc import Callable
from contextlib import suppress

from ..host.environment import Environment
from ..network.sockets import SimulatedSocket

_poll = select.poll
_CHUNK = 1 << 15


class Bridge(SimulatedSocket):
    """A simulated connection to `address` that takes the place of libpq's real socket `descriptor`.

    `on_send` is called with the bridge whenever libpq has written data.
    """

    def __init__(
        self,
        here: Environment,
        descriptor: int,
        address: tuple[str, int],
        on_send: Callable[[SimulatedSocket], None],
    ) -> None:
        super().__init__(here.descriptors, here.stack)
        self._on_send = on_send
        self._end, theirs = _socket.socketpair()
        for each in (self._end, theirs):
            each.setblocking(False)
        posix.dup2(theirs.fileno(), descriptor, inheritable=False)
        theirs.close()
        self._theirs = _poll()
        self._theirs.register(descriptor)
        self._outgoing = self._incoming = b""
        self._is_lost = False
        self._aliases: list[int] = []
        self.alias(descriptor)
        self.setblocking(False)
        self.connect_ex(address)

    def alias(self, descriptor: int) -> None:
        """Let a real descriptor stand for this socket."""
        self._aliases.append(descriptor)
        self._descriptors.open[descriptor] = self

    @property
    def readable(self) -> bool:
        return self._is_ready(select.POLLIN)

    @property
    def writable(self) -> bool:
        return self._is_ready(select.POLLOUT)

    def _is_ready(self, event: int) -> bool:
        self.pump()
        return any(events & (event | select.POLLHUP | select.POLLNVAL) for _, events in self._theirs.poll(0))

    def pump(self) -> None:
        """Copy pending bytes between libpq and the simulated connection, and propagate a disconnect."""
        if self.fileno() == -1:
            return
        if self.endpoint is not None and self.endpoint.closed:  # Its process has died.
            self.close()
            return
        self._is_lost |= bool(self.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR))
        with suppress(BlockingIOError, BrokenPipeError):
            while data := self._incoming or self._receive():
                self._incoming = data
                self._incoming = data[self._end.send(data) :]
        if self._is_lost and not self._incoming:
            with suppress(OSError):
                self._end.shutdown(socket.SHUT_WR)
        try:
            while self._send():
                data = self._end.recv(_CHUNK)
                if not data:
                    raise ConnectionResetError
                self._outgoing = data
                self._on_send(self)
        except BlockingIOError:
            pass
        except ConnectionError:  # libpq has closed its end.
            self.close()

    def _receive(self) -> bytes:
        data = None
        if self.endpoint is not None:
            try:
                data = self.endpoint.receive(_CHUNK)
            except OSError:
                data = b""
        self._is_lost |= data == b""
        return data or b""

    def _send(self) -> bool:
        """Forward the bytes that libpq has written, and return whether more can be accepted."""
        if self._outgoing and self.endpoint is not None and not self._is_lost:
            self._outgoing = self._outgoing[self.endpoint.send(self._outgoing) :]
        return self._is_lost or not self._outgoing

    def abandon(self) -> None:
        super().abandon()
        self._end.close()
        for descriptor in self._aliases:
            if self._descriptors.open.get(descriptor) is self:
                del self._descriptors.open[descriptor]
