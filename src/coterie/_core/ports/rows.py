"""The `Rows` port: a sharded, replicated table without transactions, for maps too large to copy.

A key has one row for each pair of path and writer. When two rows have the same path and writer, the row with
the higher number wins. A removal also has a number, and wins a tie. So writes may safely arrive twice, late
or out of order.
"""

from collections.abc import Sequence
from typing import Protocol

type Row = tuple[bytes, int, int, bytes]
"""A path, a writer, a number, and the content."""


class Rows(Protocol):
    """A replicated table of rows, grouped by key. The module docstring describes how writes merge.

    Without `quorum`, a single replica responds. A quorum read sees every quorum write. Methods raise
    `Unavailable`, or `InvalidConfiguration` if the server rejects the login.
    """

    @property
    def place(self) -> str:
        """A description of where the data is stored. It omits the server's address, which may change."""
        ...

    async def read(self, key: str, *, quorum: bool) -> list[Row]:
        """Return the rows of a key, in any order. Raises `TooLarge` if the server cannot read them all."""
        ...

    async def write(self, key: str, added: Sequence[Row], removed: Sequence[Row], *, quorum: bool) -> None:
        """Add and remove rows of a key. Each replica applies the write atomically."""
        ...

    async def close(self) -> None:
        """Release everything. Idempotent."""
        ...


class OpenRows(Protocol):
    """The function that opens an engine's `Rows`."""

    def __call__(self, url: str) -> Rows:
        """Return the `Rows` at `url`, which connect on first use. May raise `InvalidConfiguration`."""
        ...
