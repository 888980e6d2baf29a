"""Wraps the async methods of handles: they find their node, and refuse a call that would lose its effect."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from functools import wraps
from types import CodeType
from typing import Any, Protocol, TypeVar, cast

from ...errors import InvalidArgument
from .portal import has_loop
from .presence import Presence

__all__ = ["joining_node", "require_event_loop"]

F = TypeVar("F", bound=Callable[..., Any])

_BRIDGES = frozenset({"run_coroutine_threadsafe", "call_soon_threadsafe", "run_until_complete"})
"""The functions that pass a coroutine to an event loop. asgiref's `async_to_sync` uses them too."""


class _Handle(Protocol):
    presence: Presence


def joining_node(method: F) -> F:
    """Wrap a method that is used with `async for` or `async with`. See `Presence.join`."""
    if method.__globals__ is globals():  # The method is inherited, and already wrapped.
        return method

    @wraps(method)
    def joining(self: _Handle, /, *args: object, **kwargs: object) -> object:
        self.presence.join()
        return method(self, *args, **kwargs)

    return cast("F", joining)


def require_event_loop(method: F, presence: Presence | None = None) -> F:
    """Wrap a method that returns an awaitable, so that it raises if its caller cannot await the result.

    `presence` is needed for a method of an object that is not a `Synchronous`.
    """
    if method.__globals__ is globals():  # The method is inherited, and already wrapped.
        return method

    @wraps(method)
    def checked(self: _Handle, /, *args: Any, **kwargs: Any) -> Any:
        if not has_loop() and not _awaits_or_hands_over(sys._getframe(1).f_code):  # noqa: SLF001 - the caller
            call = "" if method.__name__ == "__call__" else f".{method.__name__}"
            name = getattr(self, "name", None)
            name = name if isinstance(name, str) else "handle"
            raise InvalidArgument(
                f"{name}{call}(...) is for async code, and would do nothing here",
                hint=f"go through .sync: write {name}.sync{call}(...)",
            )
        (presence or self.presence).join()
        return method(self, *args, **kwargs)

    return cast("F", checked)


def _awaits_or_hands_over(code: CodeType) -> bool:
    """Return whether `code` can use a coroutine without a running loop.

    That is true of a workflow body that is being replayed, and of code that calls one of the `_BRIDGES`.
    """
    return bool(code.co_flags & inspect.CO_COROUTINE) or not _BRIDGES.isdisjoint(code.co_names)
