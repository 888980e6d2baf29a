"""The seal, which keeps C libraries from servers that the simulator has not started."""

from __future__ import annotations

import _socket

__all__ = ["connect_own", "is_sealed"]


def is_sealed() -> bool:
    """Return whether the kernel keeps this process from connecting to anything."""
    return False


def connect_own(path: str) -> _socket.socket:
    """Return a real, blocking connection to the Unix socket of a server that the simulator has started."""
    connection = _socket.socket(_socket.AF_UNIX)
    connection.connect(path)
    return connection
