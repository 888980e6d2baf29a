"""A proxy between a node and its PostgreSQL engine, which stops all traffic at a chosen commit of runs.

`sql/commit_faults.py` cannot find these commits: the engine prepares its statements, and sends only values.
"""

import asyncio
import struct
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, closing
from typing import NamedTuple

import sqlalchemy as sa

_READY_FOR_QUERY = b"Z\0\0\0\5"
_TRY_AGAIN = struct.pack("!iq", 8, -1)
"""The code -1 as an element of the array `o_codes`: its size in bytes, and its value."""


class Exchange(NamedTuple):
    """A statement's values, and its response if the server has received it."""

    request: bytes
    response: bytes = b""

    @property
    def writes_run(self) -> bool:
        # A step sends no columns, but only the record, whose status is a MessagePack string.
        return b'"task_version"' in self.request or b"\xa7running" in self.request

    @property
    def ended_runs(self) -> int:
        return self.request.count(b'"status":"done"')

    @property
    def may_be_sent_again(self) -> bool:
        """Whether the server may have left out an operation of the batch, because a lock was taken."""
        return _TRY_AGAIN in self.response

    @property
    def claimed_run(self) -> bool:
        return b'"runs" : [[' in self.response


class EngineProxy:
    """Asks `stops_at` before it forwards a request, and again before it forwards the response."""

    def __init__(self, engine: str) -> None:
        self.stops_at: Callable[[Exchange], bool] = lambda _: False
        self.has_stopped = False
        """It stops only once."""
        self.commits: list[Exchange] = []
        """The statements that tried to write a run, or that claimed one."""
        self._engine = sa.make_url(engine)
        self._is_flowing = asyncio.Event()
        self._is_flowing.set()
        self._is_refusing = False
        self._connections: list[asyncio.Task[None]] = []

    @asynccontextmanager
    async def listening(self) -> AsyncIterator[str]:
        """Yield the engine's URL for the node."""
        server = await asyncio.start_server(self._accept, "127.0.0.1", 0)
        url = self._engine.set(host="127.0.0.1", port=server.sockets[0].getsockname()[1])
        try:
            yield url.update_query_dict({"sslmode": "disable"}).render_as_string(hide_password=False)
        finally:
            server.close()
            await self.disconnect()

    def resume(self) -> None:
        self._is_refusing = False
        self._is_flowing.set()

    async def disconnect(self) -> None:
        """Drop all connections and what they hold, and refuse new ones until `resume`."""
        self._is_refusing = True
        await asyncio.sleep(0)  # A task that is cancelled before it starts would not close its socket.
        for connection in self._connections:
            connection.cancel()
        await asyncio.gather(*self._connections, return_exceptions=True)

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self._is_refusing:
            writer.close()
        else:
            self._connections.append(asyncio.create_task(self._forward(reader, writer)))

    async def _pass(self, exchange: Exchange) -> None:
        if exchange.writes_run or exchange.claimed_run:
            if exchange.response:
                self.commits.append(exchange)
            if not self.has_stopped and self.stops_at(exchange):
                self.has_stopped = True
                self._is_flowing.clear()
        await self._is_flowing.wait()

    async def _forward(self, from_node: asyncio.StreamReader, to_node: asyncio.StreamWriter) -> None:
        unanswered = bytearray()

        async def on_request(data: bytes) -> None:
            await self._pass(Exchange(data))
            unanswered.extend(data)

        async def on_response(data: bytes) -> None:
            request = b""
            if _READY_FOR_QUERY in data:  # Otherwise it may be a notification.
                request = bytes(unanswered)
                unanswered.clear()
            await self._pass(Exchange(request, data))

        with closing(to_node):
            from_server, to_server = await asyncio.open_connection(self._engine.host, self._engine.port)
            with closing(to_server):
                async with asyncio.TaskGroup() as both:
                    both.create_task(_copy(from_node, to_server, on_request))
                    both.create_task(_copy(from_server, to_node, on_response))


async def _copy(
    source: asyncio.StreamReader, sink: asyncio.StreamWriter, inspect: Callable[[bytes], Awaitable[None]]
) -> None:
    while True:
        data = await source.read(1 << 20)
        if not data:
            raise ConnectionResetError
        await inspect(data)
        sink.write(data)
