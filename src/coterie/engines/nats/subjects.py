"""The subjects that keys are stored under. Pure.

The store's stream has these subjects behind its name: `k.` for the keys of programs, `o.` for those of the
engine itself, `f.` for fences, `l.` for leases, `p.` for pages with the keys of leases, `j.` for who
looks at the leases, `w.` for what writers keep there, and `first`.

A `/` in a key becomes the dot between two tokens, so that the server can filter by a prefix that ends in `/`.
An empty token is written `%`, and whatever a subject cannot hold is written `%XX`.
"""

from __future__ import annotations

from functools import lru_cache
from urllib.parse import quote, unquote

__all__ = ["RESERVED", "fence_subject", "filter_of", "key_of", "lease_subject", "page_subject", "subject_of"]

RESERVED = "\0"
"""What the keys of the engine itself begin with. No key of a program can contain it."""
_PLAIN = "/!\"#$&'()+,:;<=?@[\\]^`{|}"
"""What needs no `%XX`, besides letters, digits, and `_-~`."""


@lru_cache(maxsize=4096)
def subject_of(key: str) -> str:
    """Return the subject of a key, without the name of the stream."""
    return ("o." if key.startswith(RESERVED) else "k.") + _encode(key)


def filter_of(prefix: str) -> tuple[str, str]:
    """Return the narrowest filter for all keys that start with `prefix`, and the prefix that it matches."""
    space = "o." if prefix.startswith(RESERVED) else "k."
    head, slash, _ = prefix.rpartition("/")
    return (f"{space}{_encode(head)}.>", head + slash) if slash else (f"{space}>", "")


def key_of(subject: str) -> str:
    """Return the key that `subject_of` was called with."""
    parts = ("" if part == "%" else part for part in subject[2:].split("."))
    return unquote("/".join(parts), errors="strict")


def fence_subject(name: str) -> str:
    """Return the subject that holds the newest token of a fence."""
    return "f." + _encode(name)


def lease_subject(lease: int) -> str:
    """Return the subject of a lease."""
    return f"l.{lease}"


def page_subject(lease: int, page: int) -> str:
    """Return the subject of a page with keys of a lease."""
    return f"p.{lease}.{page}"


def _encode(text: str) -> str:
    quoted = quote(text, safe=_PLAIN).replace(".", "%2E")
    return ".".join(token or "%" for token in quoted.split("/"))
