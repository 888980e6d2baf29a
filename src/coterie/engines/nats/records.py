"""What the messages of the store's stream hold. Pure.

All keys that a commit writes have its revision as their version: the sequence of its last message. So each
message says how many of its commit follow. The keys of a commit are in order, and each message says how much
its key has in common with the next: that tells a watch of a prefix whether another of its changes follows.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import NamedTuple

from ...errors import CorruptData
from ...ports.store import ABSENT
from .subjects import subject_of

__all__ = ["Changes", "Message", "SubjectRecord", "decode", "encode", "encode_changes"]

_HEAD = struct.Struct(">?HHQ")
"""Whether there is a value, how many messages follow, how much the keys share, and the lease."""

Changes = dict[str, tuple[bytes | None, int]]
"""What a commit writes: by key a value, or None to delete it, and a lease."""


class Message(NamedTuple):
    """A message to store. The subject is without the name of the stream."""

    subject: str
    data: bytes


class SubjectRecord(NamedTuple):
    """The newest message of a subject. One that has none has a record with the sequence 0."""

    sequence: int = 0
    value: bytes | None = None
    """None if there is no entry."""
    lease: int = 0
    following: int = 0
    shared: int = 0
    """How many characters the commit's next key has in common with this one, plus 1; 0 if there is none."""

    @property
    def revision(self) -> int:
        """The revision of the commit that wrote or deleted the entry."""
        return self.sequence + self.following

    @property
    def version(self) -> int:
        """The version that a `Check` names."""
        return ABSENT if self.value is None else self.revision


def encode(value: bytes | None, lease: int = 0, following: int = 0, shared: int = 0) -> bytes:
    """Return the data of a message."""
    return _HEAD.pack(value is not None, following, shared, lease) + (value or b"")


def decode(sequence: int, data: bytes) -> SubjectRecord:
    """Return the record that a message holds. Raises `CorruptData` for what this engine has not written."""
    if len(data) < _HEAD.size:
        raise CorruptData(f"the message {sequence} of the store's stream holds no entry")
    present, following, shared, lease = _HEAD.unpack_from(data)
    return SubjectRecord(sequence, data[_HEAD.size :] if present else None, lease, following, shared)


def encode_changes(changes: Changes) -> Iterator[Message]:
    """Return the messages of a commit."""
    keys = sorted(changes)
    for index, key in enumerate(keys, 1):
        shared = _shared(key, keys[index]) + 1 if index < len(keys) else 0
        value, lease = changes[key]
        yield Message(subject_of(key), encode(value, lease, len(keys) - index, shared))


def _shared(one: str, other: str) -> int:
    """Return how many characters two texts begin with in common."""
    pairs = enumerate(zip(one, other, strict=False))
    return next((index for index, (here, there) in pairs if here != there), min(len(one), len(other)))
