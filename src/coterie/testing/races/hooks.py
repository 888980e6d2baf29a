"""Intercepts the requests of test clients and eager Celery tasks, to check them for race conditions."""

from __future__ import annotations

import contextvars
import copy
from collections.abc import Awaitable, Callable, Generator
from contextlib import ExitStack, contextmanager, suppress
from functools import partialmethod
from importlib.util import find_spec
from io import BytesIO
from typing import Any
from unittest.mock import patch

from asgiref.sync import async_to_sync, sync_to_async
from django.core.exceptions import ObjectDoesNotExist
from django.core.handlers.wsgi import WSGIHandler, get_path_info
from django.db.models import Model
from django.test.client import AsyncClientHandler, ClientHandler, FakePayload
from django.urls import resolve

from .session import Session

__all__ = ["intercepting"]


@contextmanager
def intercepting(session: Session) -> Generator[None, None, None]:
    """Within this block, let `session` check test requests and eager tasks for races before they run."""
    hooks: list[tuple[type, str, Callable[..., object]]] = [
        (ClientHandler, "__call__", _on_request),
        (WSGIHandler, "__call__", _on_request),  # WebTest, and REST framework's `RequestsClient`.
        (AsyncClientHandler, "__call__", _on_async_request),
    ]
    if find_spec("celery") is not None:
        from celery import Task

        hooks.append((Task, "apply", _on_eager_task))
    with ExitStack() as stack:
        for owner, name, hook in hooks:
            stack.enter_context(patch.object(owner, name, partialmethod(hook, session, getattr(owner, name))))
        yield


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


def _on_request(
    handler: object, session: Session, original: Callable[..., object], environ: dict[str, Any], *rest: object
) -> object:
    def send() -> object:
        own = copy.copy(environ)
        own["wsgi.input"] = BytesIO(body)
        ignored_start_response = [lambda *_: None] * len(rest)
        return original(_with_own_user(handler), own, *ignored_start_response)

    subject = _subject_of(environ["REQUEST_METHOD"], get_path_info(environ))
    if session.wants(subject):
        body = _peek_at_body(environ)
        session.try_call(subject, send)
    return original(handler, environ, *rest)


def _peek_at_body(environ: dict[str, Any]) -> bytes:
    stream = environ["wsgi.input"]
    if isinstance(stream, FakePayload):
        body = stream.read()
        environ["wsgi.input"] = FakePayload(body)
        return body
    body = b""
    length = str(environ.get("CONTENT_LENGTH"))
    if length.isdecimal():
        body = stream.read(int(length))
        environ["wsgi.input"] = BytesIO(body)
    return body


def _with_own_user(handler: Any) -> object:
    """Reload the user of REST framework's `force_authenticate`, as each real request would."""
    user = getattr(handler, "_force_user", None)
    if not isinstance(user, Model):
        return handler
    user = copy.copy(user)
    with suppress(ObjectDoesNotExist):
        user.refresh_from_db()
    handler = copy.copy(handler)
    handler._force_user = user
    return handler


async def _on_async_request(
    handler: object, session: Session, original: Callable[..., Awaitable[object]], scope: dict[str, Any]
) -> object:
    body = scope.get("_body_file", FakePayload()).read()

    async def handle() -> object:
        return await original(handler, {**scope, "_body_file": FakePayload(body)})

    def send() -> object:
        # The test's context refers to its event loop, which does not run in a fork.
        return contextvars.Context().run(async_to_sync(handle, force_new_loop=True))

    def offer() -> None:
        subject = _subject_of(scope["method"], scope["path"])
        if session.wants(subject):
            session.try_call(subject, send)

    await sync_to_async(offer)()
    return await handle()


def _on_eager_task(
    task: Any, session: Session, original: Callable[..., Any], /, *args: object, **options: object
) -> object:
    def run() -> object:
        result = original(task, *copy.deepcopy(args), **options)
        return result.get(disable_sync_subtasks=False)

    subject = f"task {task.name}"
    if session.wants(subject):
        session.try_call(subject, run)
    return original(task, *args, **options)
