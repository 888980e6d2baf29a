"""The replacement for `socket.socket` inside a simulation.

A blocking socket suspends its simulated thread while it waits. Blocking on the event loop is refused, since
that would stop every host.
"""

import errno
import os
import socket
from collections.abc import Callable, Iterable, Sequence
from contextvars import Context, copy_context
from typing import TYPE_CHECKING, Any

from ..errors import os_error, refuse
from ..loop.scope import ProcessScope
from ..loop.threads import SimulatedThread, running_thread, wait_until
from .dial import Dialing
from .fabric import Fabric
from .stack import ANY, Stack, TcpAddress
from .tcp import TcpEndpoint, TcpListenQueue
from .udp import Port

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer, WriteableBuffer


_FIRST_FD = 1 << 20
"""Above any descriptor that the operating system gives out, so that the two are never confused."""
_MAKEFILE: Callable[..., object] = socket.socket.makefile


class Descriptors:
    """The open sockets of one simulation, by file descriptor."""

    def __init__(self, fabric: Fabric) -> None:
        self.fabric = fabric
        self.open: dict[int, SimulatedSocket] = {}


class SimulatedSocket:
    """A TCP, UDP or Unix stream socket of the host that made it."""

    def __init__(
        self,
        descriptors: Descriptors,
        stack: Stack,
        family: int = socket.AF_INET,
        kind: int = socket.SOCK_STREAM,
        proto: int = 0,
    ) -> None:
        base = int(kind) & ~(getattr(socket, "SOCK_NONBLOCK", 0) | getattr(socket, "SOCK_CLOEXEC", 0))
        known = (socket.SOCK_STREAM, socket.SOCK_DGRAM)
        if family not in {socket.AF_INET, socket.AF_UNIX} or base not in known:
            if family == socket.AF_INET6:
                raise os_error(errno.EAFNOSUPPORT)
            raise refuse(f"a socket of family {family!r} and type {kind!r}", "use TCP, UDP or Unix streams")
        if family == socket.AF_UNIX and base == socket.SOCK_DGRAM:
            raise refuse("a Unix datagram socket", "use a Unix stream")
        self.family: socket.AddressFamily = socket.AddressFamily(family)
        self.type: socket.SocketKind = socket.SocketKind(base)
        self.proto = proto
        self._descriptors = descriptors
        self._fabric = descriptors.fabric
        self.stack = stack
        self.endpoint: TcpEndpoint | None = None
        self.listener: TcpListenQueue | None = None
        self.port: Port | None = None
        self._address: TcpAddress | None = None
        self._path: str | None = None
        """The address of a Unix socket."""
        self._timeout: float | None = socket.getdefaulttimeout()
        self._options: dict[tuple[int, int], Any] = {}
        self._dialing: Dialing | None = None
        self._error = 0
        """The errno of a failed `connect`, kept until `getsockopt(SO_ERROR)` reads it."""
        self._watchers: dict[str, Watcher] = {}
        """The callbacks for the events "readable" and "writable"."""
        self._files = 0
        """How many file objects from `makefile` are keeping this socket open."""
        self._is_closed = False
        self.scope: ProcessScope = stack.loop.scope
        self._fd = _FIRST_FD + stack.loop.next_order()
        descriptors.open[self._fd] = self

    def __repr__(self) -> str:
        return (
            f"<SimulatedSocket fd={self._fd} {self.stack.name} local={self._local()} peer={self._remote()}>"
        )

    def __enter__(self) -> SimulatedSocket:
        return self

    def __exit__(self, *_exc: object) -> None:
        self.close()

    # Addresses and options.

    def _local(self) -> tuple[str, int] | str:
        for each in (self.endpoint, self.listener, self.port):
            if each is not None:
                return each.local
        if self.family == socket.AF_UNIX:
            return self._path or ""
        if self._address is None:
            return (ANY, 0)
        return (self._address.host, self._address.port)

    def _remote(self) -> tuple[str, int] | str | None:
        if self.endpoint is not None:
            return self.endpoint.remote
        return self.port.remote if self.port is not None else None

    def fileno(self) -> int:
        return self._fd

    def getsockname(self) -> tuple[str, int] | str:
        return self._local()

    def getpeername(self) -> tuple[str, int] | str:
        remote = self._remote()
        if remote is None:
            raise os_error(errno.ENOTCONN)
        return remote

    def setsockopt(self, level: int, option: int, value: Any, *_length: int) -> None:
        if (level, option) == (socket.SOL_SOCKET, socket.SO_BROADCAST) and value:
            raise refuse("broadcast", "send to each host by name")
        self._options[level, option] = value

    def getsockopt(self, level: int, option: int, *_length: int) -> Any:
        if (level, option) == (socket.SOL_SOCKET, socket.SO_TYPE):
            return int(self.type)
        if (level, option) == (socket.SOL_SOCKET, socket.SO_ERROR):
            error = self._error
            self._error = 0
            return error
        return self._options.get((level, option), 0)

    def setblocking(self, flag: bool) -> None:
        self._timeout = None if flag else 0.0

    def getblocking(self) -> bool:
        return self._timeout != 0.0

    def settimeout(self, timeout: float | None) -> None:
        self._timeout = timeout

    def gettimeout(self) -> float | None:
        return self._timeout

    def set_inheritable(self, inheritable: bool) -> None:
        """Nothing is inherited: there are no child processes."""

    def get_inheritable(self) -> bool:
        return False

    # Opening and closing.

    def bind(self, address: Any) -> None:
        if self.family == socket.AF_UNIX:
            self._path = str(address)
            return
        host = address[0]
        port = address[1]
        host = self._fabric.resolve(self.stack, host)[0] if host else ANY
        if not self.stack.owns(host):
            raise os_error(errno.EADDRNOTAVAIL)
        if self.type == socket.SOCK_DGRAM:
            shared = self.has(socket.SO_REUSEPORT) or self.has(socket.SO_REUSEADDR)
            self.port = self.stack.bind_udp(host, port, shared=shared)
            return
        wanted = TcpAddress(host, port or self.stack.free_port(), self.has)
        self.stack.bind_tcp(wanted, listening=False)
        self._address = wanted

    def has(self, option: int) -> bool:
        """Whether an option of the level SOL_SOCKET is set."""
        return bool(self._options.get((socket.SOL_SOCKET, option)))

    def listen(self, backlog: int = 128) -> None:
        if self.listener is not None:
            return
        if self._path is not None:
            self.listener = TcpListenQueue(self.stack, "", 0, backlog, self._path)
        else:
            address = self._address = self._address or TcpAddress(ANY, self.stack.free_port(), self.has)
            self.stack.bind_tcp(address, listening=True)
            self.listener = TcpListenQueue(self.stack, address.host, address.port, backlog)
        self.listener.on_readable = self.wake

    def connected(self, outcome: TcpEndpoint | OSError) -> None:
        """Complete a `connect` or `accept` with the new connection, or with the error."""
        if isinstance(outcome, OSError):
            self._error = outcome.errno or 0
        else:
            self.endpoint = outcome
            outcome.on_readable = outcome.on_writable = self.wake
        self.wake()

    def encrypted(self) -> None:
        """Mark the connection as TLS, so that the trace hashes only the size of later writes."""
        if self.endpoint is not None:
            self.endpoint.opaque = True

    def datagrams(self) -> Port:
        """Return this socket's UDP port, binding a free port first if necessary."""
        if self.port is None:
            self.port = self.stack.bind_udp(ANY, 0)
        self.port.on_readable = self.wake
        return self.port

    def makefile(self, *args: object, **options: object) -> object:
        self._files += 1
        return _MAKEFILE(_ForFile(self), *args, **options)

    def file_closed(self) -> None:
        """Record that a file object from `makefile` was closed, and finish a deferred `close`."""
        self._files -= 1
        if self._is_closed:
            self.close()

    def close(self) -> None:
        self._is_closed = True
        if not self._files:
            self.abandon()

    def abandon(self) -> None:
        """Close the socket even if file objects still use it, as the kernel does when a process ends."""
        for each in (self.endpoint, self.listener, self.port):
            if each is not None:
                each.close()
        if self._dialing is not None:
            self._dialing.give_up()
        self.detach()

    def detach(self) -> int:
        """Release the file descriptor and return it, without closing the underlying connection."""
        fd = self._fd
        self._fd = -1
        self._descriptors.open.pop(fd, None)
        if self._address is not None:
            self.stack.bound.pop(self._address, None)
        self._watchers.clear()
        return fd

    def shutdown(self, how: int) -> None:
        if self.endpoint is None:
            raise os_error(errno.ENOTCONN)
        if how in {socket.SHUT_WR, socket.SHUT_RDWR}:
            self.endpoint.shutdown()

    # Connecting, sending and receiving.

    def _wait(self, what: str) -> None:
        """Block until the socket is "readable" or "writable". Raises `BlockingIOError` or `TimeoutError`."""
        if self._timeout == 0.0:
            raise os_error(errno.EAGAIN)
        if not wait_for_sockets([(self, what)], self._timeout):
            raise TimeoutError("timed out")

    def _connected_endpoint(self) -> TcpEndpoint:
        if self._fd == -1:
            raise os_error(errno.EBADF)
        if self.endpoint is None:
            raise os_error(errno.ENOTCONN)
        return self.endpoint

    def connect(self, address: Any) -> None:
        """Connect to `address`. A non-blocking socket becomes writable once it has connected or failed."""
        if self.type == socket.SOCK_DGRAM:
            host = self._fabric.resolve(self.stack, address[0])[0]
            self.datagrams().remote = (host, address[1])
            return
        if self._timeout != 0.0 and running_thread() is None:
            hint = "await loop.sock_connect(sock, address), or asyncio.open_connection"
            raise refuse("socket.connect that blocks", hint)
        if self.family == socket.AF_UNIX:
            self._dialing = Dialing(self._fabric, self.stack, self.connected, path=os.fspath(address))
        else:
            host = self._fabric.resolve(self.stack, address[0])[0]
            if host.startswith("127.") and not any(
                self.stack.listeners.get((each, address[1])) for each in (host, ANY)
            ):
                self._fabric.on_unknown(f"localhost:{address[1]}")
            local = None if self._address is None else (self._address.host, self._address.port)
            self._dialing = Dialing(self._fabric, self.stack, self.connected, host, address[1], local=local)
        if self._timeout == 0.0:
            raise os_error(errno.EINPROGRESS)
        self._wait("writable")
        error = self.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        if error:
            raise os_error(error)

    def connect_ex(self, address: Any) -> int:
        try:
            self.connect(address)
        except OSError as error:
            return error.errno or 0
        return 0

    def accept(self) -> tuple[SimulatedSocket, tuple[str, int] | str]:
        if self.listener is None:
            raise os_error(errno.EINVAL)
        while not self.listener.queue:
            self._wait("readable")
        sock = SimulatedSocket(self._descriptors, self.stack, self.family)
        sock.connected(self.listener.queue.popleft())
        return sock, sock.getpeername()

    def recv(self, size: int, flags: int = 0) -> bytes:
        if self.type == socket.SOCK_DGRAM:
            return self.recvfrom(size, flags)[0]
        while (data := self._connected_endpoint().receive(size, peek=bool(flags & socket.MSG_PEEK))) is None:
            self._wait("readable")
        return data

    def recv_into(self, buffer: WriteableBuffer, size: int = 0, flags: int = 0) -> int:
        view = memoryview(buffer).cast("B")
        data = self.recv(size or len(view), flags)
        view[: len(data)] = data
        return len(data)

    def recvfrom(self, size: int, flags: int = 0) -> tuple[bytes, tuple[str, int]]:
        while (found := self.datagrams().receive(peek=bool(flags & socket.MSG_PEEK))) is None:
            self._wait("readable")
        data, source = found
        return data[:size], source

    def send(self, data: bytes | bytearray | memoryview, *_flags: int) -> int:
        if self.type == socket.SOCK_DGRAM:
            self._fabric.send_datagram(self.stack, self.datagrams(), bytes(data), None)
            return len(data)
        data = bytes(data)
        while not (sent := self._connected_endpoint().send(data)) and data:
            self._wait("writable")
        return sent

    def sendmsg(self, buffers: Iterable[ReadableBuffer], *_rest: object) -> int:
        return self.send(b"".join(buffers))

    def sendall(self, data: ReadableBuffer, *_flags: int) -> None:
        unsent = memoryview(bytes(data))
        while True:
            sent = self.send(unsent)
            unsent = unsent[sent:]
            if not unsent:
                return

    def sendto(self, data: bytes | bytearray | memoryview, *rest: Any) -> int:
        host = self._fabric.resolve(self.stack, rest[-1][0])[0]
        self._fabric.send_datagram(self.stack, self.datagrams(), bytes(data), (host, rest[-1][1]))
        return len(data)

    # Readiness, for the loop.

    @property
    def readable(self) -> bool:
        if self.listener is not None:
            return bool(self.listener.queue)
        source = self.endpoint or self.port
        return bool(self._error) or (source is not None and source.readable)

    @property
    def writable(self) -> bool:
        if self.type == socket.SOCK_DGRAM:
            return True
        return bool(self._error) or (self.endpoint is not None and self.endpoint.writable)

    def watch(self, what: str, watcher: Watcher) -> Watcher:
        """Call `watcher` in each iteration of the loop while the socket is "readable" or "writable"."""
        self.unwatch(what)
        if self.type == socket.SOCK_DGRAM:
            self.datagrams()
        self._watchers[what] = watcher
        self.wake()
        return watcher

    def unwatch(self, what: str) -> bool:
        """Remove the "readable" or "writable" callback, and return whether there was one."""
        watcher = self._watchers.pop(what, None)
        if watcher is not None:
            watcher.cancel()
        return watcher is not None

    def wake(self) -> None:
        """Schedule the callbacks for which the socket is ready."""
        for what, watcher in self._watchers.items():
            if not watcher.scheduled and getattr(self, what):
                watcher.scheduled = True
                self.stack.loop.call_soon(self._fire, what, watcher, context=watcher.context)

    def _fire(self, what: str, watcher: Watcher) -> None:
        watcher.scheduled = False
        if not watcher.cancelled() and getattr(self, what):
            watcher.callback(*watcher.args)
            self.wake()


