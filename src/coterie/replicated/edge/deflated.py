"""`Deflated`: a link that compresses its messages, and counts their bytes."""

from __future__ import annotations

import zlib
from collections.abc import Callable

from coterie._core.ports.wire import Link
from coterie.errors import ProtocolError, TooLarge

__all__ = ["Deflated"]


class Deflated:
    """The first byte of a message says whether the rest is deflated. `count` gets bytes sent and received."""

    def __init__(self, link: Link, max_bytes: int, count: Callable[[int, int], None]) -> None:
        self._link, self._max_bytes, self._count = link, max_bytes, count

    async def send(self, plain: bytes) -> None:
        deflated = zlib.compress(plain, wbits=-15) if len(plain) > 48 else plain
        message = b"\1" + deflated if len(deflated) < len(plain) else b"\0" + plain
        self._count(len(message), 0)
        await self._link.send(message)

    async def receive(self) -> bytes:
        """Raises `TooLarge` before it inflates more than `max_bytes`."""
        message, limit = await self._link.receive(), self._max_bytes
        self._count(0, len(message))
        try:
            plain = zlib.decompressobj(-15).decompress(message[1:], limit + 1) if message[0] else message[1:]
        except (zlib.error, IndexError) as error:
            raise ProtocolError(f"a malformed message: {error}") from error
        if len(plain) > limit:
            raise TooLarge(f"a message has more than {limit:,} bytes")
        return plain
