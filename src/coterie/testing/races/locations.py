"""Finds the line of the project's source code that has issued an SQL statement or sent a message."""

from __future__ import annotations

import inspect
import sys
import traceback
from contextvars import ContextVar
from typing import Any, NamedTuple
from unittest.mock import patch

from asgiref.sync import SyncToAsync

__all__ = ["Location", "current_location", "follow_async_code"]

_FRAMEWORKS = ("celery.", "django.", "rest_framework.")
_PLUMBING = ("asgiref.", "coterie.", "django.db.", "django.utils.")


class Location(NamedTuple):
    """A line of source code. `path` is empty if there is none."""

    path: str = ""
    line: int = 0
    stack: int = 0
    """A hash that tells apart the calls of one helper from different lines."""
    middleware: str = ""
    """The middleware that has called this line, if it was not the view."""


_AWAITED_AT: ContextVar[Location] = ContextVar("coterie.races.awaited_at")


def follow_async_code() -> None:
    """Remember where `sync_to_async` is awaited, because the async ORM runs its SQL on another stack."""
    call = SyncToAsync.__call__

    async def call_from_here(adapter: Any, /, *args: object, **kwargs: object) -> object:
        _AWAITED_AT.set(current_location())
        return await call(adapter, *args, **kwargs)

    patch.object(SyncToAsync, "__call__", call_from_here).start()


def current_location() -> Location:
    """Return the innermost line on the stack, preferring project code to libraries, and frameworks last."""
    in_project = []
    in_libraries = []
    in_frameworks = []
    outermost = ""
    middleware = ""
    for frame, line in traceback.walk_stack(inspect.currentframe()):
        module = frame.f_globals.get("__name__", "")
        if module == "django.core.handlers.exception":  # It wraps each middleware.
            middleware = outermost
        if module.startswith("django.core.handlers"):
            break  # The middleware further out has only passed the request on.
        if module.startswith(_PLUMBING) or module.partition(".")[0] in sys.stdlib_module_names:
            continue
        outermost = f"{module}.{frame.f_code.co_qualname.partition('.')[0]}"
        location = Location(frame.f_code.co_filename, line)
        if module.startswith(_FRAMEWORKS):
            in_frameworks.append(location)
        elif "-packages/" in location.path:
            in_libraries.append(location)
        else:
            in_project.append(location)
    candidates = in_project or in_libraries or in_frameworks
    if not candidates:
        return _AWAITED_AT.get(Location())
    return candidates[0]._replace(stack=hash(tuple(each.line for each in candidates)), middleware=middleware)
