"""Lets callers wait for a notification about a key."""

import asyncio
from collections.abc import Iterable


class Waiters[K]:
    """Futures grouped by key, which complete when their key is woken. Cancelled futures are removed."""

    def __init__(self) -> None:
        self._futures: dict[K, set[asyncio.Future[None]]] = {}

    def add(self, key: K) -> asyncio.Future[None]:
        """Return a future that completes the next time `key` is woken."""
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._futures.setdefault(key, set()).add(future)
        future.add_done_callback(lambda done: self._discard(key, done))
        return future

    def wake(self, keys: Iterable[K]) -> None:
        """Complete the futures that are waiting for any of `keys`."""
        for key in keys:
            for future in self._futures.pop(key, ()):
                if not future.done():
                    future.set_result(None)

    def wake_all(self) -> None:
        """Complete the futures of all keys."""
        self.wake(tuple(self._futures))

    def _discard(self, key: K, future: asyncio.Future[None]) -> None:
        waiting = self._futures.get(key)
        if waiting is not None:
            waiting.discard(future)
            if not waiting:
                del self._futures[key]
