"""The limits of large maps. All backends share them, so a program that works on one works on all."""

from coterie.errors import TooLarge

from ..crdt import CrdtEntries, Delta

MAX_VALUE_BYTES = 1024 * 1024
MAX_ELEMENT_BYTES = 60_000
_ENTRY_BYTES = 40


def check_size(key: str, before: CrdtEntries, delta: Delta, after: CrdtEntries) -> None:
    """Raise `TooLarge` if a change exceeds the size limits. An oversized value may still shrink."""
    if any(len(path) > MAX_ELEMENT_BYTES for path, _, _ in delta.changes):
        raise TooLarge(f"an element of {key!r} has more than {MAX_ELEMENT_BYTES:,} bytes")
    size = _size(after)
    if size > MAX_VALUE_BYTES and size > _size(before):
        raise TooLarge(
            f"the value of {key!r} would have {size:,} bytes; the limit is {MAX_VALUE_BYTES:,}",
            hint="spread it over several keys",
        )


def _size(entries: CrdtEntries) -> int:
    return sum(len(path) + len(content) + _ENTRY_BYTES for path, _, _, content in entries)
