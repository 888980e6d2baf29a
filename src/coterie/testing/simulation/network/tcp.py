"""TCP: connections, listeners, and how they end.

A `TcpEndpoint` is one end of a connection, with TCP's guarantees (RFC 9293): bytes arrive in order, each
once; a window bounds the bytes in flight; there are half-close and reset. Losses and partitions delay
bytes until the sender gives up. The peer of a dead process sees the end of the stream, or a reset; the
peer of a machine without power sees nothing.

Events of the network run in the scope of the world. `on_readable` and `on_writable` tell the socket.
"""

import errno
from collections import deque
from collections.abc import Callable

from ..errors import os_error
from ..loop.loop import VirtualLoop
from .links import RTO_MAX_S, RTO_S, NetworkLink

ANY = "0.0.0.0"  # noqa: S104 - what a program binds to for all addresses

WINDOW = 256 * 1024
"""How many bytes may be sent and not yet read by the receiving program."""

GIVE_UP_S = 924.0
"""How long a sender retransmits before the connection fails: Linux with tcp_retries2 = 15."""

_FIN = b""


class TcpStack:
    """The connections and listeners of one host."""

    def __init__(self, loop: VirtualLoop, name: str) -> None:
        self.loop = loop
        self.name = name
        self.up: bool = True
        """Whether the machine has power."""
        self.endpoints: dict[TcpEndpoint, None] = {}
        self.listeners: dict[tuple[str, int], list[TcpListenQueue]] = {}
        """The listening sockets, by address. Several can share an address (SO_REUSEPORT)."""
        self.unix: dict[str, TcpListenQueue] = {}
        self._turn = 0

    def listener_at(self, address: str, port: int) -> TcpListenQueue | None:
        """Return the listener for `address`: one bound to it, or to all addresses.

        Several that share it take turns.
        """
        found = self.listeners.get((address, port)) or self.listeners.get((ANY, port))
        self._turn += 1
        return found[self._turn % len(found)] if found else None


