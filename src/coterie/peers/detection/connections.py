"""Dedicated connections for the messages of failure detection. Delivery is best-effort."""

import asyncio
from collections import OrderedDict, deque
from collections.abc import Awaitable, Callable
from functools import partial

from coterie._core.concurrency.background import Background
from coterie._core.errors import CoterieError
from coterie._core.kernel.channels import Channels
from coterie._core.ports.entropy import Entropy
from coterie._core.ports.wire import Channel, Failure, Wire

Connect = Callable[[Channel, float], Awaitable[str]]
"""Connects a channel within a timeout in seconds, and returns the id of the node that has responded."""

_MAX_WAITING = 8
"""How many messages are buffered while a channel is connecting. Older messages are dropped."""


class _PeerLink:
    __slots__ = ("channel", "connected", "task", "waiting")

    def __init__(self, channel: Channel) -> None:
        self.channel = channel
        self.connected = False
        self.task: asyncio.Task[None] | None = None
        self.waiting: deque[bytes] = deque(maxlen=_MAX_WAITING)


class ConnectionCache:
    """An LRU cache of at most `capacity` connections, keyed by address.

    These are separate from the connections for calls, where a large body would delay the heartbeats behind
    it. A datagram sent on an unconnected channel is lost, so messages are buffered until `connect` returns.
    `on_lost` is called with the id of a node when an open connection to it breaks. A connection that never
    opened says nothing about a node: there may be a firewall, or its address may be wrong.
    """

    def __init__(
        self,
        wire: Wire,
        connect: Connect,
        *,
        entropy: Entropy,
        capacity: int,
        timeout_s: float,
        on_lost: Callable[[str], None],
    ) -> None:
        self._channels = Channels(wire)
        self._connect = connect
        self._on_lost = on_lost
        self._capacity = capacity
        self._timeout_s = timeout_s
        self._background = Background(entropy.random)
        self._connections: OrderedDict[str, _PeerLink] = OrderedDict()

    def __len__(self) -> int:
        return len(self._connections)

    def send(self, address: str, body: bytes) -> None:
        """Send `body` on a best-effort basis. Never waits or raises."""
        connection = self._connections.get(address)
        if connection is None:
            connection = self._connections[address] = _PeerLink(self._channels[address])
            if len(self._connections) > self._capacity:
                self._drop(next(iter(self._connections)))
        else:
            self._connections.move_to_end(address)
        if connection.connected:
            connection.channel.datagram(body)
            return
        if not connection.waiting:
            connection.task = self._background.run(
                f"the connection to {address}", partial(self._open, address, connection)
            )
        connection.waiting.append(body)

    async def _open(self, address: str, connection: _PeerLink) -> None:
        try:
            node_id = await self._connect(connection.channel, self._timeout_s)
        except CoterieError, Failure:
            connection.waiting.clear()  # The node does not respond, so drop the messages.
        else:
            connection.connected = True
            while connection.waiting:
                connection.channel.datagram(connection.waiting.popleft())
            await connection.channel.wait_lost()
            connection.connected = False
            self._on_lost(node_id)

    def retain(self, addresses: set[str]) -> None:
        """Close all connections except those to `addresses`."""
        for address in [address for address in self._connections if address not in addresses]:
            self._drop(address)

    def _drop(self, address: str) -> None:
        task = self._connections.pop(address).task
        if task is not None:
            task.cancel()
        self._channels.drop(address)

    async def close(self) -> None:
        """Close all connections. Idempotent."""
        self._connections.clear()
        await self._background.stop()
        await self._channels.close()
