"""The operations that the writer does, and their results: the same in one process and between processes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import msgspec

from ...errors import CoterieError, Outcome, Overloaded, error_of_code
from ...ports.log import Record
from ...ports.store import Commit

__all__ = [
    "Append",
    "CreateTopic",
    "DeleteTopic",
    "DoCommit",
    "Expire",
    "FailedOperation",
    "GrantLease",
    "Operation",
    "Renew",
    "Request",
    "Result",
    "Revoke",
    "Trim",
    "failed",
    "overloaded",
    "resolve",
]


class DoCommit(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=0):
    """Results in the commit's revision."""

    commit: Commit


class GrantLease(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """Results in the lease's id."""

    ttl_s: float


class Renew(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2):
    lease: int


class Revoke(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=3):
    lease: int


class Expire(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=4):
    """End the leases whose time is over. Results in their number. Only the leader submits it."""


class CreateTopic(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=5):
    """Results in the number of partitions that the topic has."""

    topic: str
    partitions: int


class DeleteTopic(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=6):
    topic: str


class Append(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=7):
    """Results in the offset of the last record."""

    topic: str
    partition: int
    records: tuple[Record, ...]


class Trim(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=8):
    topic: str
    partition: int
    before: int


Operation = DoCommit | GrantLease | Renew | Revoke | Expire | CreateTopic | DeleteTopic | Append | Trim


class FailedOperation(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An error as a result. `outcome` is a value of `Outcome`."""

    code: str
    message: str
    hint: str | None
    outcome: str


Result = int | FailedOperation


def failed(error: CoterieError) -> FailedOperation:
    """Return `error` as a result."""
    return FailedOperation(error.code, error.message, error.hint, error.outcome.value)


def resolve(future: asyncio.Future[int], result: Result) -> None:
    """End `future` with `result`, or with the error that it stands for, unless its caller has left."""
    if future.done():
        return
    if isinstance(result, int):
        future.set_result(result)
    else:
        cls = error_of_code(result.code)
        future.set_exception(cls(result.message, hint=result.hint, outcome=Outcome(result.outcome)))


def overloaded(waiting: int) -> Overloaded:
    """Return the error of an operation that exceeds the limit of the queue."""
    return Overloaded(f"{waiting} operations wait to be written", hint="write less at once")


Callback = Callable[[Any, Result], None]
Request = tuple[Operation, Callback, Any, tuple[str, int] | None]
"""An operation; what to call with its tag and its result; the tag; and, for an operation of a follower,
the session and the number up to which the follower has acknowledged results."""
