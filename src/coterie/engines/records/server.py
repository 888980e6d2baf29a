"""What a server must offer, and the kinds of records that it holds."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

from coterie._core.ranges import Timeout

from ..urls import ClientConfig, Prefix

__all__ = [
    "ALIVE",
    "END",
    "FENCE",
    "FORMAT",
    "KEY",
    "KINDS",
    "LONG",
    "SHORT",
    "STAMP",
    "BaseServer",
    "ConditionFailed",
    "RecordConfig",
    "RecordServer",
    "StoredRecord",
    "TransactionPlan",
]

KINDS = KEY, FENCE, STAMP, ALIVE, SHORT, LONG, FORMAT = b"k", b"f", b"s", b"a", b"t", b"l", b"v"
"""The first byte of a record's key. No scan spans two kinds."""
END = b"\xff"
"""Added to a prefix, it sorts after all keys with that prefix, since UTF-8 never has this byte."""


@dataclass(frozen=True, kw_only=True)
class RecordConfig(ClientConfig):
    """The login, and the bounds that the client keeps. Validated on construction."""

    server_name: str
    """What messages call the server, without credentials."""
    prefix: Prefix = "coterie"
    """The place of the data on the server. Programs that share data have the same."""
    operation_timeout_s: Timeout = 10.0
    """How long a request is tried before it fails."""
    max_in_flight: int = 64
    """How many requests are sent at a time; others wait."""
    max_waiting: int = 65_536
    """How many requests may wait; more are refused."""


class StoredRecord(NamedTuple):
    """`version` is the revision of the transaction that wrote it last."""

    key: bytes
    value: bytes
    version: int
    lease: int


@dataclass(frozen=True)
class TransactionPlan:
    """One transaction."""

    writes: dict[bytes, tuple[bytes, int] | None] = field(default_factory=dict)
    """A value with its lease, or None to delete the record if there is one."""
    guards: dict[bytes, int] = field(default_factory=dict)
    """The versions that records must have; 0 for no record."""
    present: list[bytes] = field(default_factory=list)
    """Records that must exist, at any version."""
    ranges: list[tuple[bytes, bytes, int]] = field(default_factory=list)
    """How many records there must be from one key up to another. Empty unless the server `checks_ranges`."""


class ConditionFailed(Exception):
    """The condition on the record `key` has failed, and nothing was applied. `KEY` alone is for a range."""

    def __init__(self, key: bytes) -> None:
        super().__init__(key)
        self.key: bytes = key


class BaseServer(Protocol):
    """Each method makes one attempt, and is linearizable.

    It raises `Unavailable` if another attempt may succeed, with the outcome `not_applied` only if that is
    certain. It never sends a transaction twice. It is cancelled only by a deadline or by `close`.
    """

    checks_ranges: bool

    async def get(self, keys: Sequence[bytes]) -> list[StoredRecord | None]:
        """Return the record of each of up to 32 keys."""
        ...

    async def scan(self, start: bytes, end: bytes, limit: int | None) -> tuple[list[StoredRecord], int]:
        """Return the first records from `start` up to `end` at one moment, in order, and its revision.

        That is at least the revision of each write and delete in the range so far, and below all later ones.
        """
        ...

    async def owned(self, lease: int) -> list[StoredRecord]:
        """Return the records that were written with a lease. Their values may be left out.

        No record joins a lease that is asked about, so they need not be read at one moment.
        """
        ...

    async def apply(self, plan: TransactionPlan) -> int:
        """Apply all of a plan and return its revision, or raise `ConditionFailed`."""
        ...

    async def close(self) -> None: ...


class RecordServer(BaseServer, Protocol):
    """A server whose watches scan again after each change."""

    def states(self, prefix: bytes) -> AsyncGenerator[tuple[list[StoredRecord], int], None]:
        """Yield a scan of all records with a prefix: now, and whenever they may have changed."""
        ...
