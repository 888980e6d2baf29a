"""Sends requests to a server in batches, and gives each caller its own result."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextvars import Context
from typing import Any, Generic, Protocol, TypeVar

from ...errors import Outcome, Overloaded, Unavailable
from ...ports.background import cancel_and_wait
from ...ports.usage import Usage
from .shared import engine_closed, fail

__all__ = ["Batcher", "ServerConfig"]

T = TypeVar("T")
R = TypeVar("R")


class ServerConfig(Protocol):
    """What the configuration of each engine says of its server."""

    @property
    def server_name(self) -> str:
        """What messages call the server: its kind or address, and no credentials."""
        ...

    @property
    def operation_timeout_s(self) -> float:
        """How long a request may take, from the call to its result."""
        ...

    @property
    def max_waiting(self) -> int:
        """How many requests may wait to be sent; more are refused."""
        ...


class _Request(Generic[T, R]):
    """A request, and the callers that wait for its result."""

    __slots__ = ("body", "futures", "since", "weight")

    def __init__(self, body: T, future: asyncio.Future[R], since: float, weight: float) -> None:
        self.body = body
        self.futures = [future]
        self.since = since
        self.weight = weight


class Batcher(Generic[T, R]):
    """Collects requests while earlier ones are under way, and sends them together.

    Requests are sent in the order in which they were made; those of one turn of the event loop share a batch.
    A request whose callers were all cancelled is not sent. Without requests there is no task.
    """

    def __init__(
        self,
        send: Callable[[list[T], float], Awaitable[Sequence[R | Exception]]],
        config: ServerConfig,
        *,
        max_batch: int,
        max_under_way: int = 1,
        merge_equal: bool = False,
    ) -> None:
        """Send batches by `send(requests, deadline)`.

        It returns a result or an error for each request, in order; what it raises is the error of all. It
        must end by `deadline`, in the loop's time: `operation_timeout_s` after the oldest request was made.
        At most `max_under_way` batches are sent at a time.

        `merge_equal` is for reads: equal requests that wait become one, whose callers share the result.
        """
        self._send = send
        self._server = config.server_name
        self._timeout_s = config.operation_timeout_s
        self._max_waiting = config.max_waiting
        self._min_weight = 1 / max_batch
        self._max_under_way = max_under_way
        self._loop = asyncio.get_running_loop()
        self._queue: deque[_Request[T, R]] = deque()
        self._equal: dict[Any, _Request[T, R]] | None = {} if merge_equal else None
        """What is in the queue, by request, if equal ones are merged."""
        self._workers: set[asyncio.Task[None]] = set()
        self._name = f"requests to {config.server_name}"
        self._starting = False
        """Whether there is a worker that has yet to take its first batch."""
        self._closed = False

    @property
    def waiting(self) -> int:
        """How many requests were not sent yet."""
        return len(self._queue)

    def usage(self, name: str) -> Usage:
        """Return how full the queue is, under this name."""
        return Usage("engine", name, len(self._queue), self._max_waiting)

    def ask(self, request: T, weight: float = 0.0) -> asyncio.Future[R]:
        """Return the future of the result of `request`.

        `weight` is how much of a batch the request fills, from 0 to 1, where that is more than one in
        `max_batch`: its size, for instance, divided by the greatest size of a batch.

        Raises `Overloaded` when `max_waiting` requests wait, and `Unavailable` after `drain` or `close`.
        """
        if self._closed:
            raise engine_closed()
        queue, future = self._queue, self._loop.create_future()
        if self._equal is not None and (equal := self._equal.get(request)) is not None:
            equal.futures.append(future)
            return future
        if len(queue) >= self._max_waiting:
            raise Overloaded(f"{len(queue)} requests wait for {self._server}", hint="send less at once")
        waiting = _Request(request, future, self._loop.time(), max(weight, self._min_weight))
        queue.append(waiting)
        if self._equal is not None:
            self._equal[request] = waiting
        if not self._starting:
            self._start_worker()
        return future

    async def drain(self, timeout_s: float) -> bool:
        """Take no more requests, and return whether the others were answered within `timeout_s`."""
        self._closed = True
        try:
            async with asyncio.timeout(timeout_s):
                while self._workers:
                    await asyncio.wait(self._workers)
        except TimeoutError:
            return False
        return True

    async def close(self) -> None:
        """Take no more requests, and end the others with `Unavailable`. Idempotent."""
        self._closed = True
        await cancel_and_wait(tuple(self._workers))
        while self._queue:
            fail(self._queue.popleft().futures, engine_closed())

    def _start_worker(self) -> None:
        if self._queue and len(self._workers) < self._max_under_way:
            self._starting = True
            self._workers.add(self._loop.create_task(self._work(), name=self._name, context=Context()))

    async def _work(self) -> None:
        self._starting = False
        try:
            while batch := self._take():
                self._start_worker()  # For the next batch, if another one may be sent at the same time.
                await self._answer(batch)
        finally:
            # Here and not in a callback of the task, which would come too late for a request of this turn.
            self._workers.discard(asyncio.current_task())

    def _take(self) -> list[_Request[T, R]]:
        """Return the next batch. It is empty only if nothing waits."""
        batch: list[_Request[T, R]] = []
        room, too_old = 1.0, self._loop.time() - self._timeout_s
        queue = self._queue
        while queue:
            request = queue[0]
            if request.weight > room and batch:
                break
            queue.popleft()
            if self._equal is not None:
                del self._equal[request.body]
            if request.since <= too_old:
                text = f"{self._server} did not get to a request within {self._timeout_s:g} s"
                fail(request.futures, Unavailable(text, outcome=Outcome.NOT_APPLIED))
            elif not request.futures[0].done() or any(not future.done() for future in request.futures):
                batch.append(request)
                room -= request.weight
        return batch

    async def _answer(self, batch: list[_Request[T, R]]) -> None:
        """Send a batch and resolve the futures of its requests."""
        try:
            results = await self._send([each.body for each in batch], batch[0].since + self._timeout_s)
            for request, result in zip(batch, results, strict=True):
                if isinstance(result, Exception):
                    fail(request.futures, result)
                else:
                    for future in request.futures:
                        if not future.done():
                            future.set_result(result)
        except asyncio.CancelledError:
            error = (
                engine_closed(Outcome.UNKNOWN) if self._closed else Unavailable("the request was cancelled")
            )
            _fail_all(batch, error)
            worker = asyncio.current_task()
            if worker is None or worker.cancelling():
                raise
            # Something that `send` waited for was cancelled. The worker itself was not, and goes on.
        except Exception as error:  # noqa: BLE001 - callers wait, whatever it is
            _fail_all(batch, error)


def _fail_all(batch: Sequence[_Request[T, R]], error: Exception) -> None:
    for request in batch:
        fail(request.futures, error)
