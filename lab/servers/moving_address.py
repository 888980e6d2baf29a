"""`MovingAddress`: one address for a server that changes, like the name of a managed database."""

import ctypes
import socket
import struct
import threading
from contextlib import suppress
from typing import Self

from .network import Address

_SO_ATTACH_FILTER = 26
_SO_DETACH_FILTER = 27
_BPF_RETURN = 0x06
_CHUNK_BYTES = 65_536


class MovingAddress:
    """A proxy on loopback that can go silent without closing anything. It needs Linux, but no privileges.

    There are two kinds of silence. Normally, the kernel discards the client's packets, as if the server's
    machine had lost its power. TCP keepalives detect that. If the address `acknowledges`, the packets arrive
    and are swallowed, as by a frozen server or a stuck load balancer. Only a timeout detects that.
    """

    def __init__(self, target: Address | None, *, acknowledges: bool = False) -> None:
        self.target: Address | None = target
        """Where new connections lead. With None, they are closed at once."""
        self._acknowledges = acknowledges
        self._listener = socket.create_server(("127.0.0.1", 0), backlog=256)
        self.address: Address = Address(*self._listener.getsockname())
        self._has_vanished = False
        self._lock = threading.Lock()
        self._links: set[_Link] = set()
        self._accepting = threading.Thread(target=self._accept, name="a moving address", daemon=True)

    def __enter__(self) -> Self:
        self._accepting.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._accepting.join()
        self._listener.close()
        self.disconnect()

    def vanish(self) -> None:
        """Go silent: for good on the open connections, and until `move` for new ones."""
        with self._lock:
            self._has_vanished = True
            if not self._acknowledges:
                _discard_packets(self._listener)
            for link in self._links:
                link.silence(acknowledges=self._acknowledges)

    def move(self, target: Address) -> None:
        """Lead new connections to `target`, and leave the open ones silent for good."""
        self.vanish()
        with self._lock:
            self.target = target
            self._has_vanished = False
            if not self._acknowledges:
                self._listener.setsockopt(socket.SOL_SOCKET, _SO_DETACH_FILTER, 0)

    def disconnect(self) -> None:
        """Close the open connections, as a server does when it shuts down."""
        with self._lock:
            links, self._links = self._links, set()
        for link in links:
            link.close()

    def _accept(self) -> None:
        with suppress(OSError):  # The listener was shut down.
            while True:
                link = _Link(self._listener.accept()[0])
                with self._lock:
                    self._links = {each for each in self._links if not each.is_closed} | {link}
                    if self._has_vanished:
                        link.silence(acknowledges=self._acknowledges)
                    threading.Thread(target=link.run, args=[self.target], daemon=True).start()


class _Link:
    """One connection through the proxy."""

    def __init__(self, client: socket.socket) -> None:
        self.is_closed = False
        self._is_silent = False
        self._client = client
        self._server = socket.socket()
        for end in (self._client, self._server):
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def run(self, target: Address | None) -> None:
        """Forward in both directions, until one end closes. A silent link stays open."""
        with suppress(OSError):
            if target is not None and not self._is_silent:
                self._server.connect(target)
                threading.Thread(target=self._forward, args=[self._server, self._client], daemon=True).start()
                self._forward(self._client, self._server)
        self._close_unless_silent()

    def silence(self, *, acknowledges: bool) -> None:
        """Send the client nothing more. The server sees the connection end, and releases its locks."""
        self._is_silent = True
        with suppress(OSError):
            if not acknowledges:
                _discard_packets(self._client)
            self._server.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self.is_closed = True
        for end in (self._client, self._server):
            with suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)
            end.close()

    def _forward(self, source: socket.socket, sink: socket.socket) -> None:
        with suppress(OSError):
            while data := source.recv(_CHUNK_BYTES):
                if not self._is_silent:
                    sink.sendall(data)
        self._close_unless_silent()

    def _close_unless_silent(self) -> None:
        if not self._is_silent:
            self.close()


def _discard_packets(end: socket.socket) -> None:
    """Attach a packet filter that accepts 0 bytes of each packet; see socket(7)."""
    instruction = ctypes.create_string_buffer(struct.pack("HBBI", _BPF_RETURN, 0, 0, 0))
    end.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, struct.pack("HP", 1, ctypes.addressof(instruction)))
