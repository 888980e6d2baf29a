"""A guard understands the errors of HTTP libraries."""

import asyncio
import urllib.error
from collections.abc import Callable
from contextlib import suppress
from email.message import Message

import httpx
import pytest
from virtual import virtual

from coterie.errors import Unavailable
from coterie.services.resilience import Guard, Policy

pytestmark = pytest.mark.ci

MakeError = Callable[[int, dict[str, str]], Exception]


def of_httpx(status: int, headers: dict[str, str]) -> Exception:
    request = httpx.Request("GET", "http://catalog.example")
    return httpx.HTTPStatusError("", request=request, response=httpx.Response(status, headers=headers))


def of_urllib(status: int, headers: dict[str, str]) -> Exception:
    message = Message()
    for name, value in headers.items():
        message[name] = value
    with urllib.error.HTTPError("http://catalog.example", status, "", message, None) as error:
        return error


class Api:
    """Raises `error` for its first `failures` requests, and records when each request arrived."""

    def __init__(self, error: Exception, failures: int = 1) -> None:
        self._error = error
        self._failures = failures
        self.requests: list[float] = []

    async def get(self) -> None:
        self.requests.append(asyncio.get_running_loop().time())
        if len(self.requests) <= self._failures:
            raise self._error


each_library = pytest.mark.parametrize("make_error", [of_httpx, of_urllib])


@each_library
@pytest.mark.parametrize(
    ("status", "opens"), [(404, False), (401, False), (429, True), (501, True), (503, True)]
)
@virtual
async def test_only_the_errors_of_an_unhealthy_server_open_the_breaker(
    make_error: MakeError, status: int, opens: bool
) -> None:
    error = make_error(status, {})
    api = Api(error, failures=30)
    guard = Guard()
    for _ in range(30):
        with suppress(type(error), Unavailable):
            await guard.run(api.get)
    assert (len(api.requests) < 30) is opens


@each_library
@pytest.mark.parametrize(
    ("status", "idempotent", "requests"), [(503, True, 2), (429, True, 2), (503, False, 1), (404, True, 1)]
)
@virtual
async def test_an_idempotent_function_is_retried_after_a_transient_status(
    make_error: MakeError, status: int, idempotent: bool, requests: int
) -> None:
    error = make_error(status, {})
    api = Api(error)
    with suppress(type(error)):
        await Guard().run(api.get, idempotent=idempotent)
    assert len(api.requests) == requests


async def test_an_idempotent_function_is_retried_after_a_refused_connection() -> None:
    attempts = 0

    async def get() -> None:
        nonlocal attempts
        attempts += 1
        async with httpx.AsyncClient(trust_env=False, verify=False) as http:
            await http.get("http://127.0.0.1:1")

    with pytest.raises(httpx.ConnectError):
        await Guard().run(get, idempotent=True)
    assert attempts == 3


@each_library
@pytest.mark.parametrize(
    ("headers", "wait_s"),
    [
        ({"retry-after": "3"}, 3),
        ({"Retry-After": "Sat, 02 Jan 2027 10:00:04 GMT", "Date": "Sat, 02 Jan 2027 10:00:00 GMT"}, 4),
        ({"Retry-After": "soon"}, 0),
    ],
)
@virtual
async def test_a_retry_waits_as_long_as_the_server_asks(
    make_error: MakeError, headers: dict[str, str], wait_s: float
) -> None:
    api = Api(make_error(429, headers))
    await Guard().run(api.get, idempotent=True)
    first, second = api.requests
    assert wait_s <= second - first < wait_s + 0.1


@pytest.mark.parametrize(("timeout_s", "wait"), [(5, "10"), (None, "86400")])
@virtual
async def test_a_call_fails_at_once_if_it_cannot_wait_that_long(timeout_s: float | None, wait: str) -> None:
    api = Api(of_httpx(429, {"Retry-After": wait}))
    with pytest.raises(httpx.HTTPStatusError):
        await Guard(Policy(timeout_s=timeout_s)).run(api.get, idempotent=True)
    assert len(api.requests) == 1
