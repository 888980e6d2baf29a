"""`Rows`: a sharded, replicated table without transactions, for maps that are too large to copy.

A key has one row for each path and writer. Of two such rows, the one with the higher number wins. A removal
also has a number, and wins a tie. So a write may arrive twice, late or out of order.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol, TypeAlias

__all__ = ["OpenRows", "Row", "Rows"]

Row: TypeAlias = tuple[bytes, int, int, bytes]
"""A path, a writer, a number, and the content."""


class Rows(Protocol):
    """Without `quorum`, one replica answers. A read at a quorum sees every write at a quorum.

    Methods raise `Unavailable`, and `InvalidConfiguration` if the server refuses the login.
    """

    @property
    def place(self) -> str:
        """Where the data is, in words. It has no address, since that may change."""
        ...

    async def read(self, key: str, *, quorum: bool) -> list[Row]:
        """Return the rows of a key, in any order. Raises `TooLarge` if the server cannot read them all."""
        ...

    async def write(self, key: str, added: Sequence[Row], removed: Sequence[Row], *, quorum: bool) -> None:
        """Add and remove rows of a key. Each replica does all of that or nothing."""
        ...

    async def close(self) -> None:
        """Release everything. Idempotent."""
        ...


class OpenRows(Protocol):
    """The function that opens such an engine."""

    def __call__(self, url: str) -> Rows:
        """Return the rows at `url`. It connects when it is first used. Raises `InvalidConfiguration`."""
        ...
