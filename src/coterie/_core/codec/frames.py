"""Length-prefixed frames: a 32-bit big-endian length, then that many bytes. Pure: bytes in, frames out."""

from collections.abc import Iterator
from struct import Struct

from ..errors import ProtocolError

PREFIX = Struct(">I")
_unpack = PREFIX.unpack_from
_COPY_BELOW = 16 * 1024


class FrameSplitter:
    """Splits a stream of bytes into frames.

    `max_bytes` limits the size of a frame. The limit may change at any time, even between two frames of one
    chunk, so that a peer can be held to a small limit until it has identified itself. Small frames are copied
    out of the received data, and large frames are memoryviews of it.
    """

    __slots__ = ("_missing", "_partial", "max_bytes")

    def __init__(self, max_bytes: int) -> None:
        self.max_bytes: int = max_bytes
        self._partial = bytearray()
        self._missing = 0
        """How many bytes the partial frame lacks, or 0 while its length is not known."""

    def feed(self, data: bytes | bytearray) -> Iterator[bytes | bytearray | memoryview]:
        """Yield the frames that `data` completes. Raises `ProtocolError` for a frame that is too large.

        Frames are split lazily, and the iterator must be exhausted before the next call of `feed`. After an
        error the stream is out of sync, and `feed` must not be called again.
        """
        if self._partial:
            self._partial += data
            if len(data) < self._missing:
                self._missing -= len(data)
                return
            data, self._partial = self._partial, bytearray()
            self._missing = 0
        position = 0
        length = len(data)
        while length - position >= 4:
            (size,) = _unpack(data, position)
            if size > self.max_bytes:
                raise ProtocolError(f"a message frame must have at most {self.max_bytes} bytes, got {size}")
            start = position + 4
            end = start + size
            if end > length:
                self._missing = end - length
                break
            position = end
            yield data[start:end] if size < _COPY_BELOW else memoryview(data)[start:end]
        if position < length:
            self._partial += memoryview(data)[position:]

    @property
    def partial(self) -> int:
        """The number of buffered bytes that belong to an incomplete frame."""
        return len(self._partial)
