"""One channel to each address, shared by everything on a node that calls others."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable

from ..ports.wire import Channel, Wire

__all__ = ["Channels"]


class Channels(dict[str, Channel]):
    """The channels of a node by address. `channels[address]` opens one at the first use."""

    __slots__ = ("_closing", "_wire", "alarms")

    def __init__(self, wire: Wire) -> None:
        super().__init__()
        self.alarms: dict[Callable[[], None], str] = {}
        """What to call if the node at an address stops answering. Calls under way put themselves here."""
        self._wire = wire
        self._closing: set[asyncio.Task[None]] = set()

    def __missing__(self, address: str) -> Channel:
        channel = self[address] = self._wire.connect(address)
        return channel

    def alarm(self, address: str) -> None:
        """Tell the calls that wait for `address` that its node is suspected, or has left."""
        for notify in [each for each, waits_for in self.alarms.items() if waits_for == address]:
            notify()

    def retain(self, addresses: Iterable[str]) -> None:
        """Begin to close the channels to all other addresses, except those with calls under way."""
        keep = set(addresses)
        for address in [a for a, c in self.items() if a not in keep and not c.pending]:
            self.drop(address)

    async def close(self) -> None:
        """Close all channels. Idempotent."""
        for address in list(self):
            self.drop(address)
        await asyncio.gather(*self._closing)

    def drop(self, address: str) -> None:
        """Begin to close the channel to `address`, even if calls are under way."""
        closing = asyncio.create_task(self.pop(address).close(), name=f"coterie-close {address}")
        self._closing.add(closing)
        closing.add_done_callback(self._closing.discard)
