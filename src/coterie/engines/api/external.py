"""The `ExternalTopic` port: a topic that belongs to applications that do not use Coterie.

An external topic is read by offset, like a topic of the `Log`. However, its owner decides how many partitions
it has, how keys map to partitions, and how long records are retained.

Other applications can write data that a `Record` cannot represent. Engines convert such data as follows:

* Binary keys and headers go through `as_text` and `as_bytes`.
* A record without a value gets an empty value and the header `TOMBSTONE`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Coroutine, Sequence
from typing import Protocol, runtime_checkable

from coterie._core.ports.entropy import Entropy
from coterie._core.ports.log import Bounds, LogGuarantees, Record, Segment

from .queue import ExternalQueue

__all__ = [
    "ESCAPE",
    "TOMBSTONE",
    "ExternalTopic",
    "GroupMember",
    "HasGroups",
    "OpenTopic",
    "Rebalance",
    "as_bytes",
    "as_text",
]

ESCAPE = "\N{REPLACEMENT CHARACTER}"
"""The first character of a string that encodes binary data. See `as_text`."""
TOMBSTONE = ("coterie-tombstone", "true")
"""The header that marks a record without a value, which means that the record's key was deleted."""
_BINARY = re.compile(f"{ESCAPE}(?:[0-9a-f]{{2}})+")

Rebalance = Callable[[frozenset[int]], Coroutine[None, None, None]]
"""A callback that receives a member's new set of partitions, and returns once work on all others stops."""


def as_text(data: bytes) -> str:
    """Return `data` decoded as UTF-8 if it is text. Otherwise return `ESCAPE` followed by `data` in hex."""
    text = data.decode(errors="replace")  # Puts `ESCAPE` in place of invalid bytes.
    if ESCAPE in text or "\0" in text:
        return ESCAPE + data.hex()
    return text


def as_bytes(text: str) -> bytes:
    """Return the original bytes of a string that `as_text` produced."""
    if ESCAPE in text and _BINARY.fullmatch(text):
        return bytes.fromhex(text[1:])
    return text.encode()


class ExternalTopic(Protocol):
    """A topic of other applications. Its methods have the same contracts and errors as those of `Log`."""

    @property
    def guarantees(self) -> LogGuarantees: ...

    async def partitions(self) -> int:
        """Return the current number of partitions. Raises `NotFound` if the topic does not exist."""
        ...

    def partition_of(self, key: str, partitions: int) -> int:
        """Return the partition to which the broker's standard clients send `key`."""
        ...

    async def append(self, partition: int, records: Sequence[Record]) -> int: ...

    async def read(self, partition: int, offset: int, *, limit: int) -> Segment: ...

    async def wait(self, partition: int, offset: int) -> None: ...

    async def bounds(self, partition: int) -> Bounds: ...

    async def close(self) -> None: ...


class GroupMember(Protocol):
    """A member of a broker's native consumer group. It is assigned partitions, but does not read records."""

    async def run(self, rebalance: Rebalance) -> None:
        """Join the group and stay in it until cancelled. May be called again after an error."""
        ...

    async def committed(self, partition: int) -> int | None:
        """Return the offset at which the group resumes a partition, or None if it has committed none."""
        ...

    async def commit(self, partition: int, offset: int) -> None:
        """Mark all records below `offset` as handled. Raises `Unavailable` if the group refuses."""
        ...


@runtime_checkable
class HasGroups(Protocol):
    """An `ExternalTopic` whose broker assigns partitions to the members of consumer groups."""

    def member(self, group: str) -> GroupMember:
        """Return a new member of `group`, which has not joined yet."""
        ...


class OpenTopic(Protocol):
    """The function that opens an external topic, which belongs to applications that do not use Coterie."""

    def __call__(self, url: str, *, entropy: Entropy) -> ExternalTopic | ExternalQueue:
        """Return the topic at `url`. The topic connects on first use."""
        ...
