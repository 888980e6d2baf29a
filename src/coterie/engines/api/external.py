"""The `ExternalTopic` port: a topic that belongs to applications that do not use Coterie.

An external topic is read by offset, like a topic of the `Log`. However, its owner decides how many partitions
it has, how keys map to partitions, and how long records are retained.

Other applications can write data that a `Record` cannot represent. Engines convert such data as follows:

* Binary keys and headers go through `as_text` and `as_bytes`.
* A record without a value gets an empty value and the header `TOMBSTONE`.
"""

import re
from collections.abc import Callable, Coroutine, Hashable, Mapping, Sequence
from typing import NamedTuple, Protocol, cast

from coterie._core.ports.log import Bounds, LogGuarantees, Record, Segment

from .queue import ExternalQueue

ESCAPE = "\N{REPLACEMENT CHARACTER}"
"""The first character of a string that encodes binary data. See `as_text`."""
TOMBSTONE = ("coterie-tombstone", "true")
"""The header that marks a record without a value, which means that the record's key was deleted."""
_BINARY = re.compile(f"{ESCAPE}(?:[0-9a-f]{{2}})+")

PartitionId = tuple[str, int]
"""Identifies a partition by the topic's name on its broker and the partition's number."""
Rebalance = Callable[[frozenset[PartitionId]], Coroutine[None, None, None]]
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


class TopicDescription(NamedTuple):
    """A topic's number of partitions, and the client's rights. A right that is unknown counts as granted."""

    partitions: int
    may_read: bool = True
    may_write: bool = True


class GroupDescription(NamedTuple):
    """The state of a consumer group. It exists while it has members or offsets."""

    exists: bool
    has_members: bool


class CommittedOffset(NamedTuple):
    """The offset at which a group resumes a partition, and the text that its committer stored with it."""

    offset: int
    metadata: str = ""


class ExternalTopic(Protocol):
    """A topic of other applications. Its methods have the same contracts and errors as those of `Log`."""

    @property
    def guarantees(self) -> LogGuarantees: ...

    @property
    def name(self) -> str:
        """The topic's name on its broker."""
        ...

    @property
    def id(self) -> str:
        """Identifies the topic as of the last request. It changes if the topic is created again."""
        ...

    async def describe(self) -> TopicDescription:
        """Ask the broker about the topic. Raises `NotFound` if it does not exist."""
        ...

    def partition_of(self, key: str, partitions: int) -> int:
        """Return the partition to which the broker's standard clients send `key`."""
        ...

    async def append(self, partition: int, records: Sequence[Record]) -> int: ...

    async def read(self, partition: int, offset: int, *, limit: int) -> Segment: ...

    async def wait(self, partition: int, offset: int) -> None:
        """Return once there is a record at `offset` or later, or the topic was recreated or truncated."""
        ...

    async def bounds(self, partition: int) -> Bounds: ...

    async def offset_at(self, partition: int, time: float) -> int:
        """Return the first offset whose timestamp is at least the Unix `time`, or the partition's end."""
        ...

    def group(self, name: str) -> ConsumerGroup:
        """Return a consumer group, without joining it. Topics that share clients return the same object."""
        ...


class ConsumerGroup(Protocol):
    """One of a broker's consumer groups. It assigns partitions and keeps offsets, but reads no records."""

    async def describe(self) -> GroupDescription:
        """Ask the brokers about the group. This may be expensive."""
        ...

    async def join(self, topics: Sequence[str], rebalance: Rebalance) -> None:
        """Be a member for `topics` until cancelled. May be called again after an error."""
        ...

    async def committed(self, partition: PartitionId) -> CommittedOffset | None:
        """Return the group's offset in a partition, if it has one. This needs no membership.

        Raises `PermissionDenied` if the client has no rights on the group.
        """
        ...

    async def commit(self, offsets: Mapping[PartitionId, CommittedOffset]) -> None:
        """Commit offsets as a member. Raises `Unavailable` if the group refuses."""
        ...

    async def reset(self, partition: PartitionId, offset: CommittedOffset) -> None:
        """Set an offset from outside the group. Raises `Unavailable` if the group has members."""
        ...


class _Closable(Protocol):
    async def close(self) -> None: ...


class SharedClients:
    """The clients of one node's external topics. Topics with the same brokers and login share them."""

    def __init__(self) -> None:
        self._clients: dict[Hashable, _Closable] = {}

    def get[C: _Closable](self, key: Hashable, create: Callable[[], C]) -> C:
        """Return the client for `key`, calling `create` the first time."""
        if key not in self._clients:
            self._clients[key] = create()
        return cast("C", self._clients[key])

    async def close(self) -> None:
        """Close all clients."""
        while self._clients:
            _, client = self._clients.popitem()
            await client.close()


class OpenTopic(Protocol):
    """The function that opens an external topic, which belongs to applications that do not use Coterie."""

    def __call__(
        self, url: str, *, settings: Mapping[str, object], clients: SharedClients
    ) -> ExternalTopic | ExternalQueue:
        """Return the topic at `url`, which connects on first use. `settings` are for the client library."""
        ...
