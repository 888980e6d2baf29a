"""The interface that a server implements in order to back a Store, and the kinds of records it holds."""

from collections.abc import AsyncGenerator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

from coterie._core.ranges import Timeout

from ..urls import ClientConfig, Prefix

KEY = b"k"
"""The key prefix of the records that hold the Store's entries."""
FENCE = b"f"
"""The key prefix of the records that hold the greatest token of each fence."""
STAMP = b"s"
"""The key prefix of the records that are rewritten whenever a key is created, for checks of ranges."""
ALIVE = b"a"
"""The key prefix of the records that exist for as long as their lease is valid."""
SHORT = b"t"
"""The key prefix of the records that track when a lease expires, for leases of up to a minute."""
LONG = b"l"
"""The key prefix of the records that track when a lease expires, for leases of more than a minute."""
FORMAT = b"v"
"""The key of the record that holds the version of the storage format."""
KINDS = (KEY, FENCE, STAMP, ALIVE, SHORT, LONG, FORMAT)
"""The kinds of records. A record's kind is the first byte of its key, and no scan spans two kinds."""
END = b"\xff"
"""`prefix + END` sorts after all keys with that prefix, because UTF-8 never contains this byte."""


@dataclass(frozen=True, kw_only=True)
class RecordConfig(ClientConfig):
    """The login, and the client's limits. Validated on construction."""

    server_name: str
    """The server's name, without credentials, for use in error messages."""
    prefix: Prefix = "coterie"
    """The namespace of the data on the server. Programs that share data use the same prefix."""
    operation_timeout_s: Timeout = 10.0
    """How long a request is tried before it fails."""
    max_in_flight: int = 64
    """How many requests are sent at a time; others wait."""
    max_waiting: int = 65_536
    """How many requests may wait; more are refused."""


class StoredRecord(NamedTuple):
    """A record as read from the server. `version` is the revision of the transaction that last wrote it."""

    key: bytes
    value: bytes
    version: int
    lease: int


class RecordWrite(NamedTuple):
    """The new value of a record, and the lease that the record expires with, or 0 for none."""

    value: bytes
    lease: int = 0


TOUCH = RecordWrite(b"")
"""An empty write, whose only purpose is to give a record a new version."""


@dataclass(frozen=True)
class TransactionPlan:
    """The writes of one atomic transaction, and the conditions under which the server applies them."""

    writes: dict[bytes, RecordWrite | None] = field(default_factory=dict)
    """By key, the record's new value and lease, or None to delete the record if it exists."""
    guards: dict[bytes, int] = field(default_factory=dict)
    """By key, the version that a record must have for the transaction to apply. 0 means absent."""
    present: list[bytes] = field(default_factory=list)
    """The keys of records that must exist, at any version."""
    ranges: list[tuple[bytes, bytes, int]] = field(default_factory=list)
    """Conditions `(start, end, count)`: the key range `[start, end)` must hold exactly `count` records.

    A server receives these only if its `checks_ranges` is true.
    """


class ConditionFailed(Exception):
    """A transaction was not applied, because its condition on the record `key` did not hold.

    If a condition on a range has failed, `key` is the bare prefix `KEY`.
    """

    def __init__(self, key: bytes) -> None:
        super().__init__(key)
        self.key: bytes = key


class BaseServer(Protocol):
    """A server that stores versioned records. Each method makes one attempt, and is linearizable.

    A method raises `Unavailable` if another attempt may succeed, with the outcome `not_applied` only if that
    is certain. It never sends a transaction twice, and is cancelled only by a deadline or by `close`.
    """

    checks_ranges: bool

    async def get(self, keys: Sequence[bytes]) -> list[StoredRecord | None]:
        """Return the record of each of up to 32 keys."""
        ...

    async def scan(self, start: bytes, end: bytes, limit: int | None) -> tuple[list[StoredRecord], int]:
        """Return a snapshot of the first `limit` records in `[start, end)`, in order, and its revision.

        The revision is at least that of each earlier write or delete in the range, and below all later ones.
        """
        ...

    async def owned(self, lease: int) -> list[StoredRecord]:
        """Return the records that were written with a lease. Their values may be left out.

        The lease is already revoked and can gain no records, so the read need not be a snapshot.
        """
        ...

    async def apply(self, plan: TransactionPlan) -> int:
        """Apply a transaction atomically and return its revision, or raise `ConditionFailed`."""
        ...

    async def close(self) -> None: ...


class RecordServer(BaseServer, Protocol):
    """A `BaseServer` that also supports watches, by scanning a prefix again after each change."""

    def states(self, prefix: bytes) -> AsyncGenerator[tuple[list[StoredRecord], int]]:
        """Yield a scan of all records with a prefix: now, and whenever they may have changed."""
        ...
