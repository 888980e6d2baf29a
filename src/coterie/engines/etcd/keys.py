"""Where the keys of a store lie among those of etcd."""

from __future__ import annotations

__all__ = ["EtcdKeys"]


class EtcdKeys:
    """Translates between the store's keys and etcd's, which begin with the prefix of the URL."""

    def __init__(self, prefix: str) -> None:
        self._start = f"{prefix}/k/".encode()

    def encode(self, key: str) -> bytes:
        """Return etcd's name of a key of the store."""
        return self._start + key.encode()

    def decode(self, key: bytes) -> str:
        """Return the store's name of a key of etcd."""
        return key[len(self._start) :].decode()

    def range_of(self, prefix: str) -> tuple[bytes, bytes]:
        """Return the first key that may start with `prefix`, and the first one after those that do."""
        start = self.encode(prefix)
        return start, start[:-1] + bytes((start[-1] + 1,))  # UTF-8 has no byte 0xff.
