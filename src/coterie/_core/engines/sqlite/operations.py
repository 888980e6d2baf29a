"""The writer's operations and their results. The leader and its followers use the same types."""

import asyncio
from collections.abc import Callable
from typing import Any

import msgspec

from ...errors import CoterieError, Outcome, Overloaded, error_of_code
from ...ports.log import Record
from ...ports.store import Commit


class DoCommit(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=0):
    """Applies a commit. The result is its revision."""

    commit: Commit


class GrantLease(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """Grants a lease. The result is its id."""

    ttl_s: float


class Renew(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2):
    """Resets a lease to its full TTL."""

    lease: int


class Revoke(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=3):
    """Ends a lease and deletes its entries."""

    lease: int


class Expire(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=4):
    """Removes the expired leases. The result is their count. Only the leader submits this."""


class CreateTopic(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=5):
    """Creates a topic unless it exists. The result is the topic's actual number of partitions."""

    topic: str
    partitions: int


class DeleteTopic(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=6):
    topic: str


class Append(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=7):
    """Appends records to a partition. The result is the offset of the last record."""

    topic: str
    partition: int
    records: tuple[Record, ...]


class Trim(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=8):
    """Deletes a partition's records below the offset `before`."""

    topic: str
    partition: int
    before: int


Operation = DoCommit | GrantLease | Renew | Revoke | Expire | CreateTopic | DeleteTopic | Append | Trim


class FailedOperation(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The serializable result of an operation that failed. `outcome` is a value of `Outcome`."""

    code: str
    message: str
    hint: str | None
    outcome: str


Result = int | FailedOperation


def failed(error: CoterieError) -> FailedOperation:
    """Convert `error` to a serializable result."""
    return FailedOperation(error.code, error.message, error.hint, error.outcome.value)


def resolve(future: asyncio.Future[int], result: Result) -> None:
    """Complete `future` with `result`, or with the error that it encodes, unless it is already done."""
    if future.done():
        return
    if isinstance(result, int):
        future.set_result(result)
    else:
        cls = error_of_code(result.code)
        future.set_exception(cls(result.message, hint=result.hint, outcome=Outcome(result.outcome)))


def overloaded(waiting: int) -> Overloaded:
    """Return the error for an operation that is rejected because the queue is full."""
    return Overloaded(f"too many pending writes: {waiting}", hint="reduce concurrency")


Callback = Callable[[Any, Result], None]
Request = tuple[Operation, Callback, Any, tuple[str, int] | None]
"""An item in the writer's queue: `(operation, callback, tag, origin)`.

The writer calls `callback(tag, result)`. `origin` is None for the leader's own operations. For a follower's
operation, it holds the session and the number up to which the follower has acknowledged results.
"""
