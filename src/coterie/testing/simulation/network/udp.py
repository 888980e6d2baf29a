"""The ports of UDP, where datagrams wait for a program. `Fabric` carries them there."""

import errno
from collections import deque
from collections.abc import Callable

from ..errors import os_error

MAX_DATAGRAM = 65_507
"""The largest payload that UDP over IPv4 carries."""

RECEIVE_BUFFER = 212_992
"""How many bytes wait for a program before datagrams are dropped: Linux's net.core.rmem_default."""

_OVERHEAD = 300
"""The buffer space that a queued datagram uses besides its payload, about as in Linux."""


class Port:
    """A bound datagram socket. `on_readable` is called when something arrives."""

    def __init__(
        self, ports: dict[tuple[str, int], list[Port]], local: tuple[str, int], *, shared: bool
    ) -> None:
        self._ports = ports
        """All UDP ports of its host, by address."""
        self.shared: bool = shared
        """Whether other sockets may have the same address."""
        self.local: tuple[str, int] = local
        self.remote: tuple[str, int] | None = None
        """The peer of a connected socket, which accepts datagrams from it only."""
        self.closed: bool = False
        self.error: OSError | None = None
        """The pending error from an earlier datagram to a closed port. The next `receive` raises it."""
        self.on_readable: Callable[[], object] | None = None
        self._waiting: deque[tuple[bytes, tuple[str, int]]] = deque()
        self._waiting_size = 0
        ports.setdefault(local, []).append(self)

    @property
    def readable(self) -> bool:
        return bool(self._waiting) or self.error is not None

    def receive(self, *, peek: bool = False) -> tuple[bytes, tuple[str, int]] | None:
        """Return the next datagram and its sender, or None. Raises the error that an earlier one caused."""
        if self.error is not None:
            error = self.error
            self.error = None
            raise error
        if not self._waiting:
            return None
        if peek:
            return self._waiting[0]
        data, source = self._waiting.popleft()
        self._waiting_size -= len(data) + _OVERHEAD
        return data, source

    def close(self) -> None:
        """Free the port. Idempotent."""
        if not self.closed:
            self.closed = True
            self.on_readable = None
            self._waiting.clear()
            sharing = self._ports[self.local]
            sharing.remove(self)
            if not sharing:
                del self._ports[self.local]

    def take(self, data: bytes, source: tuple[str, int]) -> None:
        """Queue a datagram, if there is room and it is from the right peer."""
        size = len(data) + _OVERHEAD
        if (self.remote is not None and self.remote != source) or self._waiting_size + size > RECEIVE_BUFFER:
            return
        self._waiting.append((data, source))
        self._waiting_size += size
        if self.on_readable is not None:
            self.on_readable()

    def unreachable(self, target: tuple[str, int]) -> None:
        """A datagram went to a port that is not open. Linux reports that to connected sockets only."""
        if not self.closed and self.remote == target:
            self.error = os_error(errno.ECONNREFUSED)
            if self.on_readable is not None:
                self.on_readable()
