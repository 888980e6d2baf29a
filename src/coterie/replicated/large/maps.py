"""`LargeMap`: an eventual map with `copied=False`, as programs use it."""

from __future__ import annotations

from typing import Any, NoReturn, TypeVar

from coterie.errors import TooLarge, Unsupported
from ..crdt import Delta, Entries, Mergeable
from ..merged.maps import MergedMap

__all__ = ["LargeMap", "check_size"]

M = TypeVar("M", bound=Mergeable)

MAX_VALUE_BYTES = 1024 * 1024
MAX_ELEMENT_BYTES = 60_000
_ENTRY_BYTES = 40

_UNSUPPORTED = {
    "consistency": "has no sessions, so it cannot be causal",
    "ttl_s": "cannot expire",
}


class LargeMap(MergedMap[M]):
    """Every backend refuses what some backend cannot do. So a program that works on one works on all."""

    def __init__(self, name: str, tp: type[M], **options: Any) -> None:
        super().__init__(name, tp, **options)
        for option, reason in _UNSUPPORTED.items():
            if options[option] not in (None, "eventual"):
                raise self._refusal(reason)

    def scan(self, *_: object, **__: object) -> NoReturn:
        """Raise `Unsupported`."""
        raise self._refusal("cannot be scanned")

    def watch(self, *_: object, **__: object) -> NoReturn:
        """Raise `Unsupported`."""
        raise self._refusal("cannot be watched")

    def _refusal(self, reason: str) -> Unsupported:
        return Unsupported(
            f"the map {self.name!r} has copied=False, and {reason}",
            hint="use a copied or a strong map for that",
        )


def check_size(key: str, before: Entries, delta: Delta, after: Entries) -> None:
    """Raise `TooLarge` for a change that no backend need take. A value that is too large can still shrink."""
    if any(len(path) > MAX_ELEMENT_BYTES for path, _, _ in delta.changes):
        raise TooLarge(f"an element of {key!r} has more than {MAX_ELEMENT_BYTES:,} bytes")
    if (size := _size(after)) > MAX_VALUE_BYTES and size > _size(before):
        raise TooLarge(
            f"the value of {key!r} would have {size:,} bytes; the limit is {MAX_VALUE_BYTES:,}",
            hint="spread it over several keys",
        )


def _size(entries: Entries) -> int:
    return sum(len(path) + len(content) + _ENTRY_BYTES for path, _, _, content in entries)
