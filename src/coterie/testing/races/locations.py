"""Finds the line of the project's source code that has issued an SQL statement or sent a message."""

import inspect
import os
import sys
import traceback
from collections.abc import Iterator
from contextvars import ContextVar
from itertools import pairwise
from types import FrameType
from typing import NamedTuple

_FRAMEWORKS = (
    "celery.",
    "django.",
    "fastapi.",
    "flask.",
    "ninja.",
    "rest_framework.",
    "starlette.",
    "werkzeug.",
)
_PLUMBING = (
    "anyio.",
    "asgiref.",
    "coterie.",
    "django.db.",
    "django.utils.",
    "flask_sqlalchemy.",
    "sqlalchemy.",
    "sqlmodel.",
)


class Location(NamedTuple):
    """A line of source code. `path` is empty if there is none."""

    path: str = ""
    line: int = 0
    function: str = ""
    stack: int = 0
    """A hash that tells apart the calls of one helper from different lines."""
    middleware: str = ""
    """The middleware that has called this line, if it was not the view."""

    def short(self) -> str:
        """Return the path and the line, relative to the current folder or to the installed packages."""
        if not self.path:
            return "the commit after the view"
        path = self.path.rpartition("-packages/")[2].removeprefix(f"{os.getcwd()}/")  # noqa: PTH109
        return f"{path}:{self.line}"


AWAITED_AT: ContextVar[Location] = ContextVar("coterie.races.awaited_at")
"""Where async code has handed work to a thread, whose stack does not show that line."""


def _stack() -> Iterator[tuple[FrameType, int]]:
    """Yield the frames from the inside out. SQLAlchemy's async API runs each statement in a greenlet."""
    yield from traceback.walk_stack(inspect.currentframe())
    if "greenlet" in sys.modules:
        parent = sys.modules["greenlet"].getcurrent().parent
        if parent is not None and parent.gr_frame is not None:
            yield from traceback.walk_stack(parent.gr_frame)


def _only_calls_super(frame: FrameType, callee: FrameType) -> bool:
    """Return whether a model's `save` or `delete` calls its base, where all of its callers would cross."""
    name = frame.f_code.co_name
    if name not in {"save", "delete"} or callee.f_code.co_name != name:
        return False
    return frame.f_locals.get("self") is callee.f_locals.get("self")


def current_location() -> Location:
    """Return the innermost line on the stack, preferring project code to libraries, and frameworks last."""
    in_project = []
    in_libraries = []
    in_frameworks = []
    outermost = ""
    middleware = ""
    for (callee, _), (frame, line) in pairwise(_stack()):
        module = frame.f_globals.get("__name__", "")
        if module == "django.core.handlers.exception":  # It wraps each middleware.
            middleware = outermost
        if module == "flask.app" and frame.f_code.co_name == "preprocess_request":
            middleware = outermost
        if module.startswith("django.core.handlers"):
            break  # The middleware further out has only passed the request on.
        if module.startswith(_PLUMBING) or module.partition(".")[0] in sys.stdlib_module_names:
            continue
        if frame.f_code.co_filename == "<string>" or _only_calls_super(frame, callee):
            continue
        outermost = f"{module}.{frame.f_code.co_qualname.partition('.')[0]}"
        location = Location(frame.f_code.co_filename, line, frame.f_code.co_name)
        if module.startswith(_FRAMEWORKS):
            in_frameworks.append(location)
        elif "-packages/" in location.path:
            in_libraries.append(location)
        else:
            in_project.append(location)
    candidates = in_project or in_libraries or in_frameworks
    if not candidates:
        return AWAITED_AT.get(Location())
    return candidates[0]._replace(stack=hash(tuple(each.line for each in candidates)), middleware=middleware)
