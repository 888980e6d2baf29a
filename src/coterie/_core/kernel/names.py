"""How names that a program chooses while it runs become parts of keys."""

from __future__ import annotations

__all__ = ["quoted", "unquoted"]


def quoted(name: str) -> str:
    """Return `name` without a slash, so that no name is a part of the path of another."""
    return name.replace("%", "%25").replace("/", "%2F")


def unquoted(text: str) -> str:
    """Undo `quoted`."""
    return text.replace("%2F", "/").replace("%25", "%")
