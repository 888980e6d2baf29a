"""Sends requests to a server in batches, and gives each caller its own result."""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextvars import Context
from typing import Protocol

from ...concurrency.background import cancel_and_wait
from ...errors import Outcome, Overloaded, Unavailable
from ...ports.usage import Usage
from .shared import engine_closed, fail


class ServerConfig(Protocol):
    """The settings that `Batcher` needs from an engine's configuration."""

    @property
    def server_name(self) -> str:
        """The server's name for error messages: its kind or address, without credentials."""
        ...

    @property
    def operation_timeout_s(self) -> float:
        """How long a request may take, from the call to its result."""
        ...

    @property
    def max_waiting(self) -> int:
        """The maximum number of requests waiting to be sent. Further requests are rejected."""
        ...


class _Request[T, R]:
    """A request, and the callers that wait for its result."""

    __slots__ = ("body", "futures", "since", "weight")

    def __init__(self, body: T, future: asyncio.Future[R], since: float, weight: float) -> None:
        self.body = body
        self.futures = [future]
        self.since = since
        self.weight = weight


class Batcher[T, R]:
    """Collects requests while earlier ones are in flight, and sends them as one batch.

    Requests are sent in the order in which they were made. Requests made in the same event loop iteration
    share a batch. A request is not sent if all its callers were cancelled. An idle batcher runs no task.
    """

    def __init__(
        self,
        send: Callable[[list[T], float], Awaitable[Sequence[R | Exception]]],
        config: ServerConfig,
        *,
        max_batch: int,
        max_in_flight: int = 1,
        merge_equal: bool = False,
    ) -> None:
        """Create a batcher that sends each batch by calling `send(requests, deadline)`.

        `send` returns a result or an exception for each request, in order. If it raises, every request in the
        batch fails with that error. It must finish by `deadline`, which is on the event loop's clock and lies
        `operation_timeout_s` after the oldest request was made. At most `max_in_flight` batches are in flight
        at a time.

        `merge_equal` is meant for reads: equal requests in the queue are sent once, and their callers share
        the result.
        """
        self._send = send
        self._server = config.server_name
        self._timeout_s = config.operation_timeout_s
        self._max_waiting = config.max_waiting
        self._min_weight = 1 / max_batch
        self._max_in_flight = max_in_flight
        self._loop = asyncio.get_running_loop()
        self._queue: deque[_Request[T, R]] = deque()
        self._queued_by_body: dict[T, _Request[T, R]] | None = {} if merge_equal else None
        """The queued requests, indexed by body. None unless `merge_equal` is set."""
        self._workers: set[asyncio.Task[None]] = set()
        self._name = f"requests to {config.server_name}"
        self._starting = False
        """Whether a worker has been created but has not taken its first batch yet."""
        self._closed = False

    @property
    def waiting(self) -> int:
        """The number of requests that have not been sent yet."""
        return len(self._queue)

    def usage(self, name: str) -> Usage:
        """Return the queue's length and limit as a `Usage` called `name`."""
        return Usage("engine", name, len(self._queue), self._max_waiting)

    def ask(self, request: T, weight: float = 0.0) -> asyncio.Future[R]:
        """Queue `request` and return a future for its result.

        `weight` is the fraction of a batch that the request fills, from 0 to 1: for example, its size divided
        by the maximum size of a batch. Every request counts as at least `1 / max_batch`.

        Raises `Overloaded` if `max_waiting` requests are already queued, and `Unavailable` after `drain` or
        `close`.
        """
        if self._closed:
            raise engine_closed()
        queue = self._queue
        future = self._loop.create_future()
        if self._queued_by_body is not None:
            equal = self._queued_by_body.get(request)
            if equal is not None:
                equal.futures.append(future)
                return future
        if len(queue) >= self._max_waiting:
            raise Overloaded(
                f"too many pending requests to {self._server}: {len(queue)}", hint="reduce concurrency"
            )
        waiting = _Request(request, future, self._loop.time(), max(weight, self._min_weight))
        queue.append(waiting)
        if self._queued_by_body is not None:
            self._queued_by_body[request] = waiting
        if not self._starting:
            self._start_worker()
        return future

    async def drain(self, timeout_s: float) -> bool:
        """Stop accepting requests, and return whether the pending ones finished within `timeout_s`."""
        self._closed = True
        try:
            async with asyncio.timeout(timeout_s):
                while self._workers:
                    await asyncio.wait(self._workers)
        except TimeoutError:
            return False
        return True

    async def close(self) -> None:
        """Stop accepting requests, and fail the pending ones with `Unavailable`. Idempotent."""
        self._closed = True
        await cancel_and_wait(tuple(self._workers))
        while self._queue:
            fail(self._queue.popleft().futures, engine_closed())

    def _start_worker(self) -> None:
        if self._queue and len(self._workers) < self._max_in_flight:
            self._starting = True
            self._workers.add(self._loop.create_task(self._work(), name=self._name, context=Context()))

    async def _work(self) -> None:
        self._starting = False
        try:
            while batch := self._take_batch():
                self._start_worker()  # Another worker can send the next batch concurrently, if allowed.
                await self._send_batch(batch)
        finally:
            # A done callback would run too late: a request made in this event loop iteration would still
            # count this worker, and might not get a new one.
            self._workers.discard(asyncio.current_task())

    def _take_batch(self) -> list[_Request[T, R]]:
        """Remove the next batch from the queue and return it. An empty batch means an empty queue."""
        batch: list[_Request[T, R]] = []
        room = 1.0
        too_old = self._loop.time() - self._timeout_s
        queue = self._queue
        while queue:
            request = queue[0]
            if request.weight > room and batch:
                break
            queue.popleft()
            if self._queued_by_body is not None:
                del self._queued_by_body[request.body]
            if request.since <= too_old:
                text = f"a request to {self._server} was still queued after {self._timeout_s:g} s"
                fail(request.futures, Unavailable(text, outcome=Outcome.NOT_APPLIED))
            elif not request.futures[0].done() or any(not future.done() for future in request.futures):
                batch.append(request)
                room -= request.weight
        return batch

    async def _send_batch(self, batch: list[_Request[T, R]]) -> None:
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
            if self._closed:
                error = engine_closed(Outcome.UNKNOWN)
            else:
                error = Unavailable("the request was cancelled")
            _fail_all(batch, error)
            worker = asyncio.current_task()
            if worker is None or worker.cancelling():
                raise
            # Only something that `send` awaited was cancelled, not the worker, so the worker continues.
        except Exception as error:  # noqa: BLE001 - callers wait, whatever it is
            _fail_all(batch, error)


def _fail_all[T, R](batch: Sequence[_Request[T, R]], error: Exception) -> None:
    for request in batch:
        fail(request.futures, error)
