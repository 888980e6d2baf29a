"""What a route needs from an HTTP client. Tests and simulations replace the client."""

from collections.abc import AsyncIterator, Mapping
from contextlib import AbstractAsyncContextManager
from typing import NamedTuple, Protocol

from coterie.errors import NotFound, Outcome, PermissionDenied, TooLarge, Unavailable

from ..spec import UnreadableResult


class NotSent(Unavailable):
    """The request has not left this process, so not even a proxy can have delivered it."""

    default_outcome = Outcome.NOT_APPLIED


class ConnectionBroke(Unavailable):
    """The connection has ended before the response, so the request may have had an effect."""


class TokenRefused(PermissionDenied):
    """Another app has refused this app's token, or the token lacks a role."""


class NoRoute(NotFound):
    """The gateway at the provider's URL has no such method: it belongs to another app or release."""


class ResponseTooLarge(TooLarge):
    """A call may have succeeded, but its response is over the limit."""


NEEDS_OPERATOR = (TokenRefused, NoRoute, UnreadableResult, ResponseTooLarge)
"""The errors of a call that only an operator can fix. They park durable work, which failing would undo."""


class Request(NamedTuple):
    """A POST request. `path` is relative to the provider's URL."""

    path: str
    headers: Mapping[str, str]
    body: bytes
    timeout_s: float
    """The time limit of the whole exchange, including the body of the response."""
    is_retry: bool = False
    is_endless: bool = False
    """Whether this is a stream without a deadline. A gateway sends the head of a stream without delay."""


class Response(NamedTuple):
    """A response from the provider's gateway, or from a proxy in front of it."""

    status: int
    content_type: str
    """The media type, without parameters."""
    retry_after: str
    chunks: AsyncIterator[bytes]


class Transport(Protocol):
    """Sends requests to one provider, with this app's credentials."""

    @property
    def location(self) -> str:
        """Where the requests go, for messages. It contains no credentials."""
        ...

    def post(self, request: Request) -> AbstractAsyncContextManager[Response]:
        """Send a request. Leaving the block before the end of the response cancels the request.

        Raises `NotSent`, `TimeoutError` or `ConnectionBroke`.
        """
        ...

    async def close(self) -> None:
        """Close all connections. Idempotent."""
        ...
