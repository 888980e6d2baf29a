"""A pool with one channel per address, shared by all code on a node that calls other nodes."""

import asyncio
from collections.abc import Callable, Iterable

from ..ports.wire import Channel, Wire


class Channels(dict[str, Channel]):
    """A node's channels, keyed by address. `channels[address]` opens a channel on first use."""

    __slots__ = ("_closing", "_wire", "alarms", "schemes")

    def __init__(self, wire: Wire) -> None:
        super().__init__()
        self.alarms: dict[Callable[[], None], str] = {}
        """Callbacks of in-flight calls, each mapped to the address that the call waits on. See `alarm`."""
        self.schemes: dict[str, Callable[[str], Channel]] = {}
        """The functions that open channels which do not use the wire, by the scheme of their addresses."""
        self._wire = wire
        self._closing: set[asyncio.Task[None]] = set()

    def __missing__(self, address: str) -> Channel:
        connect = self.schemes.get(address.partition(":")[0], self._wire.connect)
        channel = self[address] = connect(address)
        return channel

    def alarm(self, address: str) -> None:
        """Notify the calls waiting on `address` that the node there is suspected or has left."""
        for notify in [each for each, waits_for in self.alarms.items() if waits_for == address]:
            notify()

    def retain(self, addresses: Iterable[str]) -> None:
        """Start closing all channels except those to `addresses` and those with calls in flight."""
        keep = set(addresses)
        for address in [a for a, c in self.items() if a not in keep and not c.pending]:
            self.drop(address)

    async def close(self) -> None:
        """Close all channels. Idempotent."""
        for address in list(self):
            self.drop(address)
        await asyncio.gather(*self._closing)

    def drop(self, address: str) -> None:
        """Start closing the channel to `address`, even if calls are in flight."""
        closing = asyncio.create_task(self.pop(address).close(), name=f"coterie-close {address}")
        self._closing.add(closing)
        closing.add_done_callback(self._closing.discard)
