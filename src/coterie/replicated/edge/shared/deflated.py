"""`Deflated`: a link that compresses its messages, and counts their bytes."""

import zlib
from collections.abc import Callable

from coterie._core.ports.wire import Link
from coterie.errors import ProtocolError, TooLarge


class Deflated:
    """A `Link` that compresses messages. The first byte of each says whether the rest is deflated.

    `count` is called with the numbers of bytes sent and received.
    """

    def __init__(self, link: Link, max_bytes: int, count: Callable[[int, int], None]) -> None:
        self._link = link
        self._max_bytes = max_bytes
        self._count = count

    async def send(self, plain: bytes) -> None:
        deflated = zlib.compress(plain, wbits=-15) if len(plain) > 48 else plain
        message = b"\1" + deflated if len(deflated) < len(plain) else b"\0" + plain
        self._count(len(message), 0)
        await self._link.send(message)

    async def receive(self) -> bytes:
        """Return the next message, decompressed. Raises `TooLarge` as soon as it exceeds `max_bytes`."""
        message = await self._link.receive()
        limit = self._max_bytes
        self._count(0, len(message))
        try:
            plain = message[1:]
            if message[0]:
                plain = zlib.decompressobj(-15).decompress(plain, limit + 1)
        except (zlib.error, IndexError) as error:
            raise ProtocolError(f"malformed message between an edge and the centre: {error}") from error
        if len(plain) > limit:
            raise TooLarge(f"a message between an edge and the centre has more than {limit:,} bytes")
        return plain
