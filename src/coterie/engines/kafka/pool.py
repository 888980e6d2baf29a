"""A thread pool for blocking librdkafka calls, which lends a client to each call."""

import asyncio
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Protocol

from coterie._core.concurrency.threads import run_in_own_thread
from coterie._core.engines.common.shared import engine_closed
from coterie._core.ports.usage import Usage
from coterie.errors import Overloaded


class _Client(Protocol):
    stopped: bool
    """Set when the pool closes, to make the client's call in flight fail soon."""
    survives_errors: bool
    """Whether the client is used again after a call has failed."""

    def close(self) -> None: ...


class ClientPool[C: _Client]:
    """A pool of clients, created on demand. One thread at a time uses a client."""

    def __init__(self, make: Callable[[], C], *, max_clients: int, max_waiting: int) -> None:
        self._make = make
        self._threads = ThreadPoolExecutor(max_clients, thread_name_prefix="kafka")
        self._idle: list[C] = []
        self._clients: set[C] = set()
        self._max_waiting = max_waiting
        self._waiting = 0
        self._closed = False

    def __len__(self) -> int:
        return len(self._clients)

    def queues(self) -> Iterable[Usage]:
        """Return the length and the limit of each request queue."""
        yield Usage("engine", "kafka clients", self._waiting, self._max_waiting)

    async def run[R](self, work: Callable[[C], R]) -> R:
        """Run `work(client)` on a thread, and return its result. `work` must finish in bounded time.

        Raises `Overloaded` if `max_waiting` calls wait.
        """
        if self._closed:
            raise engine_closed()
        if self._waiting >= self._max_waiting:
            raise Overloaded(
                f"too many pending requests to Kafka: {self._waiting}", hint="reduce concurrency"
            )
        self._waiting += 1
        try:
            return await asyncio.get_running_loop().run_in_executor(self._threads, self._run, work)
        finally:
            self._waiting -= 1

    def _run[R](self, work: Callable[[C], R]) -> R:
        if self._closed:
            raise engine_closed()
        client = self._take()
        try:
            result = work(client)
        except BaseException:
            if client.survives_errors:
                self._idle.append(client)
            else:
                self._discard(client)
            raise
        self._idle.append(client)
        return result

    def _take(self) -> C:
        """Return the client that was used last, whose connections are open, or else a new one."""
        try:
            client = self._idle.pop()
        except IndexError:
            client = self._make()
            self._clients.add(client)
        return client

    def _discard(self, client: C) -> None:
        self._clients.discard(client)
        client.close()

    async def close_idle(self) -> None:
        """Close the clients that no call is using. Later calls create new ones."""
        with suppress(IndexError):  # A thread may take the last one at any time.
            while True:
                await asyncio.shield(run_in_own_thread(self._discard, self._idle.pop()))

    async def close(self) -> None:
        """Close all clients. Calls in flight fail soon. Idempotent."""
        self._closed = True
        await run_in_own_thread(self._shut_down)

    def _shut_down(self) -> None:
        for client in tuple(self._clients):
            client.stopped = True
        self._threads.shutdown()  # Calls that have not begun raise `Unavailable`.
        while self._idle:
            self._idle.pop().close()
        self._clients.clear()
