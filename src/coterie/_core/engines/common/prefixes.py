"""Ranges of keys in engines that order text by its UTF-8 bytes, which is the order of code points."""

from __future__ import annotations

__all__ = ["end_of"]


def end_of(prefix: str) -> str | None:
    """Return the first text beyond all that starts with `prefix`, or None when there is none."""
    while prefix:
        last = ord(prefix[-1]) + 1
        if last == 0xD800:
            last = 0xE000  # Surrogates are no characters.
        if last <= 0x10FFFF:
            return prefix[:-1] + chr(last)
        prefix = prefix[:-1]
    return None
