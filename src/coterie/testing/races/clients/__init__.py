"""Intercepts the requests of test clients and eager Celery tasks, to check them for race conditions.

A hook gives the `Session` the name of a view, and a function that repeats the request. Then it calls the
original method, so the test goes on as usual.
"""

import inspect
import pkgutil
import warnings
from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager
from typing import Any
from unittest.mock import patch

from ..orms import uses_django
from ..session import Session

__all__ = ["intercepting"]

_HOOKS = {
    "celery:Task.apply": "celery:on_eager_task",
    "django.core.handlers.wsgi:WSGIHandler.__call__": "django:on_request",  # WebTest, and `RequestsClient`.
    "django.test.client:AsyncClientHandler.__call__": "django:on_async_request",
    "django.test.client:ClientHandler.__call__": "django:on_request",
    "flask:Flask.__call__": "wsgi:on_flask_request",
    "httpx:ASGITransport.handle_async_request": "asgi:on_httpx_request",
    "httpx2:ASGITransport.handle_async_request": "asgi:on_httpx_request",
    "ninja.testing:TestAsyncClient._call": "django:on_async_ninja_request",
    "ninja.testing:TestClient._call": "django:on_ninja_request",
    "starlette.applications:Starlette.__call__": "asgi:on_any_request",
    "starlette.testclient:_TestClientTransport.handle_request": "asgi:on_starlette_request",
}
"""For each intercepted method, its hook in this package."""


@contextmanager
def intercepting(session: Session) -> Generator[None]:
    """Within this block, let `session` check test requests and eager tasks for races before they run."""
    with ExitStack() as stack:
        for method, hook in _HOOKS.items():
            if method.startswith("ninja") and not uses_django():  # Its import reads Django's settings.
                continue
            class_name, _, name = method.rpartition(".")
            try:
                with warnings.catch_warnings(action="ignore"):
                    owner = pkgutil.resolve_name(class_name)
            except ImportError, RuntimeError:  # Starlette's client raises the latter without httpx.
                continue
            function = pkgutil.resolve_name(f"{__name__}.{hook}")
            stack.enter_context(patch.object(owner, name, _method(function, session, getattr(owner, name))))
        yield


def _method(hook: Callable[..., Any], session: Session, original: object) -> Callable[..., object]:
    """Return a real function, because test clients inspect `__call__` to see whether an app is async."""

    def call(instance: object, /, *args: object, **kwargs: object) -> object:
        return hook(instance, session, original, *args, **kwargs)

    async def call_async(instance: object, /, *args: object, **kwargs: object) -> object:
        return await hook(instance, session, original, *args, **kwargs)

    return call_async if inspect.iscoroutinefunction(hook) else call
