"""`ray://HOST:PORT`: a Ray cluster as a `Pool`, through its client server."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from contextvars import Context
from typing import Any, TypeVar

from ..errors import Outcome, RemoteError, Unavailable
from ..ports.pool import PoolGuarantees
from ..work.processes.remote import answer

__all__ = ["RayPool"]

T = TypeVar("T")


class RayPool:
    """Ray's client blocks, so each call has a thread, and one more to cancel it.

    It takes the one connection that Ray has for a process: further ones are not safe among threads.
    """

    guarantees: PoolGuarantees = PoolGuarantees(stops_calls=True, isolates_calls=True)

    def __init__(self, url: str, size: int) -> None:
        import ray

        self._ray: Any = ray
        self._url = url
        self._client: Any = None
        self._connecting = threading.Lock()
        self._threads = ThreadPoolExecutor(2 * size, "coterie-ray")

    async def run(self, request: bytes) -> bytes:
        sent: Future[Any] = Future()
        try:
            return await asyncio.wrap_future(self._in_thread(self._run, request, sent))
        except asyncio.CancelledError:
            sent.add_done_callback(lambda _: self._in_thread(self._cancel, sent.result()))
            raise

    def _in_thread(self, function: Callable[..., T], *arguments: object) -> Future[T]:
        return Context().run(self._threads.submit, function, *arguments)  # So no step waits for the thread.

    def _run(self, request: bytes, sent: Future[Any]) -> bytes:
        ray, client = self._ray, None
        try:
            with self._connecting:
                client = self._client = self._client or ray.init(self._url)
            sent.set_result(call := ray.remote(max_retries=0)(answer).remote(request))
            return bytes(ray.get(call))
        except Exception as error:
            if client is not None and not isinstance(error, ConnectionError) and ray.is_initialized():
                raise RemoteError(f"Ray has lost the call: {error}", outcome=Outcome.UNKNOWN) from error
            self._disconnect(client)
            outcome = Outcome.NOT_APPLIED if client is None else Outcome.UNKNOWN
            raise Unavailable(f"{self._url} does not answer: {error}", outcome=outcome) from error

    def _cancel(self, call: Any) -> None:
        with suppress(Exception):
            self._ray.cancel(call, force=True)

    def _disconnect(self, client: Any) -> None:
        with self._connecting, suppress(Exception):
            if client is not None and client is self._client:
                self._client = None
                client.disconnect()

    async def close(self) -> None:
        if self._client is not None:
            await asyncio.to_thread(self._disconnect, self._client)
        self._threads.shutdown(wait=False)
