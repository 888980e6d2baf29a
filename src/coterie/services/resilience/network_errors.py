"""Interprets the errors of sockets and of the common HTTP libraries, without importing those libraries."""

import errno
import socket
import sys
from collections.abc import Mapping
from contextlib import suppress
from email.utils import parsedate_to_datetime
from operator import attrgetter
from typing import NamedTuple

from coterie.errors import CoterieError

_MAX_CAUSES = 10
_RETRYABLE_STATUSES = frozenset({429, 500, 502, 503, 504})
_RESPONSE_ERRORS = {
    ("aiohttp", "ClientResponseError"): attrgetter("status", "headers"),
    ("httpx", "HTTPStatusError"): attrgetter("response.status_code", "response.headers"),
    ("requests", "HTTPError"): attrgetter("response.status_code", "response.headers"),
    ("urllib.error", "HTTPError"): attrgetter("code", "headers"),
}
"""Maps each library's error for a bad response to a function that returns its status and its headers."""
_NO_ROUTE = frozenset({errno.EHOSTUNREACH, errno.ENETUNREACH})


class _Response(NamedTuple):
    status: int
    headers: Mapping[str, str]


def is_network_error(error: BaseException | None) -> bool:
    """Return whether a library's error stems from a network failure, or a retryable HTTP status."""
    for _ in range(_MAX_CAUSES):
        if error is None or isinstance(error, CoterieError):
            return False
        if isinstance(error, (ConnectionError, TimeoutError, socket.gaierror)):
            return True
        if _response_of(error).status in _RETRYABLE_STATUSES:
            return True
        if isinstance(error, OSError) and error.errno in _NO_ROUTE:
            return True
        if isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
        else:
            error = error.__cause__ or error.__context__
    return False


def is_client_error(error: BaseException) -> bool:
    """Return whether a healthy server has rejected or redirected this one request, as with a 404."""
    status = _response_of(error).status
    return 300 <= status < 500 and status not in _RETRYABLE_STATUSES


def retry_after_s(error: BaseException) -> float:
    """Return how many seconds the server has asked its caller to wait, or 0. See RFC 9110, section 10.2.3."""
    if isinstance(error, CoterieError):
        return error.retry_after_s or 0.0
    headers = _response_of(error).headers
    value = headers.get("Retry-After", "").strip()
    if value.isdecimal():
        return float(value)
    with suppress(TypeError, ValueError):  # A date is compared with the server's own clock.
        wait = parsedate_to_datetime(value) - parsedate_to_datetime(headers.get("Date", ""))
        return max(wait.total_seconds(), 0.0)
    return 0.0


def _response_of(error: BaseException) -> _Response:
    """Return the response that an HTTP library's error carries. Its status is 0 for any other error."""
    for (module, name), get_response in _RESPONSE_ERRORS.items():
        # A library that is not loaded has raised no error.
        if isinstance(error, getattr(sys.modules.get(module), name, ())):
            with suppress(AttributeError):  # The error was created without a response.
                status, headers = get_response(error)
                return _Response(int(status), headers or {})
    return _Response(0, {})
