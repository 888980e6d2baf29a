"""The `ExternalTopic` port: one topic that belongs to programs that know nothing of Coterie.

It is read by offset, like a topic of the `Log`. But its owner decides how many partitions it has, which key
goes to which, and how long records are kept.

Other programs write things that a `Record` has no place for. Engines map them like this:

* Keys and headers that are not text go through `as_text` and `as_bytes`.
* A record without a value has an empty one, and the header `TOMBSTONE`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Coroutine, Sequence
from typing import Protocol, runtime_checkable

from .log import Bounds, LogGuarantees, Record, Segment

__all__ = [
    "ESCAPE",
    "TOMBSTONE",
    "ExternalTopic",
    "GroupMember",
    "HasGroups",
    "Rebalance",
    "as_bytes",
    "as_text",
]

ESCAPE = "\N{REPLACEMENT CHARACTER}"
"""The first character of text that stands for something else."""
TOMBSTONE = ("coterie-tombstone", "true")
"""The header of a record without a value, which says that its key was deleted."""
_BINARY = re.compile(f"{ESCAPE}(?:[0-9a-f]{{2}})+")

Rebalance = Callable[[frozenset[int]], Coroutine[None, None, None]]
"""Takes all partitions that a member now has, and returns when it has stopped working on any others."""


def as_text(data: bytes) -> str:
    """Return `data` decoded as UTF-8 if it is text. Otherwise return `ESCAPE` and its hexadecimal digits."""
    text = data.decode(errors="replace")  # Puts `ESCAPE` in place of invalid bytes.
    return ESCAPE + data.hex() if ESCAPE in text or "\0" in text else text


def as_bytes(text: str) -> bytes:
    """Return the bytes from which `as_text` made `text`."""
    return bytes.fromhex(text[1:]) if ESCAPE in text and _BINARY.fullmatch(text) else text.encode()


class ExternalTopic(Protocol):
    """A topic of other programs. Its methods have the contracts and errors of their namesakes in `Log`."""

    @property
    def guarantees(self) -> LogGuarantees: ...

    async def partitions(self) -> int:
        """Return the current number of partitions. Raises `NotFound` if the topic does not exist."""
        ...

    def partition_of(self, key: str, partitions: int) -> int:
        """Return the partition to which the broker's usual clients send `key`."""
        ...

    async def append(self, partition: int, records: Sequence[Record]) -> int: ...

    async def read(self, partition: int, offset: int, *, limit: int) -> Segment: ...

    async def wait(self, partition: int, offset: int) -> None: ...

    async def bounds(self, partition: int) -> Bounds: ...

    async def close(self) -> None: ...


class GroupMember(Protocol):
    """A member of one of the broker's own consumer groups. It gets partitions, and reads nothing itself."""

    async def run(self, rebalance: Rebalance) -> None:
        """Join the group, and stay in it until cancelled. It may be called again after an error."""
        ...

    async def committed(self, partition: int) -> int | None:
        """Return the offset at which the group resumes a partition, or None if it has committed none."""
        ...

    async def commit(self, partition: int, offset: int) -> None:
        """Tell the group that all records below `offset` are handled. Raises `Unavailable` if it refuses."""
        ...


@runtime_checkable
class HasGroups(Protocol):
    """An `ExternalTopic` whose broker assigns partitions to the members of consumer groups."""

    def member(self, group: str) -> GroupMember:
        """Return a new member of `group`, which has not joined yet."""
        ...
