"""The hooks for the test clients of Django, REST framework, WebTest and Django Ninja."""

import contextvars
import copy
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from io import BytesIO
from typing import Any

from asgiref.sync import async_to_sync, sync_to_async
from django.core.exceptions import ObjectDoesNotExist
from django.core.handlers.wsgi import get_path_info
from django.db.models import Model
from django.test.client import FakePayload
from django.urls import resolve

from ..session import Session
from .wsgi import peek_at_body


def _subject_of(method: str, path: str) -> str:
    """Return a view's name in the report. The name of the URL tells apart views that share a class."""
    try:
        match = resolve(path)
    except Exception:  # noqa: BLE001 - the request itself reports it, or its middleware chooses other URLs
        return f"{method} (a URL outside ROOT_URLCONF)"
    subject = f"{method} {match._func_path}"
    if match.url_name:
        subject += f" ({match.view_name})"
    return subject


def on_request(
    handler: object, session: Session, original: Callable[..., object], environ: dict[str, Any], *rest: object
) -> object:
    """Intercept a WSGI handler."""

    def send() -> object:
        own = copy.copy(environ)
        own["wsgi.input"] = BytesIO(body)
        ignored_start_response = [lambda *_: None] * len(rest)
        return original(_with_own_user(handler, "_force_user"), own, *ignored_start_response)

    path = get_path_info(environ)
    subject = _subject_of(environ["REQUEST_METHOD"], path)
    if session.wants(subject):
        body = _peek_at_body(environ)
        session.try_call(subject, send, path)
    return original(handler, environ, *rest)


def _peek_at_body(environ: dict[str, Any]) -> bytes:
    stream = environ["wsgi.input"]
    if isinstance(stream, FakePayload):
        body = stream.read()
        environ["wsgi.input"] = FakePayload(body)
        return body
    return peek_at_body(environ)


def _with_own_user(owner: object, attribute: str) -> object:
    """Copy a handler or a request, and reload the user that the test has forced on it."""
    owner = copy.copy(owner)
    user = getattr(owner, attribute, None)
    if isinstance(user, Model):
        user = copy.copy(user)
        with suppress(ObjectDoesNotExist):
            user.refresh_from_db()
        setattr(owner, attribute, user)
    return owner


def _run_async(function: Callable[..., Awaitable[object]], *args: object) -> object:
    # The test's context refers to its event loop, which does not run in a fork.
    return contextvars.Context().run(async_to_sync(function, force_new_loop=True), *args)


async def on_async_request(
    handler: object, session: Session, original: Callable[..., Awaitable[object]], scope: dict[str, Any]
) -> object:
    """Intercept the handler of `AsyncClient`."""
    body = scope.get("_body_file", FakePayload()).read()

    async def handle() -> object:
        return await original(handler, {**scope, "_body_file": FakePayload(body)})

    def offer() -> None:
        subject = _subject_of(scope["method"], scope["path"])
        if session.wants(subject):
            session.try_call(subject, partial(_run_async, handle), scope["path"])

    await sync_to_async(offer)()
    return await handle()


def _offer_ninja_request(client: Any, session: Session, call: Callable[..., object], *args: Any) -> None:
    view, request, kwargs = args
    url = next(url for url in client.urls if url.callback is view)
    subject = f"{request.method} /{url.pattern} ({url.name})"
    if session.wants(subject):
        session.try_call(
            subject, lambda: call(client, view, _with_own_user(request, "user"), kwargs), request.path
        )


def on_ninja_request(client: object, session: Session, original: Callable[..., object], *args: Any) -> object:
    """Intercept Ninja's `TestClient`, which calls a view without Django's handler."""
    _offer_ninja_request(client, session, original, *args)
    return original(client, *args)


async def on_async_ninja_request(
    client: object, session: Session, original: Callable[..., Awaitable[object]], *args: Any
) -> object:
    """Intercept Ninja's `TestAsyncClient`."""
    await sync_to_async(_offer_ninja_request)(client, session, partial(_run_async, original), *args)
    return await original(client, *args)
