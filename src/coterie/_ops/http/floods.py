"""Keeps a flood of silent connections from locking other clients out."""

import asyncio


def host_of(transport: asyncio.BaseTransport) -> str:
    """Return the client's IP address, or an empty string if the client has already disconnected."""
    return str((transport.get_extra_info("peername") or ("",))[0])


class SilentConnections[T]:
    """Connections that have yet to send a request, by host."""

    def __init__(self) -> None:
        self.hosts: dict[T, str] = {}
        self._by_host: dict[str, dict[T, None]] = {}

    def add(self, connection: T, host: str) -> None:
        self.hosts[connection] = host
        self._by_host.setdefault(host, {})[connection] = None

    def discard(self, connection: T) -> None:
        if (host := self.hosts.pop(connection, None)) is not None:
            del self._by_host[host][connection]
            if not self._by_host[host]:
                del self._by_host[host]

    def evict(self, *, for_host: str | None = None) -> T | None:
        """Remove and return the oldest connection of the host with the most silent connections.

        Returns None if there are no connections, or if `for_host` has just as many.
        """
        most: dict[T, None] = max(self._by_host.values(), key=len, default={})
        if len(most) <= (0 if for_host is None else len(self._by_host.get(for_host, ()))):
            return None
        oldest = next(iter(most))
        self.discard(oldest)
        return oldest
