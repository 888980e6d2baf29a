"""The hooks for Starlette's `TestClient` and httpx's `ASGITransport`.

Both put a wrapper around the app. So the trials begin on the event loop of the real request, which is the
only one that can use the test's async connections.
"""

import asyncio
import copy
import re
import sys
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace
from typing import Any, ClassVar

import anyio

from ..orms import BEFORE_SUCCESS
from ..session import Session
from ..trial import Trial

type _Message = dict[str, Any]
type _App = Callable[..., Awaitable[None]]

_ID_IN_PATH = re.compile(r"/([0-9]+|[0-9a-f-]{32,})(?=/|$)")
_HAS_KNOWN_CLIENT: ContextVar[bool] = ContextVar("coterie.races.has_known_client", default=False)


def _endpoint_of(app: Any, scope: _Message) -> Any:
    """Return the function that handles a request, or None."""
    if not hasattr(app, "routes"):
        return _endpoint_of(app.app, scope) if hasattr(app, "app") else None  # A middleware.
    # Newer versions of FastAPI nest the routers that an app includes.
    flatten = getattr(sys.modules.get("fastapi.routing"), "iter_route_contexts", iter)
    for route in flatten(app.routes):
        match, child = route.matches(scope)
        if match.name == "FULL":
            return _endpoint_of(child["endpoint"], scope | child) or child["endpoint"]
    return None


def _subject_of(app: object, method: str, path: str) -> str:
    try:
        scope = {"type": "http", "method": method, "path": path, "root_path": "", "headers": []}
        endpoint = _endpoint_of(app, scope)
        return f"{method} {endpoint.__module__}.{endpoint.__name__}"
    except Exception:  # noqa: BLE001 - there is no such route, or the app is not Starlette's
        return f"{method} {_ID_IN_PATH.sub('/{id}', path)}"


async def _send(app: _App, scope: _Message, body: bytes) -> object:
    """Make a request, including its background tasks."""
    response = SimpleNamespace(status_code=500)
    unread: list[_Message] = [{"type": "http.request", "body": body}]
    has_responded = asyncio.Event()

    async def receive() -> _Message:
        if unread:
            return unread.pop()
        await has_responded.wait()
        return {"type": "http.disconnect"}

    async def send(message: _Message) -> None:
        if message["type"] == "http.response.start":
            response.status_code = message["status"]
            if response.status_code < 400:
                await asyncio.to_thread(BEFORE_SUCCESS.get())  # On this stack, a middleware would be blamed.
        elif message["type"] == "http.response.body" and not message.get("more_body"):
            has_responded.set()

    await app({key: copy.copy(value) for key, value in scope.items()}, receive, send)
    return response


@dataclass
class _TryingFirst:
    """An ASGI app for one request. It tries the request before it passes it on, if `body` is set."""

    app: _App
    session: Session
    subject: str
    body: bytes | None

    in_flight: ClassVar[int] = 0
    is_trying: ClassVar[bool] = False

    async def __call__(self, scope: _Message, *streams: object) -> None:
        # A concurrent request might share the trial's connection, and commit its writes.
        while _TryingFirst.is_trying:  # noqa: ASYNC110 - the requests may be on different event loops
            await anyio.sleep(0.01)
        token = _HAS_KNOWN_CLIENT.set(True)
        _TryingFirst.in_flight += 1
        try:
            if self.body is not None:
                await self._try(partial(_send, self.app, scope, self.body), scope["path"])
            await self.app(scope, *streams)
        finally:
            _TryingFirst.in_flight -= 1
            _HAS_KNOWN_CLIENT.reset(token)

    async def _try(self, send: Callable[[], Any], path: str) -> None:
        if _TryingFirst.in_flight > 1:
            self.session.skip(self.subject, "it is sent while another request is in progress")
            return
        search = partial(self.session.try_call, self.subject, lambda: asyncio.run(send()), path)
        _TryingFirst.is_trying = True
        try:
            if "sqlalchemy.ext.asyncio" in sys.modules and "greenlet" in sys.modules:
                await sys.modules["sqlalchemy.util"].greenlet_spawn(search)
            else:
                search()
        finally:
            _TryingFirst.is_trying = False


def _wrapped(transport: Any, session: Session, subject: str, body: bytes | None) -> object:
    if Trial.is_running:
        return transport
    own = copy.copy(transport)
    own.app = _TryingFirst(transport.app, session, subject, body)
    return own


def on_starlette_request(
    transport: Any, session: Session, original: Callable[..., object], request: Any
) -> object:
    """Intercept the transport of Starlette's and FastAPI's `TestClient`."""
    if request.url.scheme in {"ws", "wss"}:
        return original(transport, request)
    subject = _subject_of(transport.app, request.method, request.url.path)
    body = request.read() if session.wants(subject) else None
    return original(_wrapped(transport, session, subject, body), request)


async def on_httpx_request(
    transport: Any, session: Session, original: Callable[..., Awaitable[object]], request: Any
) -> object:
    """Intercept `ASGITransport`."""
    subject = _subject_of(transport.app, request.method, request.url.path)
    body = await request.aread() if session.wants(subject) else None
    return await original(_wrapped(transport, session, subject, body), request)


async def on_any_request(
    app: object, session: Session, original: _App, scope: _Message, *streams: object, **named: object
) -> None:
    """Intercept a Starlette app, to list the requests that no other hook has seen."""
    if scope["type"] == "http" and not _HAS_KNOWN_CLIENT.get():
        subject = _subject_of(app, scope.get("method", ""), scope.get("path", ""))
        session.skip(subject, "it is sent by a client other than TestClient or httpx's ASGITransport")
    await original(app, scope, *streams, **named)
