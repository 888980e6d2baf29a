"""The messages that make up a remote call, and the conversion of errors to and from messages.

Each message is a msgpack array that starts with its tag. The TCP wire uses other tags for additional messages
that open and close a connection.
"""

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

Id = Annotated[int, msgspec.Meta(ge=0)]
"""Identifies a call within its connection. The caller chooses it, and it fits in 64 bits."""


class CallRequest(msgspec.Struct, array_like=True, gc=False, tag=4):
    """Asks the peer to call `target`. `timeout_s` is the remaining time, or None for no limit.

    `credit` is None for a call with a single result. For a stream, it is the number of items that the peer
    may send before it needs more credit.
    """

    id: Id
    target: str
    timeout_s: float | None
    body: bytes
    metadata: Metadata | None = None
    credit: int | None = None


class ReceivedRequest(CallRequest, tag=4):
    """A `CallRequest` as passed to its handler.

    The receiver sets the additional fields, overwriting anything that the caller sent in them.
    """

    deadline: float | None = None
    peer: str = ""
    identity: str = ""


def as_received(messages: Any) -> Any:
    """Return the union type `messages` with `ReceivedRequest` replacing `CallRequest`, for decoding."""
    return reduce(or_, (ReceivedRequest if each is CallRequest else each for each in get_args(messages)))


class CallReply(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=5):
    """The result of the request `id`."""

    id: Id
    body: bytes


class ErrorReply(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=6):
    """The handler of the request or stream `id` raised an error."""

    id: Id
    code: str
    message: str
    hint: str
    outcome: str
    detail: bytes
    traceback: str


class Refusal(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=7):
    """The request or stream `id` was rejected before it reached a method.

    `code` gives the reason, such as `unavailable`, `overloaded` or `deadline_exceeded`. `not_found` and
    `invalid_argument` mean that the node does not know the method or one of its arguments.
    """

    id: Id
    code: str
    message: str
    hint: str = ""


class Cancel(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=8):
    """The caller is no longer waiting for the call `id`. This message gets no reply."""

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
    """A one-way message that may be lost."""

    body: bytes


class Goodbye(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=16):
    """The listener is draining and refuses new calls.

    The caller replies with its own `Goodbye` to confirm that it will send no more calls.
    """


CANCELLED = Failure(RemoteError.code, "the handler was cancelled")
"""The failure of a handler that cancelled itself."""


def failed(id_: int, failure: Failure) -> ErrorReply | Refusal:
    """Return the message that reports `failure` to the caller of the call `id_`."""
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
    """Return a short copy of `failed` without anything that may be too large or impossible to encode."""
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
    text = printable(f"the peer rejected the call: {message.message}")
    return kinds.get(message.code, Unavailable)(text, outcome=Outcome.NOT_APPLIED)


_MAX_PRINTABLE_CHARS = 500


def printable(text: str) -> str:
    """Return `text`, which a peer sent, as one short line without control characters."""
    cut = text if len(text) <= _MAX_PRINTABLE_CHARS else f"{text[:_MAX_PRINTABLE_CHARS]}..."
    if cut.isprintable():
        return cut
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode() for c in cut)


def too_large(size: int, limit: int, *, outcome: Outcome = Outcome.NOT_APPLIED) -> TooLarge:
    """Return the error for a message that is too large to send.

    For a reply, pass `Outcome.UNKNOWN`, because the handler has already run.
    """
    return TooLarge(
        f"a message must have at most {limit} bytes, got {size}",
        hint="split the message, or stream it",
        outcome=outcome,
    )
