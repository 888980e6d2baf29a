"""The encoding of an entry's expiry time in its stored value.

An expiring value consists of `EXPIRING`, the deadline as 8 bytes of milliseconds since 1970, and the value.
"""

from typing import Final, Literal

from ..errors import InvalidArgument
from ..ports.store import Entry

Ttl = float | Literal["keep"] | None
KEEP: Final = "keep"
"""The `ttl_s` with which a write keeps the entry's existing deadline."""

EXPIRING = b"\xc1t"
"""The prefix of an expiring value. No MessagePack value starts with these bytes."""
_HEADER = len(EXPIRING) + 8
_MAX_TTL_S = 100 * 365 * 86_400


def check_ttl(ttl_s: object) -> None:
    """Raise `InvalidArgument` unless `ttl_s` is a valid time to live."""
    if isinstance(ttl_s, bool) or not isinstance(ttl_s, (int, float)) or not 0 < ttl_s <= _MAX_TTL_S:
        raise InvalidArgument(
            f"ttl_s must be a number of seconds above 0 and up to 100 years, got {ttl_s!r}",
            hint='leave it out to keep the entry forever; "keep" keeps the deadline that the entry has',
        )


def deadline_of(entry: Entry | None) -> int:
    """Return when an entry expires, in milliseconds since 1970, or 0 if it never does."""
    if entry is None or not entry.value.startswith(EXPIRING):
        return 0
    return int.from_bytes(entry.value[len(EXPIRING) : _HEADER])


def expires_at(entry: Entry) -> float | None:
    """Return when an entry expires, in seconds since 1970, or None if it never does."""
    return deadline_of(entry) / 1000 or None


def with_deadline(value: bytes, deadline_ms: int) -> bytes:
    """Prefix `value` with a deadline, unless `deadline_ms` is 0."""
    return EXPIRING + deadline_ms.to_bytes(8) + value if deadline_ms else value


def without_deadline(value: bytes) -> bytes:
    """Undo `with_deadline`."""
    return value[_HEADER:] if value.startswith(EXPIRING) else value
