"""Paths say where an entry belongs within a value, and of which type it is.

A path has `.name:` for each enclosing field of a `Record`, then one byte for the type, then whatever the type
adds, such as the element of a set. So a node can store, merge and show values whose type it does not declare,
and no type ever reads the entries of another.
"""

from __future__ import annotations

import re
import struct

from ..errors import CorruptData

ADD_WINS, REMOVE_WINS, FLAG, REGISTER, MULTI_VALUE, COUNTER = b"a", b"w", b"f", b"r", b"m", b"c"
TEXT, SEQUENCE = b"t", b"s"

DOT = struct.Struct(">QQ")
"""How a dot is written within a path."""

_HEAD = re.compile(rb"(?:\.[^.:]+:){0,32}[a-z]")


def field(name: str) -> bytes:
    """Return what a field adds to the path of its record."""
    return f".{name}:".encode()


def head(path: bytes) -> bytes:
    """Return `path` up to and including its type; raise `CorruptData` if it is malformed."""
    found = _HEAD.match(path)
    if found is None:
        raise CorruptData(f"an entry of a mergeable value has the malformed path {path[:40]!r}")
    return found[0]


def after(prefix: bytes) -> bytes:
    """Return the lowest path above all that start with `prefix`, which ends in ASCII."""
    return prefix[:-1] + bytes([prefix[-1] + 1])


def names(head: bytes) -> list[str]:
    """Return the names of the fields in the head of a path, from the outermost."""
    return [part[1:] for part in head.decode(errors="replace").split(":")[:-1]]
