"""Maps the Store's keys to etcd's keys, and back."""


class EtcdKeys:
    """Translates between the store's keys and etcd's, which begin with the prefix of the URL."""

    def __init__(self, prefix: str) -> None:
        self._start = f"{prefix}/k/".encode()

    def encode(self, key: str) -> bytes:
        """Return the etcd key under which a Store key is stored."""
        return self._start + key.encode()

    def decode(self, key: bytes) -> str:
        """Return the Store key that an etcd key stands for."""
        return key[len(self._start) :].decode()

    def range_of(self, prefix: str) -> tuple[bytes, bytes]:
        """Return the start and the exclusive end of the etcd range that holds all keys with `prefix`."""
        start = self.encode(prefix)
        return start, start[:-1] + bytes((start[-1] + 1,))  # UTF-8 has no byte 0xff.
