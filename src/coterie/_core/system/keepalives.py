"""Makes the kernel end a TCP connection whose other machine has vanished, as a server does in a failover.

By default, Linux waits 15 minutes for an acknowledgement, and more than two hours for an answer. The other
*kernel* answers keepalive probes, so neither a slow statement nor a busy process counts as silence.
"""

import socket
from collections.abc import Generator, Mapping
from contextlib import contextmanager, suppress
from functools import cache
from typing import NamedTuple

LIBPQ_OPTIONS = ("keepalives_idle", "keepalives_interval", "keepalives_count", "tcp_user_timeout")
"""libpq's option for each field of `Keepalives`."""


class Keepalives(NamedTuple):
    """When the kernel probes a quiet connection, and when it gives up. The defaults allow 10 s of silence."""

    idle_s: int = 2
    interval_s: int = 2
    probes: int = 4
    user_timeout_ms: int = 0
    """How long data may stay unacknowledged. With 0, as long as the probes may take."""

    @classmethod
    def from_libpq(cls, options: Mapping[str, object]) -> Keepalives | None:
        """Return the defaults, overridden by libpq's options. None if these turn keepalives off."""
        if str(options.get("keepalives")) == "0":
            return None
        values = []
        for name, default in zip(LIBPQ_OPTIONS, cls(), strict=True):
            given = str(options.get(name))
            values.append(int(given) if given.isdecimal() and int(given) else default)
        return cls(*values)

    def with_user_timeout(self) -> Keepalives:
        """Return a copy whose `user_timeout_ms` is not 0."""
        probing_s = self.idle_s + self.probes * self.interval_s
        return self._replace(user_timeout_ms=self.user_timeout_ms or 1000 * probing_s)


_DEFAULTS = Keepalives()
_OPTIONS = ("TCP_KEEPIDLE", "TCP_KEEPINTVL", "TCP_KEEPCNT", "TCP_USER_TIMEOUT")
"""The socket option for each field of `Keepalives`."""


def limit_silence(descriptor: int, wanted: Keepalives = _DEFAULTS, *, enable: bool = True) -> None:
    """Apply `wanted` to a socket, but keep each value that the socket's owner has set.

    Without `enable`, a socket whose keepalives are off stays as it is. So does one that is closed or does not
    use TCP, and every socket on a system that lacks Linux's options.
    """
    if not all(hasattr(socket, name) for name in _OPTIONS):
        return
    with suppress(OSError), _borrowed(descriptor) as connection:
        if not (enable or connection.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)):
            return
        values = zip(_read(connection), _system_defaults(), wanted, strict=True)
        chosen = Keepalives(*(ours if own == default else own for own, default, ours in values))
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in zip(_OPTIONS, chosen.with_user_timeout(), strict=True):
            connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


@contextmanager
def _borrowed(descriptor: int) -> Generator[socket.SocketType]:
    """Wrap a descriptor without owning it, and without changing whether it blocks."""
    # With this flag, Python ignores `socket.setdefaulttimeout`, for which it would make the socket
    # non-blocking. `SocketType` is the class that neither gevent nor the simulator replaces.
    connection = socket.SocketType(socket.AF_INET, socket.SOCK_STREAM | socket.SOCK_NONBLOCK, 0, descriptor)
    try:
        yield connection
    finally:
        connection.detach()


def _read(connection: socket.SocketType) -> Keepalives:
    return Keepalives(
        *(connection.getsockopt(socket.IPPROTO_TCP, getattr(socket, name)) for name in _OPTIONS)
    )


@cache
def _system_defaults() -> Keepalives:
    unused = socket.SocketType()
    try:
        return _read(unused)
    finally:
        unused.close()
