"""Splits a client's bytes into HTTP/2 frames (RFC 9113, 4.1), and enforces limits that h2 lacks.

The h2 library buffers frames of any size, stores every unknown setting, and treats a client's graceful GOAWAY
as the end of all calls.
"""

from h2.exceptions import ProtocolError

_PREFACE_BYTES = 24
_HEAD_BYTES = 9
_SETTINGS = 4
_GOAWAY = 7
_CONTINUATION = 9
_MAX_FRAME_BYTES = 16 * 1024
_MAX_SETTINGS = 32
"""The maximum number of distinct HTTP/2 settings that a client may send. The RFC defines six."""


class Frames:
    """Splits one connection's input into frames, and limits each header block to `max_header_bytes`."""

    def __init__(self, max_header_bytes: int) -> None:
        self.unread: bytearray = bytearray()
        self._max_header_bytes = max_header_bytes
        self._has_begun = False
        self._block_bytes = 0
        self._settings: set[bytes] = set()

    def take(self) -> bytes | None:
        """Return the preface or the next frame, if it has arrived. Raises `ProtocolError` beyond a limit."""
        if not self._has_begun:
            preface = self._cut(_PREFACE_BYTES)
            self._has_begun = preface is not None
            return preface
        if len(self.unread) < _HEAD_BYTES:
            return None
        size = int.from_bytes(self.unread[:3])
        kind = self.unread[3]
        if size > _MAX_FRAME_BYTES:
            raise ProtocolError(
                f"an HTTP/2 frame is too large: {size:,} bytes; the limit is {_MAX_FRAME_BYTES:,}"
            )
        frame = self._cut(_HEAD_BYTES + size)
        if frame is None:
            return None
        if kind == _CONTINUATION:
            self._block_bytes += size
        else:
            self._block_bytes = size
        if kind == _CONTINUATION and self._block_bytes > self._max_header_bytes:
            raise ProtocolError(
                f"the HTTP/2 headers are too large: the limit is {self._max_header_bytes:,} bytes"
            )
        if kind == _SETTINGS:
            self._settings.update(frame[at : at + 2] for at in range(_HEAD_BYTES, len(frame), 6))
            if len(self._settings) > _MAX_SETTINGS:
                raise ProtocolError(f"an HTTP/2 frame has too many settings: the limit is {_MAX_SETTINGS}")
        return frame

    def _cut(self, size: int) -> bytes | None:
        if len(self.unread) < size:
            return None
        taken = bytes(self.unread[:size])
        del self.unread[:size]
        return taken


def is_graceful_goaway(frame: bytes) -> bool:
    """Return whether a frame is a GOAWAY without an error, after which calls in flight may finish."""
    return frame[3] == _GOAWAY and frame[13:17] == bytes(4)
