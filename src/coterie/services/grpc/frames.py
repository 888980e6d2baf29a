"""Cuts what a client sends into frames of HTTP/2 (RFC 9113, 4.1), before h2 sees it.

h2 holds a frame of any size until it is whole, keeps each setting that it does not know, and takes a client's
polite GOAWAY for the end of all calls.
"""

from __future__ import annotations

from h2.exceptions import ProtocolError

__all__ = ["Frames", "is_farewell"]

_PREFACE_BYTES, _HEAD_BYTES = 24, 9
_SETTINGS, _GOAWAY, _CONTINUATION = 4, 7, 9
_MAX_FRAME_BYTES = 16 * 1024
_MAX_SETTINGS = 32
"""How many different ones a client may name. HTTP/2 defines six."""


class Frames:
    """The input of one connection. A block of headers may have `max_header_bytes`, in all its frames."""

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
        size, kind = int.from_bytes(self.unread[:3]), self.unread[3]
        if size > _MAX_FRAME_BYTES:
            raise ProtocolError("a frame is too large")
        if (frame := self._cut(_HEAD_BYTES + size)) is None:
            return None
        self._block_bytes = size + (self._block_bytes if kind == _CONTINUATION else 0)
        if kind == _CONTINUATION and self._block_bytes > self._max_header_bytes:
            raise ProtocolError("the headers are too large")
        if kind == _SETTINGS:
            self._settings.update(frame[at : at + 2] for at in range(_HEAD_BYTES, len(frame), 6))
            if len(self._settings) > _MAX_SETTINGS:
                raise ProtocolError("there are too many settings")
        return frame

    def _cut(self, size: int) -> bytes | None:
        if len(self.unread) < size:
            return None
        taken = bytes(self.unread[:size])
        del self.unread[:size]
        return taken


def is_farewell(frame: bytes) -> bool:
    """Return whether a frame is a GOAWAY without an error: the calls that have begun may end."""
    return frame[3] == _GOAWAY and frame[13:17] == bytes(4)
