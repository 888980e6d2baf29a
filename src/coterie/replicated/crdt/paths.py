"""The format of entries. The path says where an entry belongs within a value, and of which type it is.

A path has `.name:` for each enclosing field of a `Record`, then one byte for the type, then whatever the type
adds, such as the element of a set. So a node can store, merge and show values whose type it does not declare,
and no type ever reads the entries of another.
"""

import re
import struct
from collections.abc import Callable

import msgspec

from coterie._core.codec.hooks import UNREADABLE
from coterie._core.codec.records import record_decoder
from coterie.errors import CorruptData

from .dots import Dot, Positive

ADD_WINS = b"a"
REMOVE_WINS = b"w"
FLAG = b"f"
REGISTER = b"r"
MULTI_VALUE = b"m"
COUNTER = b"c"
DEADLINE = b"e"
"""The path of the entry that holds a key's expiry time."""

DOT = struct.Struct(">QQ")
"""The binary format of a dot (writer id, update number) inside a path."""

STAMP_BYTES = 6
"""The content of a register starts with the time of the write, in milliseconds since 1970."""
TOMBSTONE = b"\xc1"
"""The content that marks a removal from a set. MessagePack never uses this byte."""

# See `counters`.
RESET = b"-"
CLAIM = b"?"
FOLDED = b"="
read_total: Callable[[bytes], tuple[int, int]] = record_decoder(tuple[Positive, int], "a counter")
read_claim: Callable[[bytes], frozenset[Dot]] = record_decoder(
    frozenset[tuple[Positive, Positive]], "a counter"
)

_one_value = msgspec.msgpack.Decoder(msgspec.Raw).decode
_HEAD = re.compile(rb"(?:\.[^.:]+:){0,32}[a-z]")


def field(name: str) -> bytes:
    """Return the path segment for the `Record` field `name`."""
    return f".{name}:".encode()


def head(path: bytes) -> bytes:
    """Return the start of `path`: its field names and type tag. Raise `CorruptData` if it is malformed."""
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


def check(path: bytes, content: bytes | None) -> None:
    """Raise `CorruptData` unless an entry is well-formed. Entries of unknown types pass."""
    end = len(head(path))
    try:
        if content is None or _well_formed(path[end - 1 : end], path[end:], content):
            return
    except RecursionError:  # The limit depends on the process. A refusal would block all later changes.
        return
    except UNREADABLE:
        pass
    raise CorruptData(f"the entry {path[:40]!r} of a mergeable value is malformed")


def _well_formed(tag: bytes, rest: bytes, content: bytes) -> object:
    if tag in {ADD_WINS, REMOVE_WINS}:
        return _one_value(rest) and (
            not content or (tag, content) == (REMOVE_WINS, TOMBSTONE) or _one_value(content)
        )
    if tag == COUNTER:
        if rest == CLAIM:
            return read_claim(content)
        is_known = rest in {b"", FOLDED} or (rest[:1] == RESET and len(rest) == 1 + DOT.size)
        return is_known and read_total(content)
    if tag == REGISTER:
        return not rest and _one_value(content[STAMP_BYTES:])
    if tag == MULTI_VALUE:
        return not rest and _one_value(content)
    if tag == FLAG:
        return not rest and not content
    return True
