"""The key that shows which entries an import has written: their versions say nothing about their age."""

from __future__ import annotations

__all__ = ["move_key"]


def move_key(app: str) -> str:
    """Return the key of the record of an app's last import, which is written after all that it imports."""
    return f"{app}/moved"