class TcpEndpoint:
    """One end of a connection. `send` and `receive` never wait; the `on_*` hooks say when to try again."""

    __slots__ = (
        "_acked",
        "_blocked",
        "_delayed_ack",
        "_fin_sent",
        "_incoming",
        "_last_arrival_s",
        "_rto_s",
        "_sent",
        "_stuck_since_s",
        "_unread",
        "closed",
        "error",
        "finished",
        "local",
        "on_readable",
        "on_writable",
        "opaque",
        "out",
        "peer",
        "remote",
        "stack",
    )

    peer: TcpEndpoint

    def __init__(
        self, stack: TcpStack, out: NetworkLink, local: tuple[str, int] | str, remote: tuple[str, int] | str
    ) -> None:
        self.stack: TcpStack = stack
        self.out: NetworkLink = out
        self.local: tuple[str, int] | str = local
        self.remote: tuple[str, int] | str = remote
        self.closed: bool = False
        """Whether this end of the connection has been closed."""
        self.finished: bool = False
        """Whether the peer has ended its side of the stream."""
        self.error: OSError | None = None
        self.opaque: bool = False
        """Whether the connection uses TLS. Its bytes then differ in every run, so only sizes are traced."""
        self.on_readable: Callable[[], object] | None = None
        self.on_writable: Callable[[], object] | None = None
        self._incoming: deque[tuple[float, bytes]] = deque()
        self._unread: deque[bytes] = deque()
        self._sent = 0
        self._acked = 0
        self._delayed_ack = 0
        self._blocked = False
        self._fin_sent = False
        self._last_arrival_s = 0.0
        self._rto_s = RTO_S
        self._stuck_since_s: float | None = None
        stack.endpoints[self] = None

    def __repr__(self) -> str:
        return f"Endpoint({self.stack.name} {self.local} to {self.remote})"

    # The program's side.

    @property
    def readable(self) -> bool:
        """Whether `receive` would return data, report the end of the stream, or raise."""
        return bool(self._unread) or self.finished or self.error is not None

    @property
    def writable(self) -> bool:
        """Whether `send` would accept something, or raise."""
        return self.error is not None or self._fin_sent or self._sent - self._acked < WINDOW

    def send(self, data: bytes | memoryview) -> int:
        """Send as much of `data` as the window takes and return how much that was.

        After a partial send, `on_writable` is called when there is room again. Raises the error that
        the connection failed with, or `BrokenPipeError` after `shutdown`.
        """
        if self.error is not None:
            raise self.error
        if self._fin_sent or self.closed:
            raise os_error(errno.EPIPE)
        room = WINDOW - (self._sent - self._acked)
        size = len(data)
        if size > room:
            self._blocked = True
            data = data[:room]
            size = room
        if size:
            self._sent += size
            data = bytes(data)
            cut = self.out.split(size)
            if cut:
                self._transmit(data[:cut])
                data = data[cut:]
            self._transmit(data)
        return size

    def receive(self, limit: int, *, peek: bool = False) -> bytes | None:
        """Return up to `limit` bytes, b"" at the end of the stream, or None if nothing has arrived.

        With `peek`, they stay unread. Raises the error that the connection failed with.
        """
        unread = self._unread
        if unread and peek:
            return b"".join(unread)[:limit]
        if unread:
            data = unread.popleft()
            if unread and len(data) < limit:
                parts = [data]
                size = len(data)
                while unread and size < limit:
                    parts.append(unread.popleft())
                    size += len(parts[-1])
                data = b"".join(parts)
            if len(data) > limit:
                unread.appendleft(data[limit:])
                data = data[:limit]
            self._acknowledge(len(data))
            return data
        if self.error is not None:
            raise self.error
        return b"" if self.finished else None

    def expect(self, arrival_s: float) -> None:
        """Delay all data that is sent from now on until `arrival_s` at the earliest."""
        self._last_arrival_s = max(self._last_arrival_s, arrival_s)

    def shutdown(self) -> None:
        """End this direction of the stream, after all that was sent."""
        if not self._fin_sent and self.error is None and not self.closed:
            self._fin_sent = True
            self._transmit(_FIN)

    def close(self) -> None:
        """Close as a kernel does: with the end of the stream, or with a reset if something is unread."""
        if self.closed:
            return
        if self._unread:
            self.reset()
            return
        self.shutdown()
        self.vanish()

    def reset(self) -> None:
        """Close with a reset, which the peer sees as ECONNRESET."""
        if self.closed:
            return
        if self.error is None:
            self._send_reset()
        self.vanish()

    def vanish(self) -> None:
        """Close without telling the peer."""
        self.closed = True
        self.on_readable = self.on_writable = None
        self._unread.clear()
        self.stack.endpoints.pop(self, None)

    # The network's side.

    def fail(self, error: OSError) -> None:
        """Break the connection with `error`, at this end."""
        if self.error is not None or self.closed:
            return
        self.error = error
        self._incoming.clear()
        self.stack.endpoints.pop(self, None)
        if self.on_readable is not None:
            self.on_readable()
        if self.on_writable is not None:
            self.on_writable()

    def reset_both_ends(self) -> None:
        """Reset both ends at once, as a middlebox may."""
        for end in (self, self.peer):
            end.fail(os_error(errno.ECONNRESET))

    def _transmit(self, payload: bytes) -> None:
        loop = self.stack.loop
        now = loop.time()
        trace = loop.trace
        if self.opaque:
            trace.mix(len(payload))
        else:
            trace.mix_bytes(payload)
        arrival = max(self.out.segment(now, len(payload)), self._last_arrival_s)
        self._last_arrival_s = arrival
        if trace.recording:
            self._trace("packet", arrive_s=arrival, size=len(payload))
        incoming = self.peer._incoming
        incoming.append((arrival, payload))
        if len(incoming) == 1:
            loop.call_in_world(arrival, self.peer._receive_segments)

    def _receive_segments(self) -> None:
        """Move the segments that have arrived into the receive buffer, and notify the socket."""
        loop = self.stack.loop
        now = loop.time()
        incoming = self._incoming
        while incoming:
            arrival, payload = incoming[0]
            if arrival > now:
                loop.call_in_world(arrival, self._receive_segments)
                break
            if self.peer.out.cut or not self.stack.up:
                self._retry(now)
                break
            self._rto_s = RTO_S
            self._stuck_since_s = None
            incoming.popleft()
            if self.closed or self.error is not None:
                if payload:
                    incoming.clear()
                    self._send_reset()
                continue
            if payload:
                self._unread.append(payload)
            else:
                self.finished = True
        if self.readable and self.on_readable is not None:
            self.on_readable()

    def _retry(self, now: float) -> None:
        """Schedule the retransmission of a blocked segment, or time the sender out after `GIVE_UP_S`."""
        if self._stuck_since_s is None:
            self._stuck_since_s = now
            self.peer._trace("lost", waiting=len(self._incoming))
        elif now - self._stuck_since_s > GIVE_UP_S:
            self._incoming.clear()
            self.peer.fail(os_error(errno.ETIMEDOUT))
            return
        self.stack.loop.call_in_world(now + self._rto_s, self._receive_segments)
        self._rto_s = min(2 * self._rto_s, RTO_MAX_S)

    def _acknowledge(self, size: int) -> None:
        """Reopen `size` bytes of the peer's send window. A partition delays the acknowledgement."""
        loop = self.stack.loop
        if self.out.cut:
            if not self._delayed_ack:
                loop.call_in_world(loop.time() + RTO_S, self._send_delayed_ack)
            self._delayed_ack += size
            return
        peer = self.peer
        peer._acked += size
        if peer._blocked:
            peer._blocked = False
            loop.call_in_world(self.out.control(loop.time()), peer._notify_writable)

    def _send_delayed_ack(self) -> None:
        owed = self._delayed_ack
        self._delayed_ack = 0
        self._acknowledge(owed)

    def _notify_writable(self) -> None:
        if self.on_writable is not None:
            self.on_writable()

    def _send_reset(self) -> None:
        if self.out.cut or not self.stack.up:
            return
        loop = self.stack.loop
        arrival = max(self.out.control(loop.time()), self._last_arrival_s)
        self._trace("reset", arrive_s=arrival)
        loop.call_in_world(arrival, self.peer.fail, os_error(errno.ECONNRESET))

    def _trace(self, kind: str, **detail: object) -> None:
        loop = self.stack.loop
        if loop.trace.recording:
            link = {"to": self.peer.stack.name, "local": self.local, "remote": self.remote}
            loop.trace.note(loop.time(), self.stack.name, kind, protocol="tcp", **link, **detail)


