"""Threads for the calls of librdkafka that block, each with a client of its own."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import Generic, Protocol, TypeVar

from coterie._core.concurrency.threads import run_in_own_thread
from coterie._core.engines.common.shared import engine_closed
from coterie._core.ports.usage import Usage
from coterie.errors import Overloaded

__all__ = ["ClientPool"]


class _Client(Protocol):
    stopped: bool
    """Whether a call under way must end soon, with an error."""

    def close(self) -> None:
        """End the client."""
        ...


C = TypeVar("C", bound=_Client)
R = TypeVar("R")


class ClientPool(Generic[C]):
    """Clients, made when they are needed. One thread at a time uses each, and none after an error."""

    def __init__(self, make: Callable[[], C], *, most: int, max_waiting: int) -> None:
        self._make = make
        self._threads = ThreadPoolExecutor(most, thread_name_prefix="kafka")
        self._idle: list[C] = []
        self._clients: set[C] = set()
        self._max_waiting = max_waiting
        self._waiting = 0
        self._closed = False

    def __len__(self) -> int:
        return len(self._clients)

    def queues(self) -> Iterable[Usage]:
        """Return how full its queues and pools are."""
        yield Usage("engine", "kafka clients", self._waiting, self._max_waiting)

    async def run(self, work: Callable[[C], R]) -> R:
        """Return what `work` returns for a client, in a thread. It must end within a bounded time.

        Raises `Overloaded` if `max_waiting` calls wait.
        """
        if self._closed:
            raise engine_closed()
        if self._waiting >= self._max_waiting:
            raise Overloaded(f"{self._waiting} requests wait for Kafka", hint="send less at once")
        self._waiting += 1
        try:
            return await asyncio.get_running_loop().run_in_executor(self._threads, self._run, work)
        finally:
            self._waiting -= 1

    def _run(self, work: Callable[[C], R]) -> R:
        if self._closed:
            raise engine_closed()
        client = self._take()
        try:
            result = work(client)
        except BaseException:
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
        self._clients.remove(client)
        client.close()

    async def close(self) -> None:
        """End all clients. Calls under way end soon, with errors. Idempotent."""
        self._closed = True
        await run_in_own_thread(self._end)

    def _end(self) -> None:
        for client in tuple(self._clients):
            client.stopped = True
        self._threads.shutdown()  # Calls that have not begun raise `Unavailable`.
        while self._idle:
            self._idle.pop().close()
        self._clients.clear()
