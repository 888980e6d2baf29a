"""The connections for the messages of failure detection, which may get lost."""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Awaitable, Callable
from functools import partial

from ...errors import CoterieError
from ...ports.background import Background
from ...ports.entropy import Entropy
from ...ports.wire import Channel, Failure, Wire
from .. import Channels

__all__ = ["Connect", "Connections"]

Connect = Callable[[Channel, float], Awaitable[object]]
"""Makes a harmless request on a channel, within a number of seconds, so that it connects."""

_MAX_WAITING = 8
"""How many messages wait until a channel is connected. Older ones are dropped."""


class _PeerLink:
    __slots__ = ("channel", "connected", "waiting")

    def __init__(self, channel: Channel) -> None:
        self.channel = channel
        self.connected = False
        self.waiting: deque[bytes] = deque(maxlen=_MAX_WAITING)


class Connections:
    """Connections to the addresses that were used last, at most `most` of them.

    They are not those of calls, where a large body would delay the heartbeats behind it. A datagram on a
    channel that is not connected is lost, so messages wait for `connect`.
    """

    def __init__(
        self, wire: Wire, connect: Connect, *, entropy: Entropy, most: int, timeout_s: float
    ) -> None:
        self._channels = Channels(wire)
        self._connect = connect
        self._most = most
        self._timeout_s = timeout_s
        self._background = Background(entropy.random)
        self._connections: OrderedDict[str, _PeerLink] = OrderedDict()

    def __len__(self) -> int:
        return len(self._connections)

    def send(self, address: str, body: bytes) -> None:
        """Send `body` if that is possible. Never waits or raises."""
        connection = self._connections.get(address)
        if connection is None:
            connection = self._connections[address] = _PeerLink(self._channels[address])
            if len(self._connections) > self._most:
                self._drop(next(iter(self._connections)))
        else:
            self._connections.move_to_end(address)
        if connection.connected:
            connection.channel.datagram(body)
            return
        if not connection.waiting:
            self._background.run(f"connecting to {address}", partial(self._open, connection))
        connection.waiting.append(body)

    async def _open(self, connection: _PeerLink) -> None:
        try:
            await self._connect(connection.channel, self._timeout_s)
        except (CoterieError, Failure):
            pass  # The node does not answer, so the messages are lost.
        else:
            connection.connected = True
            for body in connection.waiting:
                connection.channel.datagram(body)
        connection.waiting.clear()

    def retain(self, addresses: set[str]) -> None:
        """Close the connections to all other addresses."""
        for address in [address for address in self._connections if address not in addresses]:
            self._drop(address)

    def _drop(self, address: str) -> None:
        del self._connections[address]
        self._channels.drop(address)

    async def close(self) -> None:
        """Close all connections. Idempotent."""
        self._connections.clear()
        await self._background.stop()
        await self._channels.close()
