"""The messages that make up a call, and the errors in them.

Each is a msgpack array that begins with its tag. The TCP wire adds messages of its own, with other tags:
those by which its two ends begin and end a connection.
"""

from __future__ import annotations

from functools import reduce
from operator import or_
from typing import Annotated, Any, get_args

import msgspec

from ...errors import (
    DeadlineExceeded,
    InvalidArgument,
    NotFound,
    Outcome,
    Overloaded,
    PermissionDenied,
    ProtocolError,
    RemoteError,
    TooLarge,
    Unavailable,
)
from ...ports.context import Metadata
from ...ports.wire import Failure

__all__ = [
    "CANCELLED",
    "CallReply",
    "CallRequest",
    "Cancel",
    "Credit",
    "Datagram",
    "End",
    "ErrorReply",
    "Goodbye",
    "ReceivedRequest",
    "Refusal",
    "StreamItem",
    "as_received",
    "brief",
    "failed",
    "failure_of",
    "printable",
    "refused",
    "too_large",
]

Id = Annotated[int, msgspec.Meta(ge=0)]
"""The number of a call on its connection, chosen by the caller. It has 64 bits at most."""


class CallRequest(msgspec.Struct, array_like=True, gc=False, tag=4):
    """Call `target`. `timeout_s` is the time that is left, None for no limit.

    `credit` is None for one result. For a stream it says how many items the peer may send for now.
    """

    id: Id
    target: str
    timeout_s: float | None
    body: bytes
    metadata: Metadata | None = None
    credit: int | None = None


class ReceivedRequest(CallRequest, tag=4):
    """A `CallRequest` as its handler gets it. The receiver sets these fields, whatever the caller sent."""

    deadline: float | None = None
    peer: str = ""
    identity: str = ""


def as_received(messages: Any) -> Any:
    """Return a union of messages with `ReceivedRequest` in the place of `CallRequest`, to decode them."""
    return reduce(or_, (ReceivedRequest if each is CallRequest else each for each in get_args(messages)))


class CallReply(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=5):
    """The result of the request `id`."""

    id: Id
    body: bytes


class ErrorReply(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=6):
    """The request or stream `id` ended with an error of its handler."""

    id: Id
    code: str
    message: str
    hint: str
    outcome: str
    detail: bytes
    traceback: str


class Refusal(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=7):
    """The request or stream `id` reached no method.

    `code` names the reason, such as `unavailable`, `overloaded` or `deadline_exceeded`. `not_found` and
    `invalid_argument` say that the node does not know the method or an argument.
    """

    id: Id
    code: str
    message: str
    hint: str = ""


class Cancel(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=8):
    """The caller no longer waits for `id`. There is no answer."""

    id: Id


class StreamItem(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=10):
    """The next item of the stream `id`."""

    id: Id
    body: bytes


class Credit(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=11):
    """The peer may send this many more items of the stream `id`."""

    id: Id
    items: int


class End(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=12):
    """The stream `id` is complete."""

    id: Id


class Datagram(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=13):
    """A message that may get lost."""

    body: bytes


class Goodbye(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=16):
    """The listener drains: it refuses new calls. The caller answers with the same: it sends no more."""


CANCELLED = Failure(RemoteError.code, "the handler was cancelled")
"""The failure of a handler that cancelled itself."""


def failed(id_: int, failure: Failure) -> ErrorReply | Refusal:
    """Return `failure` as it crosses the wire."""
    if failure.refused:
        return Refusal(id_, failure.code, failure.message, failure.hint)
    return ErrorReply(
        id_,
        failure.code,
        failure.message,
        failure.hint,
        failure.outcome.value,
        failure.detail,
        failure.traceback,
    )


def brief(failed: ErrorReply | Refusal) -> ErrorReply | Refusal:
    """Return `failed` without what may be too large, or is not valid text and cannot be encoded."""
    message = failed.message[:1000].encode("utf-8", "backslashreplace").decode()
    if isinstance(failed, Refusal):
        return Refusal(failed.id, failed.code, message)
    return ErrorReply(failed.id, failed.code, message, "", failed.outcome, b"", "")


def failure_of(message: ErrorReply) -> Failure:
    """Return the failure that `message` carries."""
    outcome = Outcome.NOT_APPLIED if message.outcome == Outcome.NOT_APPLIED.value else Outcome.UNKNOWN
    return Failure(
        message.code,
        message.message,
        hint=message.hint,
        outcome=outcome,
        detail=message.detail,
        traceback=message.traceback,
    )


def refused(message: Refusal) -> Exception:
    """Return the error for a call that the peer refused."""
    if message.code in {NotFound.code, InvalidArgument.code}:
        return Failure(
            message.code, message.message, hint=message.hint, outcome=Outcome.NOT_APPLIED, refused=True
        )
    kinds = {each.code: each for each in (Overloaded, DeadlineExceeded, PermissionDenied, ProtocolError)}
    text = printable(f"the peer refused the call: {message.message}")
    return kinds.get(message.code, Unavailable)(text, outcome=Outcome.NOT_APPLIED)


_MAX_SENTENCE = 500


def printable(text: str) -> str:
    """Return `text`, which a peer sent, as one short line without control characters."""
    cut = text if len(text) <= _MAX_SENTENCE else f"{text[:_MAX_SENTENCE]}..."
    if cut.isprintable():
        return cut
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode() for c in cut)


def too_large(size: int, limit: int, *, outcome: Outcome = Outcome.NOT_APPLIED) -> TooLarge:
    """Return the error for a message that is too large to be sent. For a reply `outcome` is unknown."""
    return TooLarge(
        f"{size} bytes in one message; the limit of the wire is {limit}",
        hint="send less at once, or stream it",
        outcome=outcome,
    )