class _ForFile:
    """Adapts a `SimulatedSocket` to the private interface that `socket.makefile` expects."""

    def __init__(self, sock: SimulatedSocket) -> None:
        self._io_refs = 0
        self._decref_socketios = sock.file_closed
        self.recv_into = sock.recv_into
        self.send = sock.send
        self.fileno = sock.fileno
        self.settimeout = sock.settimeout


class Wakeup:
    """Interrupts the current `wait_for_sockets`, or the next one if no thread is waiting."""

    def __init__(self) -> None:
        self.has_rung: bool = False
        self.waiters: list[SimulatedThread] = []

    def ring(self) -> None:
        self.has_rung = True
        for thread in self.waiters:
            thread.wake()


def wait_for_sockets(
    wanted: Sequence[tuple[SimulatedSocket, str]], timeout_s: float | None, wakeup: Wakeup | None = None
) -> bool:
    """Block until a socket is "readable" or "writable", as `wanted` says. Return False on timeout."""
    wakeup = wakeup or Wakeup()
    is_ready = any(getattr(sock, what) for sock, what in wanted)
    if is_ready or (timeout_s is not None and timeout_s <= 0):
        return is_ready
    for sock, what in wanted:
        sock.watch(what, Watcher(wakeup.ring, (), None))
    try:
        return wait_until(lambda: wakeup.has_rung, wakeup.waiters, timeout_s, "waiting on a blocking socket")
    finally:
        wakeup.has_rung = False
        for sock, what in wanted:
            sock.unwatch(what)


class Watcher:
    """A callback that a socket calls while it is ready. asyncio takes it for a `Handle`."""

    __slots__ = ("_cancelled", "args", "callback", "context", "scheduled")

    def __init__(
        self, callback: Callable[..., object], args: tuple[object, ...], context: Context | None
    ) -> None:
        self.callback: Callable[..., object] = callback
        self.args: tuple[object, ...] = args
        self.context: Context = copy_context() if context is None else context
        self.scheduled: bool = False
        self._cancelled = False

    def cancel(self) -> None:
        self._cancelled = True

    def cancelled(self) -> bool:
        return self._cancelled
