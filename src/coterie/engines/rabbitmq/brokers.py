"""`Brokers`: creates and deletes streams, finds their leaders, and keeps the connections."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Coroutine, Mapping
from contextlib import closing, suppress
from itertools import cycle
from typing import Any, TypeVar

from ...errors import InvalidConfiguration, NotFound, Outcome, Unavailable
from ...ports.background import cancel_and_wait
from ..common.shared import copy_of, ignore_error
from .config import Address, RabbitConfig
from .connection import Connection
from .protocol import Code, Command, string, table
from .stream import Stream

__all__ = ["Brokers"]

C = TypeVar("C", bound=Connection)


class Brokers:
    """The cluster as one client sees it. Each method makes a single attempt."""

    def __init__(self, config: RabbitConfig) -> None:
        self.closed: bool = False
        self.connections_made: int = 0
        self._config = config
        self._servers = cycle(config.servers)
        self._connections: dict[Address | str, asyncio.Task[Any]] = {}
        """One to each broker for metadata, and one for each stream."""

    async def stream(self, name: str) -> Stream:
        """Return a connection to the leader of a stream. Raises `NotFound` if there is no such stream."""

        async def connect() -> Stream:
            return await Stream(self._config, await self.leader(name), name).open()

        return await self._shared(name, connect)

    async def leader(self, name: str) -> Address:
        """Return the leader of a stream, as soon as half of the brokers in the URL name the same one.

        A single broker could be cut off from the others, and still believe that it leads.
        """
        asking = [asyncio.create_task(self._ask_leader(server, name)) for server in self._config.servers]
        votes: Counter[Address | None] = Counter()
        failure = Unavailable(f"the brokers disagree on the leader of {name!r}", outcome=Outcome.NOT_APPLIED)
        try:
            for answer in asyncio.as_completed(asking):
                try:
                    leader = await answer
                except Unavailable as error:
                    failure = error
                    continue
                votes[leader] += 1
                if 2 * votes[leader] >= len(asking):
                    if leader is None:
                        raise NotFound(f"there is no stream {name!r}")
                    return leader
        finally:
            await cancel_and_wait(asking)
        raise failure

    async def _ask_leader(self, server: Address, name: str) -> Address | None:
        connection = await self._shared(server, lambda: Connection(self._config, server).open())
        fields = await connection.request(Command.METADATA, (1).to_bytes(4) + string(name))
        brokers = {
            fields.take("H"): Address(fields.string(), fields.take("I")) for _ in range(fields.take("I"))
        }
        _streams, _name, code, leader = fields.take("I"), fields.string(), fields.take("H"), fields.take("H")
        if code == Code.NO_STREAM:
            return None
        connection.check(code)
        if leader not in brokers:
            raise connection.unavailable(f"knows no leader of {name!r}")
        # A single broker, in a container for instance, often advertises a name that clients cannot resolve.
        return server if len(brokers) == len(self._config.servers) == 1 else brokers[leader]

    async def create(self, name: str, arguments: Mapping[str, str]) -> None:
        """Create a stream unless it exists, and wait until it serves."""
        with suppress(NotFound):
            await self.leader(name)
            return
        with closing(await self._connect()) as connection:
            code = (await connection.request(Command.CREATE, string(name) + table(arguments))).take("H")
        if code == Code.PRECONDITION_FAILED:
            raise InvalidConfiguration(
                f"RabbitMQ refuses to create the stream {name!r}",
                hint="a queue may have that name, or a limit is reached: see the broker's log",
            )
        if code != Code.STREAM_EXISTS:
            connection.check(code)
        try:
            await self.leader(name)
        except NotFound as error:
            raise connection.unavailable(f"is still creating {name!r}") from error

    async def delete(self, name: str) -> None:
        """Delete a stream, if it exists."""
        with closing(await self._connect()) as connection, suppress(NotFound):
            await connection.call(Command.DELETE, string(name))
        if (stream := _opened(self._connections.get(name))) is not None:
            stream.close()

    async def close(self) -> None:
        """Close all connections, and refuse to make new ones."""
        self.closed = True
        await cancel_and_wait(tuple(self._connections.values()))
        for connection in filter(None, map(_opened, self._connections.values())):
            connection.close()

    async def _connect(self) -> Connection:
        """Return a new connection for a slow request, which would delay others on a shared one."""
        self._check()
        return await Connection(self._config, next(self._servers)).open()

    async def _shared(self, key: Address | str, connect: Callable[[], Coroutine[Any, Any, C]]) -> C:
        """Return the open connection for `key`. Callers that find none share one attempt to make it."""
        self._check()
        task: asyncio.Task[C] | None = self._connections.get(key)
        if task is None or (task.done() and _opened(task) is None):
            self._connections = {
                other: each for other, each in self._connections.items() if not each.done() or _opened(each)
            }
            task = self._connections[key] = asyncio.create_task(connect(), name=f"connecting to {key}")
            task.add_done_callback(ignore_error)
            self.connections_made += 1
        if not task.done():
            await asyncio.wait([task])
            self._check()
        if isinstance(error := task.exception(), Exception):
            raise copy_of(error)
        return task.result()

    def _check(self) -> None:
        if self.closed:
            raise Unavailable("the log is closed", outcome=Outcome.NOT_APPLIED)


def _opened(task: asyncio.Task[Connection] | None) -> Connection | None:
    """Return the connection that a task has made, if it is still open."""
    if task is None or not task.done() or task.cancelled() or task.exception() or task.result().closed:
        return None
    return task.result()
