"""A client of a schema registry, and the wire format in which an event names its schema.

Source: the REST API and the wire format of Confluent's Schema Registry, which other registries also offer.
"""

from __future__ import annotations

import asyncio
import json
import ssl
from base64 import b64encode
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from functools import partial
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from typing import Any, TypeVar
from urllib.parse import quote, unquote, urlsplit
from uuid import UUID

from coterie._core.ports.engine import mask_url
from coterie._core.ports.tls import strict_tls
from coterie.engines.api.external import as_bytes
from coterie.errors import InvalidArgument, InvalidConfiguration, Outcome, Unavailable

from .base import Headers, SchemaPending

__all__ = ["Registry", "prefix_of", "split_prefix", "versions_path"]

T = TypeVar("T")

_ID_HEADER = "__value_schema_id"
_TIMEOUT_S = 5.0
_MAX_ANSWER_BYTES = 16 * 1024 * 1024
_MAX_LOOKUPS = 1000
_OUTAGE_S = 0.5
"""How long a failed schema lookup is cached if the registry was unavailable."""
_REFUSAL_S = 30.0
"""How long a failed schema lookup is cached if the registry rejected the request."""
_NO_SUCH_SCHEMA = 40403
_NO_SUCH_SUBJECT = (40401, 40402)


def prefix_of(schema_id: int) -> bytes:
    """Return the wire-format prefix of an event: a zero byte, followed by the schema id."""
    return b"\0" + schema_id.to_bytes(4)


def split_prefix(value: bytes, headers: Headers) -> tuple[str, bytes]:
    """Return the registry's path of the schema that an event names, and the rest of the event."""
    if _ID_HEADER in headers:  # The prefix has moved to a header.
        value = as_bytes(headers[_ID_HEADER]) + value
    if len(value) >= 5 and value[0] == 0 and value[1] < 0x80:
        return f"schemas/ids/{int.from_bytes(value[1:5])}", value[5:]
    if len(value) >= 17 and value[0] == 1:
        return f"schemas/guids/{UUID(bytes=value[1:17])}", value[17:]
    raise InvalidArgument(f"the value must begin with a schema id, got {value[:8]!r}")


def versions_path(subject: str) -> str:
    """Return the registry's path of the versions of `subject`."""
    return f"subjects/{quote(subject, safe='')}/versions"


class Registry:
    """A caching client for the schema registry at a URL such as `https://user:password@host:8081`.

    Transactions encode events synchronously. So lookups run in threads, and callers retry on `SchemaPending`.
    """

    def __init__(self, url: str) -> None:
        self._url = urlsplit(url)
        self._name = f"the schema registry at {mask_url(url)}"
        if self._url.scheme not in {"http", "https"} or not self._url.hostname:
            raise InvalidConfiguration(f"{self._name} has no HTTP URL", hint="write https://host:8081")
        self._headers = {"Content-Type": "application/vnd.schemaregistry.v1+json"}
        if self._url.username:
            login = unquote(f"{self._url.username}:{self._url.password or ''}")
            self._headers["Authorization"] = f"Basic {b64encode(login.encode()).decode()}"
        self._threads = ThreadPoolExecutor(4, thread_name_prefix="schema-registry")
        self._lookups: dict[str, tuple[Future[Any], float]] = {}

    def cached(self, key: str, load: Callable[[], T]) -> T:
        """Return `load()`, which runs once per key in a thread. Raises `SchemaPending` meanwhile."""
        lookup, began = self._lookups.get(key) or self._start(key, load)
        if not lookup.done():
            raise SchemaPending(f"{self._name} has not responded yet", lookup)
        error = lookup.exception()
        if error is None:
            result: T = lookup.result()
            return result
        cached_s = _OUTAGE_S if isinstance(error, Unavailable) else _REFUSAL_S
        if asyncio.get_running_loop().time() - began < cached_s:
            raise error.with_traceback(None)
        raise SchemaPending(str(error), self._start(key, load)[0])

    def _start(self, key: str, load: Callable[[], object]) -> tuple[Future[Any], float]:
        if len(self._lookups) >= _MAX_LOOKUPS:
            oldest = next(iter(self._lookups))
            lookup = self._lookups[oldest][0]
            if not lookup.done():
                raise SchemaPending(f"too many pending lookups at {self._name}: {_MAX_LOOKUPS}", lookup)
            del self._lookups[oldest]
        started = self._lookups[key] = self._threads.submit(load), asyncio.get_running_loop().time()
        return started

    def request(self, path: str, body: object = None) -> dict[str, Any]:
        """Get `path`, or post `body` to it, and return the answer. This blocks.

        Raises:
            InvalidArgument: there is no schema with this id.
            InvalidConfiguration: there is no such subject, or the registry refuses the schema.
            Unavailable: anything else, even a wrong URL or password. The event is not to blame for it.
        """
        connect: Callable[..., HTTPConnection] = HTTPConnection
        if self._url.scheme == "https":
            connect = partial(HTTPSConnection, context=strict_tls(ssl.create_default_context()))
        method = "GET" if body is None else "POST"
        data = None if body is None else json.dumps(body)
        try:
            with closing(connect(self._url.netloc.rpartition("@")[2], timeout=_TIMEOUT_S)) as connection:
                connection.request(method, f"{self._url.path.rstrip('/')}/{path}", data, self._headers)
                with connection.getresponse() as response:
                    status = response.status
                    text = response.read(_MAX_ANSWER_BYTES)
        except (OSError, HTTPException) as error:
            raise Unavailable(
                f"{self._name} did not respond: {error}", outcome=Outcome.NOT_APPLIED
            ) from error
        try:
            answer = dict(json.loads(text))
        except (ValueError, TypeError):
            answer = {}
        expected_field = "schema" if body is None else "id"
        if status == 200 and expected_field in answer:
            return answer
        message = f"{self._name} answers {path} with {status}: {answer.get('message', text[:100])}"
        if answer.get("error_code") == _NO_SUCH_SCHEMA:
            raise InvalidArgument(message)
        if answer.get("error_code") in _NO_SUCH_SUBJECT or status in {409, 422}:
            raise InvalidConfiguration(message, hint="check subject=, and register a compatible schema")
        raise Unavailable(message, hint="are its URL and the login right?", outcome=Outcome.NOT_APPLIED)
