"""nats-py's client, with an `end` that works at any moment."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Iterable
from contextlib import suppress
from typing import Any

from nats.aio.client import Client, Srv
from nats.errors import Error as NatsError

from ...ports.forks import keep_transport_from_children

__all__ = ["EndableClient"]

_CLOSE_S = 2.0
"""How long `end` tries to write what is still to be written."""


class EndableClient(Client):
    """A client that leaves no task and no connection behind when it has ended.

    nats-py's own `close` may leave both when it interrupts a reconnection: in Python 3.11 `asyncio.wait_for`
    may swallow the cancellation, and then the closed client connects, or tries to without end. It also waits
    without a timeout for a server that does not read, when it closes and before it reconnects.
    """

    def __init__(self) -> None:
        super().__init__()
        self._reconnecting: set[asyncio.Task[Any]] = set()
        self._running: set[asyncio.Task[Any]] = set()

    async def connect(self, *servers: Any, **options: Any) -> None:
        """Connect. Leaves nothing behind when it fails."""
        try:
            await super().connect(*servers, **options)
        except BaseException:
            await self.end()
            raise

    async def end(self) -> None:
        """Close the connection and stop all tasks. Idempotent."""
        subscriptions: Iterable[Any] = self._subs.values()
        reading = {sub._wait_for_msgs_task for sub in subscriptions} - {None}  # noqa: SLF001 - no other way
        try:
            await _stop(self._reconnecting)
            if not self.is_connected:
                # `close` would write it to the lost connection. uvloop refuses that, and ends `close`.
                self._pending, self._pending_data_size = [], 0
            # `close` asserts that the client has been connected.
            with suppress(NatsError, OSError, TimeoutError, RuntimeError, AssertionError):
                async with asyncio.timeout(_CLOSE_S):
                    await self.close()
            await _stop(self._running | reading)
        finally:
            self.hang_up()

    def hang_up(self) -> None:
        """Drop the connection, if there is one, and what was not written yet."""
        transport: Any = self._transport
        if transport:
            transport._io_writer.transport.abort()  # noqa: SLF001 - it has no other way

    async def _connect_to_server(self, s: Srv) -> None:
        self.hang_up()  # nats-py leaves a connection open that it could not use.
        await super()._connect_to_server(s)
        transport: Any = self._transport
        keep_transport_from_children(transport._io_writer.transport)  # noqa: SLF001 - as above

    async def _process_info(self, info: dict[str, Any], initial_connection: bool = False) -> None:
        if initial_connection and "tls" in self.options:
            # The greeting comes before TLS, so anybody on the path can write it. nats-py would obey it, and
            # send the password in plain text, or to another server.
            info.update(tls_required=True, connect_urls=[])
        await super()._process_info(info, initial_connection)

    async def _flush_pending(self, force_flush: bool = False) -> Any:
        # nats-py swallows a cancellation here, and every write comes through here.
        task: Any = asyncio.current_task()
        before = task.cancelling()
        flushed = await super()._flush_pending(force_flush)
        if task.cancelling() > before:
            raise asyncio.CancelledError
        return flushed

    # The tasks of nats-py

    async def _attempt_reconnect(self) -> None:
        self.hang_up()  # nats-py would wait until the server has read everything, which it may never do.
        await _tracked(self._reconnecting, super()._attempt_reconnect())

    async def _read_loop(self) -> None:
        await _tracked(self._running, super()._read_loop())

    async def _ping_interval(self) -> None:
        await _tracked(self._running, super()._ping_interval())

    async def _flusher(self) -> None:
        await _tracked(self._running, super()._flusher())


async def _tracked(tasks: set[asyncio.Task[Any]], work: Awaitable[None]) -> None:
    task: Any = asyncio.current_task()
    tasks.add(task)
    try:
        await work
    finally:
        tasks.discard(task)


async def _stop(tasks: set[asyncio.Task[Any]]) -> None:
    """Cancel tasks until they have ended. A task may swallow one cancellation, but not all that follow."""
    current = asyncio.current_task()
    while running := {task for task in tasks if task is not current and not task.done()}:
        for task in running:
            task.cancel()
        await asyncio.wait(running, timeout=0.01)