class TcpListenQueue:
    """Accepts connections, which wait in `queue` for the program."""

    def __init__(self, stack: TcpStack, address: str, port: int, backlog: int, path: str = "") -> None:
        self.stack = stack
        self.address = address
        self.port = port
        self.path = path
        self.backlog: int = max(1, backlog)
        self.queue: deque[TcpEndpoint] = deque()
        self.closed: bool = False
        self.on_readable: Callable[[], object] | None = None
        if not path:
            stack.listeners.setdefault((address, port), []).append(self)
        elif stack.unix.setdefault(path, self) is not self:
            raise os_error(errno.EADDRINUSE)

    @property
    def local(self) -> tuple[str, int] | str:
        return self.path or (self.address, self.port)

    def offer(self, endpoint: TcpEndpoint) -> None:
        """Queue a new connection."""
        self.queue.append(endpoint)
        if self.on_readable is not None:
            self.on_readable()

    def close(self) -> None:
        """Accept no more connections, and reset those that wait."""
        if self.closed:
            return
        self.closed = True
        self.on_readable = None
        if self.path:
            self.stack.unix.pop(self.path, None)
        else:
            sharing = self.stack.listeners[self.address, self.port]
            sharing.remove(self)
            if not sharing:
                del self.stack.listeners[self.address, self.port]
        while self.queue:
            self.queue.popleft().reset()
